# Three Quorate nodes on this host, each with its own volume. deploy/README.md explains more.
#
#   docker-compose up --build -d          (or `docker compose`; the first build takes minutes)
#   docker-compose run --rm cli topic create demo --partitions 6
#   echo hello | docker-compose run --rm -T cli produce demo
#   docker-compose run --rm cli consume demo --from beginning --exit-at-end
#   docker-compose down                   (with -v, the data is deleted too)
#
# Each node listens in its container at the same port that is published on the host, and advertises
# 127.0.0.1 with that port. So clients on the host connect to every leader directly. Clients in other
# containers need the names of the services as bootstrap addresses, as `cli` has them below.
#
# Kafka clients on the host connect to 127.0.0.1:9092, and those in other containers to quorate-1:19092.
#
# Variables, from the environment or a file .env:
#   QUORATE_PORT_1, _2, _3    the nodes' ports for clients (7070, 7080, 7090)
#   QUORATE_KAFKA_PORT_1, …   the nodes' ports for Kafka clients on the host (9092, 9093, 9094)
#   QUORATE_ADVERTISE_HOST    the name at which clients reach this host (127.0.0.1)
#   QUORATE_PUBLISH           the host's address at which the ports are open (127.0.0.1, for this host
#                             only). To serve other machines, add deploy/secure.yml, use 0.0.0.0 and
#                             set QUORATE_ADVERTISE_HOST.
#   QUORATE_IMAGE             the image to build or use (quorate:local)

x-node: &node
  image: ${QUORATE_IMAGE:-quorate:local}
  build:
    context: .
    dockerfile: deploy/Dockerfile
    target: runtime
  restart: unless-stopped
  # A node takes up to 10 s (shutdown-timeout) to hand over its partitions.
  stop_grace_period: 20s
  healthcheck:
    # Healthy when the node takes part in the cluster.
    test: ["CMD", "quorate", "healthcheck"]
    interval: 2s
    timeout: 5s
    retries: 5
    start_period: 30s

x-controllers: &controllers 1@quorate-1:7071,2@quorate-2:7071,3@quorate-3:7071

services:
  quorate-1:
    <<: *node
    environment:
      QUORATE_NODE_ID: "1"
      QUORATE_CONTROLLERS: *controllers
      QUORATE_LISTEN: 0.0.0.0:${QUORATE_PORT_1:-7070}
      QUORATE_ADVERTISE: ${QUORATE_ADVERTISE_HOST:-127.0.0.1}:${QUORATE_PORT_1:-7070}
      QUORATE_INTERNAL_ADVERTISE: quorate-1:7071
      QUORATE_KAFKA_LISTEN: >-
        host=0.0.0.0:${QUORATE_KAFKA_PORT_1:-9092}@${QUORATE_ADVERTISE_HOST:-127.0.0.1}:${QUORATE_KAFKA_PORT_1:-9092},containers=0.0.0.0:19092@quorate-1:19092
      # For the health check, and for commands that run in this container.
      QUORATE_BOOTSTRAP: 127.0.0.1:${QUORATE_PORT_1:-7070}
    ports:
      - "${QUORATE_PUBLISH:-127.0.0.1}:${QUORATE_PORT_1:-7070}:${QUORATE_PORT_1:-7070}"
      - "${QUORATE_PUBLISH:-127.0.0.1}:${QUORATE_KAFKA_PORT_1:-9092}:${QUORATE_KAFKA_PORT_1:-9092}"
    volumes: ["data-1:/var/lib/quorate"]

  quorate-2:
    <<: *node
    environment:
      QUORATE_NODE_ID: "2"
      QUORATE_CONTROLLERS: *controllers
      QUORATE_LISTEN: 0.0.0.0:${QUORATE_PORT_2:-7080}
      QUORATE_ADVERTISE: ${QUORATE_ADVERTISE_HOST:-127.0.0.1}:${QUORATE_PORT_2:-7080}
      QUORATE_INTERNAL_ADVERTISE: quorate-2:7071
      QUORATE_KAFKA_LISTEN: >-
        host=0.0.0.0:${QUORATE_KAFKA_PORT_2:-9093}@${QUORATE_ADVERTISE_HOST:-127.0.0.1}:${QUORATE_KAFKA_PORT_2:-9093},containers=0.0.0.0:19092@quorate-2:19092
      QUORATE_BOOTSTRAP: 127.0.0.1:${QUORATE_PORT_2:-7080}
    ports:
      - "${QUORATE_PUBLISH:-127.0.0.1}:${QUORATE_PORT_2:-7080}:${QUORATE_PORT_2:-7080}"
      - "${QUORATE_PUBLISH:-127.0.0.1}:${QUORATE_KAFKA_PORT_2:-9093}:${QUORATE_KAFKA_PORT_2:-9093}"
    volumes: ["data-2:/var/lib/quorate"]

  quorate-3:
    <<: *node
    environment:
      QUORATE_NODE_ID: "3"
      QUORATE_CONTROLLERS: *controllers
      QUORATE_LISTEN: 0.0.0.0:${QUORATE_PORT_3:-7090}
      QUORATE_ADVERTISE: ${QUORATE_ADVERTISE_HOST:-127.0.0.1}:${QUORATE_PORT_3:-7090}
      QUORATE_INTERNAL_ADVERTISE: quorate-3:7071
      QUORATE_KAFKA_LISTEN: >-
        host=0.0.0.0:${QUORATE_KAFKA_PORT_3:-9094}@${QUORATE_ADVERTISE_HOST:-127.0.0.1}:${QUORATE_KAFKA_PORT_3:-9094},containers=0.0.0.0:19092@quorate-3:19092
      QUORATE_BOOTSTRAP: 127.0.0.1:${QUORATE_PORT_3:-7090}
    ports:
      - "${QUORATE_PUBLISH:-127.0.0.1}:${QUORATE_PORT_3:-7090}:${QUORATE_PORT_3:-7090}"
      - "${QUORATE_PUBLISH:-127.0.0.1}:${QUORATE_KAFKA_PORT_3:-9094}:${QUORATE_KAFKA_PORT_3:-9094}"
    volumes: ["data-3:/var/lib/quorate"]

  # A client inside the network: `docker-compose run --rm cli …`. `up` does not start it.
  cli:
    image: ${QUORATE_IMAGE:-quorate:local}
    profiles: ["cli"]
    # Without an init process, commands would run as process 1 and ignore Ctrl-C.
    init: true
    healthcheck: { disable: true }
    environment:
      QUORATE_BOOTSTRAP: quorate-1:${QUORATE_PORT_1:-7070},quorate-2:${QUORATE_PORT_2:-7080},quorate-3:${QUORATE_PORT_3:-7090}

volumes:
  data-1:
  data-2:
  data-3:
