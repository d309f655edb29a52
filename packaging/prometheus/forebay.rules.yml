# Prometheus recording and alerting rules for Forebay. Load this file with rule_files, and check it
# with `promtool check rules`.
#
# ForebayAlert forwards the alerts that a node raises itself. The other rules cover conditions that
# a node does not alert on, for example because it is down or because the rule compares several
# nodes.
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
        expr: up{job=~".*forebay.*"} == 0 unless on (job) up == 1
        for: 1m
        labels: {severity: critical}
        annotations: &down
          summary: "Forebay on {{ $labels.instance }} is not responding to scrapes."
          remediation: "On that machine, run `systemctl status forebay`, then `journalctl -u forebay -n 50`. Accepted messages are safe on its disk."

      # The remaining nodes take over, and raise raft_no_leader if they have no quorum.
      - alert: ForebayDown
        expr: up{job=~".*forebay.*"} == 0 and on (job) up == 1
        for: 1m
        labels: {severity: warning}
        annotations: *down

      # Like Forebay's own notifications: after a minute, and once for the cluster. An alert
      # that keeps returning counts if it is critical for a tenth of the time, or fires for a third.
      - alert: ForebayAlert
        expr: >-
          max by (job, name) (forebay_alerts_critical > 0
          or resets(sgn(forebay_alerts_critical)[10m:15s]) > 1
          and avg_over_time(sgn(forebay_alerts_critical)[10m:15s]) > 1/10)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} is firing the alert {{ $labels.name }}."
          remediation: "See the status page, or run `forebay status`, for the cause and the remediation steps. The metric forebay_alerts_firing shows on which nodes the alert is firing."

      - alert: ForebayAlert
        expr: >-
          max by (job, name) (forebay_alerts_firing > 0
          or resets(sgn(forebay_alerts_firing)[10m:15s]) > 1
          and avg_over_time(sgn(forebay_alerts_firing)[10m:15s]) > 1/3)
          unless on (job, name) (forebay_alerts_critical > 0
          or resets(sgn(forebay_alerts_critical)[10m:15s]) > 1
          and avg_over_time(sgn(forebay_alerts_critical)[10m:15s]) > 1/10)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is firing the alert {{ $labels.name }}."
          remediation: "See the status page, or run `forebay status`, for the cause and the remediation steps. The metric forebay_alerts_firing shows on which nodes the alert is firing."

      # A sample: adjust the 30 seconds to what your users expect. The histogram has only messages
      # that were sent, so the first half covers those that still wait. The second half leaves
      # out webhooks, because one customer's receiver can delay them.
      - alert: ForebayCriticalMessagesSlow
        expr: >-
          max by (job, channel) (forebay_waiting_shared_age_seconds{priority="critical"}) > 30
          or histogram_quantile(0.9, sum by (job, channel, le)
          (rate(forebay_time_to_send_seconds_bucket{priority="critical",channel!="webhook"}[5m]))) > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Critical {{ $labels.channel }} messages of {{ $labels.job }} take more than 30 seconds to be sent."
          remediation: "Run `forebay status`. On the status page, open a waiting message to see what it waits for."

      - alert: ForebayDiskFillingUp
        expr: predict_linear(forebay_wal_disk_free_bytes[30m], 4 * 3600) < 0 and deriv(forebay_wal_disk_bytes[30m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "At the current rate, the WAL will fill the disk of {{ $labels.instance }} within four hours."
          remediation: "Check that the database is up, so that the WAL can drain, or add space to the file system that contains data_dir."

      - alert: ForebayMessagesQuarantined
        expr: increase(forebay_store_rows_total{outcome="quarantined"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The database rejected {{ $value | humanize }} messages from {{ $labels.instance }} because of their content."
          remediation: "The messages are quarantined: kept and marked as failed. For the reasons, run `forebay message list --status failed` or see the node's log."

      - alert: ForebayAnomalyDetected
        expr: increase(forebay_anomalies_total{check!="files"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The background check {{ $labels.check }} on {{ $labels.instance }} detected an anomaly."
          remediation: "Search the node's log for 'anomaly detected' to find the cause. The manual's troubleshooting page describes what to do for each check."

      - alert: ForebayMultipleLeaders
        expr: sum by (job) (forebay_raft_leader) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.job }} claim to be the Raft leader. Either they belong to separate clusters, or one of them is partitioned from the others."
          remediation: "Run `forebay cluster status` on each node and compare the output."
