# An image of the programs that are built already:
#
#   cargo build --release && docker build -f packaging/Dockerfile -t d3b .
#
# The C library of the image must not be older than that of the machine that builds the programs.
FROM debian:stable-slim
COPY target/release/d3bd target/release/d3bctl /usr/local/bin/
# A new volume inherits this directory's owner and contents, and d3bd only initializes an empty directory.
RUN useradd --uid 8055 --home-dir /var/lib/d3b --no-create-home d3b && install -d -o d3b -g d3b /var/lib/d3b
USER d3b
VOLUME /var/lib/d3b
ENV D3BD_REPLICA_DATA_DIR=/var/lib/d3b
EXPOSE 8055 8124
# d3bd hands over the leadership before it ends.
STOPSIGNAL SIGTERM
ENTRYPOINT ["d3bd"]
