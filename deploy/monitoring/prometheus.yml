# A Prometheus configuration for a Quorate cluster with security enabled. See deploy/manual/prometheus.md.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # Use one job per cluster. The alerts expect its name to start with "quorate".
  - job_name: quorate
    # For a cluster without security, remove scheme, tls_config and basic_auth.
    scheme: https
    tls_config:
      ca_file: /etc/prometheus/quorate/ca.crt
    # This user needs the Describe permission on the cluster.
    basic_auth:
      username: prometheus
      password_file: /etc/prometheus/quorate/password
    # List every node, under a name that its certificate contains.
    static_configs:
      - targets: ["node1:7070", "node2:7070", "node3:7070"]
