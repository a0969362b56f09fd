# Three nats-ring nodes, on different machines and spread over zones, each with a persistent volume.
# Push the image to your registry, set its name below, and run:
#
#   kubectl create secret generic nats-ring --from-literal=http-token="$(openssl rand -hex 24)"
#   kubectl apply -f deploy/kubernetes-nats.yaml -f deploy/kubernetes.yaml
#
# See docs/guides/containers.md.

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
  # A node that is not ready must still be reachable for scrapes and diagnosis.
  publishNotReadyAddresses: true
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
  # After a full stop, all nodes must start together, because any of them may hold the newest data. Updates still
  # replace one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector: { matchLabels: { app: nats-ring } }
  template:
    metadata: { labels: { app: nats-ring, nats-client: "true" } }
    spec:
      # Must exceed the drain delay plus the time allowed for a drain with a data directory, which is 95 s.
      terminationGracePeriodSeconds: 110
      # Service links would add unrelated variables that have the prefix of the node's settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: { app: nats-ring } } }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: { matchLabels: { app: nats-ring } }
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: node
          image: registry.example.com/nats-ring:0.9.0
          ports: [{ name: http, containerPort: 8080 }]
          env:
            - { name: NATS_RING_NODE, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            # Kubernetes 1.35 and later copy this label from the machine to the pod. Without it, the node has no zone.
            - name: NATS_RING_ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
            - name: NATS_RING_NATS
              value: nats://nats-0.nats-headless:4222,nats://nats-1.nats-headless:4222,nats://nats-2.nats-headless:4222
            - { name: NATS_RING_WAIT, value: 5m }
            - { name: NATS_RING_HTTP, value: "0.0.0.0:8080" }
            - { name: NATS_RING_HTTP_TOKEN, valueFrom: { secretKeyRef: { name: nats-ring, key: http-token } } }
            # Keep serving after SIGTERM, so that load balancers have time to remove the pod.
            - { name: NATS_RING_DRAIN_DELAY, value: 5s }
            - { name: NATS_RING_MEMORY, value: 1024MiB }
            - { name: NATS_RING_DATA_DIR, value: /data/replicas }
            - { name: NATS_RING_SNAPSHOT_INTERVAL, value: 60s }
            # After a full stop, partitions wait for their files instead of starting empty.
            - { name: NATS_RING_ON_LOSS, value: wait }
            # The root file system is read-only, and `export` and `import` need temporary files.
            - { name: TMPDIR, value: /data }
            # Lets a restarted container end the lease of the killed one.
            - { name: NATS_RING_LIFE_FILE, value: /data/life }
            - { name: NATS_RING_JOURNAL, value: 7d }
          # Change the memory together with NATS_RING_MEMORY: the process needs 20% more, and at least 64 MiB more.
          # There is no CPU limit, because throttling delays heartbeats.
          resources: { requests: { cpu: 500m, memory: 1280Mi }, limits: { memory: 1280Mi } }
          volumeMounts: [{ name: data, mountPath: /data }]
          # Only /health can restart the container. It responds as soon as the process runs, however long the node
          # waits for NATS, loads its files or syncs its replicas.
          startupProbe: { httpGet: { path: /health, port: http }, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 60 }
          livenessProbe: { httpGet: { path: /health, port: http }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6 }
          readinessProbe: { httpGet: { path: /ready, port: http }, periodSeconds: 2, timeoutSeconds: 3, failureThreshold: 2 }
          securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 10Gi } } }
