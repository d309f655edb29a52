# Rules for Prometheus. Load this file with rule_files, and check it with `promtool check rules`.
#
# ForebayAlert passes on the alerts that the appliance raises itself. The other alerts are those
# that it cannot raise, because it is down or because they compare several appliances.
groups:
  - name: forebay.rates
    interval: 15s
    rules:
      - record: forebay:accepted:rate1m
        expr: sum by (job, instance) (rate(forebay_messages_accepted_total[1m]))
      - record: forebay:rejected:rate1m
        expr: sum by (job, instance, code) (rate(forebay_submissions_rejected_total[1m]))
      - record: forebay:stored:rate1m
        expr: sum by (job, instance) (rate(forebay_store_rows_total[1m]))
      - record: forebay:submit_latency:p99_5m
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(forebay_http_request_duration_seconds_bucket{route="POST /v1/messages"}[5m])))
      - record: forebay:backlog:messages
        expr: sum by (job, instance) (forebay_wal_backlog_messages)

  - name: forebay.alerts
    rules:
      - alert: ForebayDown
        expr: up{job=~".*forebay.*"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Forebay on {{ $labels.instance }} does not answer."
          remediation: "On that machine, run `systemctl status forebay`, then `journalctl -u forebay -n 50`. Accepted messages are safe on its disk."

      - alert: ForebayAlert
        expr: forebay_alerts_firing{name=~"error_rate|messages_missing|database_down|database_unsafe|delivery_paused|messages_stuck|channel_stopped|webhooks_failing|raft_no_leader"} > 0
        labels: {severity: critical}
        annotations:
          summary: "Forebay on {{ $labels.instance }} raises the alert {{ $labels.name }}."
          remediation: "Its status page, or `forebay status --output json`, says what to do."

      - alert: ForebayAlert
        expr: forebay_alerts_firing{name!~"error_rate|messages_missing|database_down|database_unsafe|delivery_paused|messages_stuck|channel_stopped|webhooks_failing|raft_no_leader"} > 0
        labels: {severity: warning}
        annotations:
          summary: "Forebay on {{ $labels.instance }} raises the alert {{ $labels.name }}."
          remediation: "Its status page, or `forebay status --output json`, says what to do."

      - alert: ForebayDiskFillingUp
        expr: predict_linear(forebay_wal_disk_free_bytes[30m], 4 * 3600) < 0 and deriv(forebay_wal_disk_bytes[30m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "At this rate the disk of {{ $labels.instance }} will be full within four hours."
          remediation: "Check that the database is up, so that the log can drain, or give the file system of data_dir more space."

      - alert: ForebayMessagesQuarantined
        expr: increase(forebay_store_rows_total{outcome="quarantined"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The database refused {{ $value | humanize }} messages of {{ $labels.instance }} because of their content."
          remediation: "They are kept and marked as failed. `forebay message list --status failed` and the journal say why."

      - alert: ForebayAnomalyDetected
        expr: increase(forebay_anomalies_total{check!="files"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The safety net {{ $labels.check }} of {{ $labels.instance }} has caught something."
          remediation: "The journal has the cause. The manual's page on troubleshooting says what to do for each net."

      - alert: ForebayMultipleLeaders
        expr: sum by (job) (forebay_raft_leader) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.job }} claim to lead: they are separate clusters, or one is cut off."
          remediation: "Compare `forebay cluster status` on each node."
