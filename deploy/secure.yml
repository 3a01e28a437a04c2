# Adds TLS, authentication and ACLs to the cluster in docker-compose.yml. See deploy/manual/security.md for details.
#
# Start the cluster from the root directory of the repository:
#   export COMPOSE_FILE=docker-compose.yml:deploy/secure.yml
#   docker-compose up --build -d
#
# Create a user for the web console at https://127.0.0.1:7070/. The command prints the password:
#   docker-compose run --rm cli user create admin --super
#
# To run commands on the host, copy the administrator's credentials directory out of its volume:
#   docker-compose run --rm -T --entrypoint tar cli -C /certs -c admin | tar -x
#   export QUORATE_TLS_DIR=$PWD/admin
#
# Renew the certificates that expire within 60 days:
#   docker-compose up certs

x-secure-node: &secure-node
  environment:
    # At startup, a node waits until the `certs` service has written its certificate to this directory.
    QUORATE_TLS_DIR: /certs/quorate
  volumes: ["node-certs:/certs/quorate:ro"]
  depends_on: ["certs"]

services:
  # Creates the certificates and exits. No other service has access to the private key of the CA.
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
