# A minimal image for a nats-ring node: the statically linked program, run as a non-root user.
#
#   docker build -f deploy/Dockerfile -t nats-ring .
#
# See docs/guides/containers.md for how to run it.

# The compiler and the C library that the tests use.
FROM rust:1.100-bookworm AS build
WORKDIR /source
COPY . .
RUN make build-release
# Where users of the image can ask for the source of glibc.
ARG SOURCE_CONTACT
RUN scripts/licences.sh /image/licenses
# The root certificates verify servers whose certificates come from a public CA.
RUN mkdir -p /image /volumes/data /volumes/tmp \
    && cp target/release/nats-ring /image \
    && cp --parents /etc/ssl/certs/ca-certificates.crt /image

FROM scratch
COPY --from=build /image/ /
# /data is for NATS_RING_DATA_DIR. Docker gives a new named volume the owner of the folder that it is mounted on.
# /tmp is for `export` and `import`.
COPY --from=build --chown=65532:65532 /volumes/ /
USER 65532:65532
ENV NATS_RING_HTTP=0.0.0.0:8080
EXPOSE 8080
# SIGTERM starts a drain, which gives up after 60 s without progress.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/nats-ring"]
