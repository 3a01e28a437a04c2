# The cluster of docker-compose.yml with TLS, logins and ACLs. deploy/README.md explains more.
#
#   export COMPOSE_FILE=docker-compose.yml:deploy/secure.yml      (or -f twice in each command)
#   docker-compose up --build -d
#   docker-compose run --rm cli user create admin --super         prints a password for https://127.0.0.1:7070/
#   docker-compose run --rm -T --entrypoint tar cli -C /certs -c admin | tar -x
#   export QUORATE_TLS_DIR=$PWD/admin                             for commands on the host
#
# `docker-compose up certs` renews certificates that expire within 60 days.

x-secure-node: &secure-node
  environment:
    # A node waits until the service `certs` has filled it.
    QUORATE_TLS_DIR: /certs/quorate
  volumes: ["node-certs:/certs/quorate:ro"]
  depends_on: ["certs"]

services:
  # Runs once. Only this service sees the key of the CA.
  certs:
    image: ${QUORATE_IMAGE:-quorate:local}
    build:
      context: .
      dockerfile: deploy/Dockerfile
      target: runtime
    healthcheck: { disable: true }
    command: >-
      cert create /certs --admin admin
      --node quorate,quorate-1,quorate-2,quorate-3,localhost,127.0.0.1,${QUORATE_ADVERTISE_HOST:-127.0.0.1}
    volumes: ["ca:/certs/ca", "node-certs:/certs/quorate", "admin-certs:/certs/admin"]

  quorate-1: *secure-node
  quorate-2: *secure-node
  quorate-3: *secure-node

  cli:
    environment:
      QUORATE_TLS_DIR: /certs/admin
    volumes: ["admin-certs:/certs/admin:ro"]

volumes:
  ca:
  node-certs:
  admin-certs:
