# Three nats-ring nodes. NATS must already run in the cluster with JetStream, for example from its official Helm chart.
# Push the image to your registry, set its name below, and run:
#
#   kubectl create secret generic nats-ring --from-literal=http-token="$(openssl rand -hex 24)"
#   kubectl apply -f deploy/kubernetes.yaml

apiVersion: v1
kind: Service
metadata: { name: nats-ring }
spec:
  selector: { app: nats-ring }
  ports: [{ name: http, port: 8080 }]
---
apiVersion: v1
kind: Service
metadata: { name: nats-ring-nodes }
spec:
  clusterIP: None
  selector: { app: nats-ring }
  ports: [{ name: http, port: 8080 }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: nats-ring }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: nats-ring } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: nats-ring }
spec:
  serviceName: nats-ring-nodes
  replicas: 3
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: nats-ring } }
  template:
    metadata: { labels: { app: nats-ring } }
    spec:
      # Must exceed the drain delay plus the 60 s drain timeout.
      terminationGracePeriodSeconds: 80
      securityContext: { runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: node
          image: registry.example.com/nats-ring:0.2.0
          ports: [{ name: http, containerPort: 8080 }]
          env:
            - { name: NATS_RING_NODE, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: NATS_RING_NATS, value: nats://nats:4222 }
            - { name: NATS_RING_HTTP, value: 0.0.0.0:8080 }
            # Keep serving after SIGTERM, so that load balancers have time to remove the pod.
            - { name: NATS_RING_DRAIN_DELAY, value: 5s }
            - { name: NATS_RING_HTTP_TOKEN, valueFrom: { secretKeyRef: { name: nats-ring, key: http-token } } }
          # The cache uses 1 GiB, or less if that does not fit this limit. Set NATS_RING_MEMORY to use more.
          resources: { requests: { cpu: 250m, memory: 1200Mi }, limits: { memory: 1200Mi } }
          # /health responds as soon as the process is running.
          startupProbe: { httpGet: { path: /health, port: http }, periodSeconds: 2, failureThreshold: 60 }
          livenessProbe: { httpGet: { path: /health, port: http }, periodSeconds: 10, failureThreshold: 6 }
          readinessProbe: { httpGet: { path: /ready, port: http }, periodSeconds: 2 }
          securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
