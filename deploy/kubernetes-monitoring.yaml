# Makes the Prometheus Operator scrape every node of kubernetes.yaml, ready or not, with the HTTP token.
# Add the labels that the `podMonitorSelector` of your Prometheus requires.

apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: { name: nats-ring }
spec:
  selector: { matchLabels: { app: nats-ring } }
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: 15s
      authorization: { credentials: { name: nats-ring, key: http-token } }
