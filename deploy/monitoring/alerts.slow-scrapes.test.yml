# promtool test rules alerts.slow-scrapes.test.yml
# Prometheus's default of one scrape a minute, with rules that are evaluated more often.
rule_files: [alerts.yml]
evaluation_interval: 5s
tests:
  - name: one node is cut off with its clients, while the others commit
    interval: 1m
    input_series:
      - series: packmaster_verdict{job="packmaster",instance="db1"}
        values: 1+0x20
      - series: packmaster_committed_seq{job="packmaster",instance="db1"}
        values: 0+100x20
      - series: packmaster_verdict{job="packmaster",instance="db3"}
        values: 2+0x20
      - series: packmaster_clients{job="packmaster",instance="db3"}
        values: 4+0x20
      - series: packmaster_committed_seq{job="packmaster",instance="db3"}
        values: 0+0x20
    alert_rule_test:
      - {alertname: PackmasterUnavailable, eval_time: 10m}
      - {alertname: PackmasterUnavailable, eval_time: 10m55s}
  - name: one scrape meets an election, and another one a restart
    interval: 1m
    input_series:
      - series: packmaster_verdict{job="packmaster",instance="db1"}
        values: 0+0x9 2 0+0x10
      - series: packmaster_in_step{job="packmaster",instance="db1"}
        values: 1+0x9 0 1+0x10
      - series: packmaster_proxy_ready{job="proxy",instance="web1"}
        values: 1+0x9 0 1+0x10
      - series: up{job="packmaster",instance="db1"}
        values: 1+0x14 0 1+0x5
    alert_rule_test:
      - {alertname: PackmasterUnavailable, eval_time: 10m55s}
      - {alertname: PackmasterNodeNotInSync, eval_time: 10m55s}
      - {alertname: PackmasterProxyNotReady, eval_time: 10m55s}
      - {alertname: PackmasterUnavailable, eval_time: 15m55s}
      - {alertname: PackmasterNodeDown, eval_time: 15m55s}
  - name: an outage is reported soon after its second scrape, and stays reported
    interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_verdict{job="packmaster",instance="db1"}
        values: 0+0x9 2+0x10
    alert_rule_test:
      - alertname: PackmasterUnavailable
        eval_time: 11m30s
        exp_alerts: &unavailable
          - exp_labels: {severity: critical, job: packmaster}
            exp_annotations:
              summary: "packmaster takes no commits."
              runbook_url: deploy/guides/trouble.md#packmasterunavailable
      - {alertname: PackmasterUnavailable, eval_time: 15m10s, exp_alerts: *unavailable}
