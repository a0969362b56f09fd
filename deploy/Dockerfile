# A minimal image for a nats-ring node: one static binary that runs as a non-root user.
#
#   docker build -f deploy/Dockerfile -t nats-ring .
#
# See docs/guides/containers.md for how to run it.

FROM rust:1.90-alpine AS build
RUN apk add --no-cache build-base
WORKDIR /source
COPY . .
RUN cargo build --release --locked --bin nats-ring --config profile.release.strip=true
RUN mkdir -p /volumes/data

FROM scratch
COPY --from=build /source/target/release/nats-ring /nats-ring
# Root certificates, to verify NATS servers whose certificates come from a public CA.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
# /data is for NATS_RING_DATA_DIR. Docker gives a new named volume the owner of the folder that it is mounted on.
COPY --from=build --chown=65532:65532 /volumes/ /
USER 65532:65532
ENV NATS_RING_HTTP=0.0.0.0:8080
EXPOSE 8080
# SIGTERM starts a drain, which gives up after 60 s without progress.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/nats-ring"]
