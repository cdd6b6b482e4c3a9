# Packages prebuilt binaries into an image:
#
#   cargo build --release && docker build -f packaging/Dockerfile -t d3b .
#
# The image's glibc must be at least as new as the build machine's.
FROM debian:stable-slim
COPY target/release/d3bd target/release/d3bctl /usr/local/bin/
# A new volume inherits this directory's owner and contents, and d3bd only initializes an empty directory.
RUN useradd --uid 8055 --home-dir /var/lib/d3b --no-create-home d3b && install -d -o d3b -g d3b /var/lib/d3b
USER d3b
VOLUME /var/lib/d3b
ENV D3BD_REPLICA_DATA_DIR=/var/lib/d3b
EXPOSE 8055 8124
# On SIGTERM, d3bd transfers leadership before it exits.
STOPSIGNAL SIGTERM
ENTRYPOINT ["d3bd"]
