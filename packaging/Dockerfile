# Builds the d3b image from source. See docs/operations/containers.md.
#
#   podman build --format docker -f packaging/Dockerfile -t d3b .

FROM docker.io/library/rust:1.100-slim-trixie AS build
WORKDIR /src
COPY . .
RUN cargo build --locked --release -p d3bd -p d3bctl -p d3b-sqlite3 \
    && install -D --strip -t /out target/release/d3bd target/release/d3bctl target/release/libd3b_sqlite3.so \
    && rm -r target

# To package existing binaries instead, replace this stage: --build-context binaries=DIRECTORY
FROM scratch AS binaries
COPY --from=build /out/ /

FROM docker.io/library/debian:trixie-slim
# A new volume inherits the data directory's owner and contents, and d3bd only initializes an empty directory.
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends ca-certificates curl passwd \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 8055 d3b \
    && useradd --uid 8055 --gid d3b --home-dir /var/lib/d3b --no-create-home d3b \
    && install -d -o d3b -g d3b /var/lib/d3b
COPY LICENSE /usr/share/doc/d3b/copyright
COPY --from=binaries /d3bd /d3bctl /usr/local/bin/
COPY --from=binaries /libd3b_sqlite3.so /usr/local/lib/d3b/libsqlite3.so.0

LABEL org.opencontainers.image.title="d3b" \
      org.opencontainers.image.description="Distributed SQLite server with an HTTP API" \
      org.opencontainers.image.version="0.1.0" \
      org.opencontainers.image.licenses="Apache-2.0"

# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 8055:8055
VOLUME /var/lib/d3b
EXPOSE 8055 8124
# The health check uses a Unix socket, which does not depend on the listen address or the TLS settings. /dev/shm is
# writable even if the root file system is read-only.
ENV D3BD_REPLICA_DATA_DIR=/var/lib/d3b \
    D3BD_HTTP_LISTEN_UNIX=/dev/shm/d3bd.sock
HEALTHCHECK --interval=10s --timeout=5s --start-period=1m \
    CMD curl -sS --fail-with-body --unix-socket "$D3BD_HTTP_LISTEN_UNIX" http://localhost/readyz || exit 1
ENTRYPOINT ["d3bd"]
