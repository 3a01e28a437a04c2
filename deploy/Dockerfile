# Builds the image: `docker build -f deploy/Dockerfile -t quorate .` at the root of the repository.
#
# By default the image runs a node, which takes its settings from QUORATE_… variables (see docker-compose.yml)
# and keeps its data in /var/lib/quorate. It runs any other command, too:
# `docker run --rm --init quorate topic list --bootstrap HOST:7070`.

# The binary comes from the build stage below, or from an image that has it as /quorate. The tests use such an
# image, with a binary that is already built; BuildKit then skips the build stage.
ARG BINARY=build
ARG BASE=debian:bookworm-slim

FROM rust:1.88-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --profile dist --locked --package quorate \
    && cp target/dist/quorate /quorate

FROM ${BINARY} AS binary

FROM ${BASE} AS runtime
ARG VERSION=0.1.0
ARG REVISION=unknown
LABEL org.opencontainers.image.title="quorate" \
      org.opencontainers.image.description="A replicated log in one binary" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"

# A fixed number: orchestrators can see that the user is not root, and the data keeps its owner when the image
# is rebuilt. The volumes of deploy/secure.yml take their owner from the directories in /certs.
RUN groupadd --system --gid 10001 quorate \
    && useradd --system --uid 10001 --gid 10001 --no-create-home \
        --home-dir /var/lib/quorate --shell /usr/sbin/nologin quorate \
    && install --directory --owner 10001 --group 10001 --mode 0750 /var/lib/quorate \
        /certs/ca /certs/quorate /certs/admin
COPY --from=binary /quorate /usr/local/bin/quorate

USER 10001:10001
ENV QUORATE_DATA_DIR=/var/lib/quorate
VOLUME /var/lib/quorate
# 7070: clients, /healthz, /readyz and /metrics. 7071: the other nodes. 9092: Kafka clients.
EXPOSE 7070 7071 9092

# Checks only that the process responds, because an orchestrator may restart an unhealthy container. Without a
# quorum no node takes part in the cluster (which `quorate healthcheck` without --live checks), and restarting
# them all would do harm.
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s --retries=3 \
    CMD ["quorate", "healthcheck", "--live"]

# The exec form lets SIGTERM reach the node, which then hands over its partitions and flushes its logs. This takes
# up to shutdown-timeout (10 s): allow a longer grace period.
STOPSIGNAL SIGTERM
ENTRYPOINT ["quorate"]
CMD ["server"]
