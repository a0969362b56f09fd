# A stateful worker and its sidecar in one image. Build the image `nats-ring` from deploy/Dockerfile first.
#
#   docker build -f deploy/worker.Dockerfile -t counter examples/workers
#
# In production, run three containers with a volume at /data, as kubernetes-workers.yaml does. The program is
# statically linked, so any Linux base image fits.

FROM python:3.15-slim-bookworm
COPY --from=nats-ring /nats-ring /nats-ring
COPY --from=nats-ring /licenses /licenses/nats-ring
# Some base images, such as the slim ones of Node.js, have no root certificates.
COPY --from=nats-ring /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
# Docker gives a new named volume the owner of the folder that it is mounted on.
COPY --from=nats-ring --chown=65532:65532 /data /data
COPY stateful.py /app/worker.py
USER 65532:65532
ENV NATS_RING_DATA_DIR=/data
ENV NATS_RING_HTTP=0.0.0.0:8080
ENV NATS_RING_PLATFORM=counters
ENV NATS_RING_WORKER=http://127.0.0.1:9001
EXPOSE 8080
# The sidecar is the first process: it receives SIGTERM, drains, and then stops the worker.
ENTRYPOINT ["/nats-ring", "sidecar", "--state", "--", "python3", "/app/worker.py"]
