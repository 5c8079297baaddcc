# Scrapes every node of one cluster. docs/operations/metrics.md describes the metrics, docs/operations/runbook.md the alerts.
#
# The rules and dashboards tell clusters apart by `job`: a second cluster gets a job of its own, whose name begins with gogate.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [recording.yml, alerts.yml]

scrape_configs:
  - job_name: gogate
    static_configs:
      - targets: ["n1:7070", "n2:7070", "n3:7070"]
    # With admin.tokens_file, a token of the role `read`; with admin.tls, the CA.
    # authorization: { credentials_file: prometheus.token }
    # scheme: https
    # tls_config: { ca_file: ca.pem }

# Where alerts are sent.
# alerting:
#   alertmanagers:
#     - static_configs: [{ targets: ["alertmanager:9093"] }]
