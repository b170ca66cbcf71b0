# Use one job per cluster for its bookies, autorecovery and brokers. The alerts and
# the dashboard expect the job's name to start with "bookkeeper".
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: bookkeeper
    static_configs:
      - targets: ["bookie1:8080", "bookie2:8080", "bookie3:8080", "bookie4:8080"]
      - targets: ["broker:8080"] # its metrics.address; remove this line if you run no broker
    # For servers with tokens or HTTPS:
    # authorization: {credentials_file: /etc/prometheus/bookkeeper.token}
    # scheme: https
    # tls_config: {ca_file: ca.pem, cert_file: prometheus.pem, key_file: prometheus.key}
    # For nodes with a join file, the targets are their status addresses, and a native profile is all three files:
    # scheme: https
    # tls_config: {ca_file: metrics.profile, cert_file: metrics.profile, key_file: metrics.profile}
