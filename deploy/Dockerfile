# A node of a ring, and nothing else: one static program, not as root.
#
#   docker build -f deploy/Dockerfile -t nats-ring .
#
# docs/guides/containers.md says how it is run.

FROM rust:1.90-alpine AS build
RUN apk add --no-cache build-base
WORKDIR /source
COPY . .
RUN cargo build --release --locked --bin nats-ring --config profile.release.strip=true

FROM scratch
COPY --from=build /source/target/release/nats-ring /nats-ring
# For NATS servers with certificates of public authorities.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
USER 65532:65532
ENV NATS_RING_HTTP=0.0.0.0:8080
EXPOSE 8080
# A drain gives up after 60 s.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/nats-ring"]
