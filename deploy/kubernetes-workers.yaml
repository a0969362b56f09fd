# Stateful workers that consume the stream COUNTS, each with its sidecar and a persistent volume.
# Build the image from worker.Dockerfile, push it to your registry, set its name below, and run:
#
#   kubectl create secret generic nats-ring --from-literal=http-token="$(openssl rand -hex 24)"
#   kubectl apply -f deploy/kubernetes-nats.yaml -f deploy/kubernetes-workers.yaml
#
# The stream must exist, with three replicas and a size limit. See docs/guides/production.md.

apiVersion: v1
kind: Service
metadata: { name: counters }
spec:
  selector: { app: counters }
  ports: [{ name: http, port: 8080 }]
---
apiVersion: v1
kind: Service
metadata: { name: counters-nodes }
spec:
  clusterIP: None
  # A node that is not ready must still be reachable for scrapes and diagnosis.
  publishNotReadyAddresses: true
  selector: { app: counters }
  ports: [{ name: http, port: 8080 }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: counters }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: counters } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: counters }
spec:
  serviceName: counters-nodes
  # With kubernetes-scaling.yaml, omit this line from the start. To omit it later, first remove it with
  # `kubectl apply edit-last-applied statefulset/counters`, or the next apply stops all pods but one.
  replicas: 3
  # After a full stop, all nodes must start together, because any of them may hold the newest data. Updates still
  # replace one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector: { matchLabels: { app: counters } }
  template:
    metadata: { labels: { app: counters, nats-client: "true" } }
    spec:
      # A sidecar that consumes a stream waits for its worker during a drain. When the machine shuts down, the
      # kubelet's shutdownGracePeriod applies instead: keep the drain delay plus NATS_RING_JOB_GRACE (20s) below it.
      terminationGracePeriodSeconds: 300
      # Service links would add unrelated variables that have the prefix of the node's settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # An autoscaler can ask for more pods than there are machines. If this rule were required, those pods would stay
      # Pending and block every update. The zones keep the replicas of a partition apart.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: { app: counters } } }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: { matchLabels: { app: counters } }
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        # The image's entry point is the sidecar, which starts the worker, and stops it only after the drain.
        - name: worker
          image: registry.example.com/counter:1
          ports: [{ name: http, containerPort: 8080 }]
          env:
            - { name: NATS_RING_NODE, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            # Kubernetes 1.35 and later copy this label from the machine to the pod. On older versions, replace the
            # fieldPath with spec.nodeName, or pods on one machine may hold all replicas of a partition.
            - name: NATS_RING_ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
            - name: NATS_RING_NATS
              value: nats://nats-0.nats-headless:4222,nats://nats-1.nats-headless:4222,nats://nats-2.nats-headless:4222
            - { name: NATS_RING_WAIT, value: 5m }
            - { name: NATS_RING_HTTP, value: "0.0.0.0:8080" }
            - { name: NATS_RING_HTTP_TOKEN, valueFrom: { secretKeyRef: { name: nats-ring, key: http-token } } }
            # Keep serving after SIGTERM, so that load balancers have time to remove the pod.
            - { name: NATS_RING_DRAIN_DELAY, value: 5s }
            - { name: NATS_RING_CONSUME, value: COUNTS }
            - { name: NATS_RING_MESSAGE_KEY, value: "token:2" }
            # A change commits only once a majority of the replicas has it.
            - { name: NATS_RING_CONSISTENCY, value: quorum }
            - { name: NATS_RING_MEMORY, value: 512MiB }
            # The worker needs more threads than this. An asynchronous one can keep the default of 128.
            - { name: NATS_RING_MAX_CALLS, value: "24" }
            - { name: NATS_RING_DATA_DIR, value: /data/replicas }
            # After a full stop, partitions wait for their files instead of starting empty.
            - { name: NATS_RING_ON_LOSS, value: wait }
            # Lets a restarted container end the lease of the killed one.
            - { name: NATS_RING_LIFE_FILE, value: /data/life }
            - { name: NATS_RING_JOURNAL, value: 7d }
          # The limit covers the sidecar, which needs 20% more than NATS_RING_MEMORY, and the worker.
          # There is no CPU limit, because throttling delays heartbeats.
          resources: { requests: { cpu: 500m, memory: 1Gi }, limits: { memory: 1Gi } }
          volumeMounts: [{ name: data, mountPath: /data }, { name: tmp, mountPath: /tmp }]
          # Only /health can restart the container. It responds as soon as the process runs, however long the node
          # waits for NATS, loads its files or syncs its replicas.
          startupProbe: { httpGet: { path: /health, port: http }, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 60 }
          livenessProbe: { httpGet: { path: /health, port: http }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6 }
          readinessProbe: { httpGet: { path: /ready, port: http }, periodSeconds: 2, timeoutSeconds: 3, failureThreshold: 2 }
          securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
      # The root file system is read-only. Temporary files stay off the data volume, because a worker such as gunicorn
      # would otherwise hang together with that disk.
      volumes: [{ name: tmp, emptyDir: {} }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 10Gi } } }
