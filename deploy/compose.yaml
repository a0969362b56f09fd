# One NATS server and three nodes, with HTTP on localhost:8081 to 8083:
#
#   docker compose -f deploy/compose.yaml up --build
#   curl -H 'authorization: Bearer change-me' localhost:8081/ring

x-node: &node
  image: nats-ring
  # The image is built locally by the node-1 service and shared by all nodes.
  pull_policy: never
  depends_on: [nats]
  restart: unless-stopped
  # Must exceed the 60 s drain timeout.
  stop_grace_period: 75s
  mem_limit: 512m
  read_only: true
  cap_drop: [ALL]
  environment: &settings
    NATS_RING_NATS: nats://nats:4222
    NATS_RING_HTTP_TOKEN: ${NATS_RING_HTTP_TOKEN:-change-me}

services:
  nats:
    image: nats:2.14-alpine
    command: [--jetstream, --store_dir, /data]
    volumes: [nats:/data]
    restart: unless-stopped
  node-1:
    <<: *node
    build: { context: .., dockerfile: deploy/Dockerfile }
    environment: { <<: *settings, NATS_RING_NODE: node-1 }
    ports: ["127.0.0.1:8081:8080"]
  node-2:
    <<: *node
    environment: { <<: *settings, NATS_RING_NODE: node-2 }
    ports: ["127.0.0.1:8082:8080"]
  node-3:
    <<: *node
    environment: { <<: *settings, NATS_RING_NODE: node-3 }
    ports: ["127.0.0.1:8083:8080"]

volumes:
  nats:
