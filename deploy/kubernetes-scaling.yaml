# Scales the workers of kubernetes-workers.yaml on their lag. Needs the Prometheus Operator and KEDA.
# Add the labels that the `podMonitorSelector` of your Prometheus requires, and set the two namespaces below.
#
# This file has not run in a cluster; see docs/guides/containers.md.

apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: { name: counters }
spec:
  selector: { matchLabels: { app: counters } }
  # Makes the pods' `app` label the `job` of their metrics.
  jobLabel: app
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: 15s
      authorization: { credentials: { name: nats-ring, key: http-token } }
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: { name: counters }
spec:
  scaleTargetRef: { kind: StatefulSet, name: counters }
  # Each partition has three replicas.
  minReplicaCount: 3
  maxReplicaCount: 12
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # Each new pod first receives its share of the state.
        scaleUp: { policies: [{ type: Pods, value: 2, periodSeconds: 120 }] }
        # Scaling ignores the disruption budget, so remove one pod per termination grace period.
        scaleDown: { stabilizationWindowSeconds: 600, policies: [{ type: Pods, value: 1, periodSeconds: 300 }] }
  triggers:
    - type: prometheus
      metadata:
        # KEDA resolves this name in its own namespace.
        serverAddress: http://prometheus-operated.monitoring.svc:9090
        query: sum({__name__=~"nats_ring_consumer_(relay_)?lag_messages", namespace="default", job="counters"})
        # Otherwise failing scrapes would look like no lag.
        ignoreNullValues: "false"
        # The number of waiting messages per pod.
        threshold: "1000"
