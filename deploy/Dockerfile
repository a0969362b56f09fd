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

FROM scratch
COPY --from=build /source/target/release/nats-ring /nats-ring
# Root certificates, to verify NATS servers whose certificates come from a public CA.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
USER 65532:65532
ENV NATS_RING_HTTP=0.0.0.0:8080
EXPOSE 8080
# SIGTERM starts a drain, which can take up to 60 s.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/nats-ring"]
