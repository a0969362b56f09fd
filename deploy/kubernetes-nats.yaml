# Three NATS servers with the settings that nats-ring needs, for kubernetes.yaml.
# They have no users and no TLS. The NetworkPolicy admits only pods with the label nats-client: "true", and has no effect
# unless the cluster's network plugin enforces such policies. docs/guides/security.md describes users and TLS.

apiVersion: v1
kind: ConfigMap
metadata: { name: nats }
data:
  ring.conf: |
    server_name: $POD_NAME
    listen: "0.0.0.0:4222"
    http: "0.0.0.0:8222"

    # Disconnect a frozen node within 6 s, so that it stops receiving requests.
    ping_interval: "2s"
    ping_max: 2

    cluster {
        name: "ring"
        listen: "0.0.0.0:6222"
        routes: ["nats://nats-0.nats-headless:6222", "nats://nats-1.nats-headless:6222", "nats://nats-2.nats-headless:6222"]
        # Pod addresses change, so clients must use the names that they were given.
        no_advertise: true
    }

    jetstream {
        store_dir: "/data"
        # Without this, a power failure can roll back partition ownership.
        sync_interval: always
        # Three quarters of the volume. Before nats-server 2.14.6, the default shrinks at a restart as the volume fills.
        max_file_store: 1536MB
    }
---
apiVersion: v1
kind: Service
metadata: { name: nats }
spec:
  selector: { app: nats }
  ports: [{ name: client, port: 4222 }]
---
apiVersion: v1
kind: Service
metadata: { name: nats-headless }
spec:
  clusterIP: None
  # The servers must find each other in order to become ready.
  publishNotReadyAddresses: true
  selector: { app: nats }
  ports: [{ name: client, port: 4222 }, { name: cluster, port: 6222 }]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: nats }
spec:
  podSelector: { matchLabels: { app: nats } }
  ingress:
    - { from: [{ podSelector: { matchLabels: { nats-client: "true" } } }], ports: [{ port: 4222 }] }
    - { from: [{ podSelector: { matchLabels: { app: nats } } }], ports: [{ port: 6222 }] }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: nats }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: nats } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: nats }
spec:
  serviceName: nats-headless
  replicas: 3
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector: { matchLabels: { app: nats } }
  template:
    metadata: { labels: { app: nats } }
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: { app: nats } } }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: { matchLabels: { app: nats } }
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: nats
          image: nats:2.15.4-alpine
          args: [--config, /etc/nats/ring.conf]
          ports:
            - { name: client, containerPort: 4222 }
            - { name: cluster, containerPort: 6222 }
            - { name: monitor, containerPort: 8222 }
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            # Makes the garbage collector keep the server below its memory limit.
            - { name: GOMEMLIMIT, value: 900MiB }
          resources: { requests: { cpu: 500m, memory: 1Gi }, limits: { memory: 1Gi } }
          volumeMounts: [{ name: data, mountPath: /data }, { name: config, mountPath: /etc/nats, readOnly: true }]
          # Only readiness depends on the other servers, so a server is not restarted because its peers are down.
          startupProbe:
            { httpGet: { path: "/healthz?js-enabled-only=true", port: monitor }, timeoutSeconds: 5, failureThreshold: 60 }
          livenessProbe:
            { httpGet: { path: "/healthz?js-enabled-only=true", port: monitor }, timeoutSeconds: 5, failureThreshold: 6 }
          readinessProbe: { httpGet: { path: /healthz, port: monitor }, periodSeconds: 5, timeoutSeconds: 5 }
          securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
      volumes: [{ name: config, configMap: { name: nats } }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 2Gi } } }
