# Example Prometheus configuration. Issue its certificate with:
# trimtab cert issue reader/prometheus --out reader
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yaml]

scrape_configs:
  # Start replicas with --http 0.0.0.0:7090. Scrape them all, since each only counts requests from
  # its own callers. Use each replica's advertised host, or a name in --http-hosts.
  - job_name: trimtab
    scheme: https
    tls_config: &reader
      ca_file: reader/ca.crt
      cert_file: reader/tls.crt
      key_file: reader/tls.key
    static_configs:
      - targets: ["registry-1:7090", "registry-2:7090", "registry-3:7090"]

  # Scrapes /metrics on your registered instances. Add ?service=catalog to select one service.
  - job_name: services
    http_sd_configs:
      # Prometheus keeps the last targets while this replica is down.
      - url: https://registry-1:7090/api/v1/prometheus
        refresh_interval: 15s
        tls_config: *reader
    relabel_configs:
      - action: labelmap
        regex: __meta_trimtab_(service|group|zone|instance_id)
      # Instances can override the scrape port with `--metadata metrics_port=9100`.
      - source_labels: [__address__, __meta_trimtab_metadata_metrics_port]
        regex: (.+):\d+;(\d+)
        replacement: $1:$2
        target_label: __address__
