# One NATS server and three nodes on one machine, with HTTP on localhost:8081 to 8083:
#
#   export NATS_RING_HTTP_TOKEN="$(openssl rand -hex 24)"
#   docker compose -f deploy/compose.yaml up --build
#
# Add `--profile monitoring` before `up` to run Prometheus on localhost:9090. See docs/guides/containers.md.

x-service: &service
  restart: unless-stopped
  logging: { driver: json-file, options: { max-size: 20m, max-file: "3" } }

x-node: &node
  <<: *service
  image: nats-ring
  # The image is built locally by the node-1 service and shared by all nodes.
  pull_policy: never
  depends_on: { nats: { condition: service_healthy } }
  # Must exceed the time allowed for a drain with a data directory, which is 95 s.
  stop_grace_period: 110s
  # Change this together with NATS_RING_MEMORY: the process needs 20% more, and at least 64 MiB more.
  mem_limit: 512m
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Docker only reports the result, so a node that is not ready for a long time keeps running.
  healthcheck: { test: [CMD, /nats-ring, ready], interval: 5s, timeout: 5s, retries: 3, start_period: 5m }
  environment: &settings
    NATS_RING_NATS: nats://nats:4222
    NATS_RING_HTTP_TOKEN: ${NATS_RING_HTTP_TOKEN:?set it to a secret that HTTP clients must send}
    NATS_RING_MEMORY: 400MiB
    NATS_RING_DATA_DIR: /data/replicas
    NATS_RING_SNAPSHOT_INTERVAL: 60s
    # After a full stop, partitions wait for their files instead of starting empty.
    NATS_RING_ON_LOSS: wait
    # The root file system is read-only, and `export` and `import` need temporary files.
    TMPDIR: /data
    # Lets a restarted container end the lease of the killed one.
    NATS_RING_LIFE_FILE: /data/life
    NATS_RING_JOURNAL: 7d

services:
  nats:
    <<: *service
    image: nats:2.15.4-alpine
    command: [--config, /etc/nats/ring.conf]
    volumes: ["nats:/data", "./nats.conf:/etc/nats/ring.conf:ro"]
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8222/healthz"]
      interval: 5s
      timeout: 5s
      retries: 3
      start_period: 1m
  node-1:
    <<: *node
    build: { context: .., dockerfile: deploy/Dockerfile }
    environment: { <<: *settings, NATS_RING_NODE: node-1 }
    volumes: ["node-1:/data"]
    ports: ["127.0.0.1:8081:8080"]
  node-2:
    <<: *node
    environment: { <<: *settings, NATS_RING_NODE: node-2 }
    volumes: ["node-2:/data"]
    ports: ["127.0.0.1:8082:8080"]
  node-3:
    <<: *node
    environment: { <<: *settings, NATS_RING_NODE: node-3 }
    volumes: ["node-3:/data"]
    ports: ["127.0.0.1:8083:8080"]
  prometheus:
    <<: *service
    profiles: [monitoring]
    image: prom/prometheus:v3.5.0
    secrets: [http-token]
    volumes:
      - prometheus:/prometheus
      - ./prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./prometheus-rules.yaml:/etc/prometheus/prometheus-rules.yaml:ro
    ports: ["127.0.0.1:9090:9090"]

secrets:
  http-token: { environment: NATS_RING_HTTP_TOKEN }

volumes:
  nats:
  node-1:
  node-2:
  node-3:
  prometheus:
