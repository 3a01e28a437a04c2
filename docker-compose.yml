# A three-node Quorate cluster on this host, with one volume per node and a shared one as the object store.
# See deploy/manual/containers.md for details.
# With Compose version 2, type `docker compose` instead of `docker-compose`.
#
#   docker-compose up --build -d          # The first build takes several minutes.
#   docker-compose run --rm cli topic create demo --partitions 6
#   echo hello | docker-compose run --rm -T cli produce demo
#   docker-compose run --rm cli consume demo --from beginning --exit-at-end
#   docker-compose down                   # Add -v to delete the data as well.
#
# Bootstrap addresses:
#                       on the host       in another container
#   gRPC clients        127.0.0.1:7070    quorate-1:7070,quorate-2:7080,quorate-3:7090
#   Kafka clients       127.0.0.1:9092    quorate-1:19092
#
# The web console is at http://127.0.0.1:7070/.
#
# You can set these variables in the environment or in a .env file:
#   QUORATE_PORT_1, _2, _3          The client port of each node. Default: 7070, 7080, 7090.
#   QUORATE_KAFKA_PORT_1, _2, _3    The Kafka port of each node on the host. Default: 9092, 9093, 9094.
#   QUORATE_ADVERTISE_HOST          The name or address at which clients reach this host. Default: 127.0.0.1.
#   QUORATE_PUBLISH                 The host address on which the ports are published. Default: 127.0.0.1.
#                                   To serve other machines, enable security with deploy/secure.yml, set this
#                                   variable to 0.0.0.0, and set QUORATE_ADVERTISE_HOST.
#   QUORATE_IMAGE                   The name of the image to build or run. Default: quorate:local.

x-node: &node
  image: ${QUORATE_IMAGE:-quorate:local}
  build:
    context: .
    dockerfile: deploy/Dockerfile
    target: runtime
  restart: unless-stopped
  # A node needs up to 10 s (shutdown-timeout) to transfer its leaderships, and then flushes its logs.
  stop_grace_period: 20s
  # A node needs 4,096 open files plus three times max-connections, so raise the two values together. This
  # limit is modest because a container fails to start if it requests more than the host allows.
  ulimits:
    nofile: 16384
  healthcheck:
    # The container is healthy when the node is an active member of the cluster and its replicas have caught up.
    test: ["CMD", "quorate", "healthcheck"]
    interval: 2s
    timeout: 5s
    retries: 5
    start_period: 30s

x-controllers: &controllers 1@quorate-1:7071,2@quorate-2:7071,3@quorate-3:7071
x-max-connections: &max-connections "4000"
x-store: &store /var/lib/quorate-store

# Each node listens on the same port number that is published on the host, so its advertised address lets
# clients on the host connect directly to each partition leader.
services:
  quorate-1:
    <<: *node
    environment:
      QUORATE_NODE_ID: "1"
      QUORATE_CONTROLLERS: *controllers
      QUORATE_MAX_CONNECTIONS: *max-connections
      QUORATE_STORE: *store
      QUORATE_LISTEN: 0.0.0.0:${QUORATE_PORT_1:-7070}
      QUORATE_ADVERTISE: ${QUORATE_ADVERTISE_HOST:-127.0.0.1}:${QUORATE_PORT_1:-7070}
      QUORATE_INTERNAL_ADVERTISE: quorate-1:7071
      QUORATE_KAFKA_LISTEN: >-
        host=0.0.0.0:${QUORATE_KAFKA_PORT_1:-9092}@${QUORATE_ADVERTISE_HOST:-127.0.0.1}:${QUORATE_KAFKA_PORT_1:-9092},containers=0.0.0.0:19092@quorate-1:19092
      # The health check and any commands that you run in this container connect to this address.
      QUORATE_BOOTSTRAP: 127.0.0.1:${QUORATE_PORT_1:-7070}
    ports:
      - "${QUORATE_PUBLISH:-127.0.0.1}:${QUORATE_PORT_1:-7070}:${QUORATE_PORT_1:-7070}"
      - "${QUORATE_PUBLISH:-127.0.0.1}:${QUORATE_KAFKA_PORT_1:-9092}:${QUORATE_KAFKA_PORT_1:-9092}"
    volumes: ["data-1:/var/lib/quorate", "store:/var/lib/quorate-store"]

  quorate-2:
    <<: *node
    environment:
      QUORATE_NODE_ID: "2"
      QUORATE_CONTROLLERS: *controllers
      QUORATE_MAX_CONNECTIONS: *max-connections
      QUORATE_STORE: *store
      QUORATE_LISTEN: 0.0.0.0:${QUORATE_PORT_2:-7080}
      QUORATE_ADVERTISE: ${QUORATE_ADVERTISE_HOST:-127.0.0.1}:${QUORATE_PORT_2:-7080}
      QUORATE_INTERNAL_ADVERTISE: quorate-2:7071
      QUORATE_KAFKA_LISTEN: >-
        host=0.0.0.0:${QUORATE_KAFKA_PORT_2:-9093}@${QUORATE_ADVERTISE_HOST:-127.0.0.1}:${QUORATE_KAFKA_PORT_2:-9093},containers=0.0.0.0:19092@quorate-2:19092
      QUORATE_BOOTSTRAP: 127.0.0.1:${QUORATE_PORT_2:-7080}
    ports:
      - "${QUORATE_PUBLISH:-127.0.0.1}:${QUORATE_PORT_2:-7080}:${QUORATE_PORT_2:-7080}"
      - "${QUORATE_PUBLISH:-127.0.0.1}:${QUORATE_KAFKA_PORT_2:-9093}:${QUORATE_KAFKA_PORT_2:-9093}"
    volumes: ["data-2:/var/lib/quorate", "store:/var/lib/quorate-store"]

  quorate-3:
    <<: *node
    environment:
      QUORATE_NODE_ID: "3"
      QUORATE_CONTROLLERS: *controllers
      QUORATE_MAX_CONNECTIONS: *max-connections
      QUORATE_STORE: *store
      QUORATE_LISTEN: 0.0.0.0:${QUORATE_PORT_3:-7090}
      QUORATE_ADVERTISE: ${QUORATE_ADVERTISE_HOST:-127.0.0.1}:${QUORATE_PORT_3:-7090}
      QUORATE_INTERNAL_ADVERTISE: quorate-3:7071
      QUORATE_KAFKA_LISTEN: >-
        host=0.0.0.0:${QUORATE_KAFKA_PORT_3:-9094}@${QUORATE_ADVERTISE_HOST:-127.0.0.1}:${QUORATE_KAFKA_PORT_3:-9094},containers=0.0.0.0:19092@quorate-3:19092
      QUORATE_BOOTSTRAP: 127.0.0.1:${QUORATE_PORT_3:-7090}
    ports:
      - "${QUORATE_PUBLISH:-127.0.0.1}:${QUORATE_PORT_3:-7090}:${QUORATE_PORT_3:-7090}"
      - "${QUORATE_PUBLISH:-127.0.0.1}:${QUORATE_KAFKA_PORT_3:-9094}:${QUORATE_KAFKA_PORT_3:-9094}"
    volumes: ["data-3:/var/lib/quorate", "store:/var/lib/quorate-store"]

  # The command-line client, for use with `docker-compose run --rm cli COMMAND`. `up` does not start it.
  cli:
    image: ${QUORATE_IMAGE:-quorate:local}
    profiles: ["cli"]
    # Without an init process, commands would run as PID 1 and ignore Ctrl-C.
    init: true
    healthcheck: { disable: true }
    environment:
      QUORATE_BOOTSTRAP: quorate-1:${QUORATE_PORT_1:-7070},quorate-2:${QUORATE_PORT_2:-7080},quorate-3:${QUORATE_PORT_3:-7090}

volumes:
  data-1:
  data-2:
  data-3:
  store:
