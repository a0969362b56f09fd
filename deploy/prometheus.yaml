# Prometheus settings for compose.yaml. To be notified of alerts, add an `alerting` section for your Alertmanager.

global: { scrape_interval: 15s, evaluation_interval: 15s }
rule_files: [prometheus-rules.yaml]
scrape_configs:
  - job_name: cache-platform
    authorization: { credentials_file: /run/secrets/http-token }
    static_configs:
      - targets: ["node-1:8080", "node-2:8080", "node-3:8080"]
