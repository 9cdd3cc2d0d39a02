# Scrapes a playground: prometheus --config.file deploy/monitoring/prometheus.yml --web.listen-address 127.0.0.1:9090
global:
  scrape_interval: 15s
  evaluation_interval: 15s
  external_labels:
    # Where your people can read the directory deploy/. Alerts link to guides/trouble.md in it.
    runbooks: https://git.example.org/packmaster/deploy
rule_files: [alerts.yml]
scrape_configs:
  # One job for each cluster, such as packmaster-shop.
  - job_name: packmaster
    static_configs:
      - targets: ["127.0.0.1:4972", "127.0.0.1:4973", "127.0.0.1:4974"]
  # Each `packmaster replicate --follow --http ADDRESS`. The name of the job begins with "replica".
  # - {job_name: replica, static_configs: [{targets: ["127.0.0.1:9100"]}]}
  # Each proxy that has `listen.http`.
  # - {job_name: proxy, static_configs: [{targets: ["127.0.0.1:9101"]}]}
