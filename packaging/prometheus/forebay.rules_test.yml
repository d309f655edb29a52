# Unit tests for forebay.rules.yml, run with `promtool test rules`. Each alert has one case in which
# it fires and one in which it does not, because the value is just below the threshold or the
# condition has not held long enough. A test in appliance/test/acceptance checks that every alert is
# covered here.
rule_files: [forebay.rules.yml]
evaluation_interval: 5s
tests:
  - name: ForebayDown fires after a minute, and is critical only if no other node is up
    interval: 15s
    input_series: # node a and the single node are down from 2m15s
      - {series: 'up{job="forebay",instance="a:9090"}', values: '1x8 0x12 1x4'}
      - {series: 'up{job="forebay",instance="b:9090"}', values: '1x25'}
      - {series: 'up{job="forebay-single",instance="a:9090"}', values: '1x8 0x12 1x4'}
      - {series: 'up{job="node",instance="a:9100"}', values: '0x25'}
    alert_rule_test:
      - {alertname: ForebayDown, eval_time: 3m10s, exp_alerts: []}
      - alertname: ForebayDown
        eval_time: 3m15s
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, instance: "a:9090"}
            exp_annotations: &down
              summary: "Forebay on a:9090 is not responding to scrapes."
              remediation: "On that machine, run `systemctl status forebay`, then `journalctl -u forebay -n 50`. Accepted messages are safe on its disk."
          - exp_labels: {severity: critical, job: forebay-single, instance: "a:9090"}
            exp_annotations: *down
      - {alertname: ForebayDown, eval_time: 5m30s, exp_alerts: []}

  - name: ForebayAlert forwards the nodes' own alerts that last for a minute, with their names
    interval: 15s
    input_series:
      - {series: 'forebay_alerts_firing{job="forebay",instance="a",name="disk"}', values: '0x3 1x7 0x4'}
      - {series: 'forebay_alerts_firing{job="forebay",instance="a",name="raft_no_leader"}', values: '0x6 1x2 0x6'}
      - {series: 'forebay_alerts_firing{job="forebay",instance="a",name="memory"}', values: '0x16'}
    alert_rule_test:
      - {alertname: ForebayAlert, eval_time: 1m55s, exp_alerts: []}
      - alertname: ForebayAlert
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, name: disk}
            exp_annotations:
              summary: "forebay is firing the alert disk."
              remediation: "See the status page, or run `forebay status`, for the cause and the remediation steps. The metric forebay_alerts_firing shows on which nodes the alert is firing."
      - {alertname: ForebayAlert, eval_time: 3m, exp_alerts: []}

  - name: ForebayCriticalMessagesSlow fires once for a cluster if critical messages wait and none is sent
    interval: 15s
    input_series: # the wait exceeds 30 seconds from 45s to 3m
      - {series: 'forebay_waiting_shared_age_seconds{job="forebay",instance="a",channel="email",priority="critical"}', values: '0+15x12 0x4'}
      - {series: 'forebay_waiting_shared_age_seconds{job="forebay",instance="b",channel="email",priority="critical"}', values: '0+15x12 0x4'}
      - {series: 'forebay_waiting_shared_age_seconds{job="forebay",instance="a",channel="http",priority="low"}', values: '0+15x17'}
    alert_rule_test:
      - {alertname: ForebayCriticalMessagesSlow, eval_time: 1m40s, exp_alerts: []}
      - alertname: ForebayCriticalMessagesSlow
        eval_time: 1m45s
        exp_alerts: &slowEmail
          - exp_labels: {severity: warning, job: forebay, channel: email}
            exp_annotations:
              summary: "Critical email messages of forebay take more than 30 seconds to be sent."
              remediation: "Run `forebay status`. On the status page, open a waiting message to see what it waits for."
      - {alertname: ForebayCriticalMessagesSlow, eval_time: 3m15s, exp_alerts: []}

  - name: ForebayCriticalMessagesSlow fires if 11 % of the critical messages were slow, but not for 9 %
    interval: 15s
    input_series:
      - {series: 'forebay_time_to_send_seconds_bucket{job="forebay",instance="a",channel="email",priority="critical",le="30"}', values: '0+89x20'}
      - {series: 'forebay_time_to_send_seconds_bucket{job="forebay",instance="a",channel="email",priority="critical",le="60"}', values: '0+100x20'}
      - {series: 'forebay_time_to_send_seconds_bucket{job="forebay",instance="a",channel="email",priority="critical",le="+Inf"}', values: '0+100x20'}
      - {series: 'forebay_time_to_send_seconds_bucket{job="forebay",instance="a",channel="whatsapp",priority="critical",le="30"}', values: '0+91x20'}
      - {series: 'forebay_time_to_send_seconds_bucket{job="forebay",instance="a",channel="whatsapp",priority="critical",le="60"}', values: '0+100x20'}
      - {series: 'forebay_time_to_send_seconds_bucket{job="forebay",instance="a",channel="whatsapp",priority="critical",le="+Inf"}', values: '0+100x20'}
      - {series: 'forebay_time_to_send_seconds_bucket{job="forebay",instance="a",channel="http",priority="low",le="30"}', values: '0+0x20'}
      - {series: 'forebay_time_to_send_seconds_bucket{job="forebay",instance="a",channel="http",priority="low",le="60"}', values: '0+100x20'}
      - {series: 'forebay_time_to_send_seconds_bucket{job="forebay",instance="a",channel="http",priority="low",le="+Inf"}', values: '0+100x20'}
      - {series: 'forebay_time_to_send_seconds_bucket{job="forebay",instance="a",channel="webhook",priority="critical",le="30"}', values: '0+0x20'}
      - {series: 'forebay_time_to_send_seconds_bucket{job="forebay",instance="a",channel="webhook",priority="critical",le="60"}', values: '0+100x20'}
      - {series: 'forebay_time_to_send_seconds_bucket{job="forebay",instance="a",channel="webhook",priority="critical",le="+Inf"}', values: '0+100x20'}
    alert_rule_test:
      - {alertname: ForebayCriticalMessagesSlow, eval_time: 3m, exp_alerts: *slowEmail}

  - name: ForebayDiskFillingUp fires if the WAL fills the disk in four hours, but not in five or if other files fill it
    interval: 1m
    input_series: # 1 MB per second, which is 14,400 MB in four hours
      - {series: 'forebay_wal_disk_free_bytes{job="forebay",instance="a"}', values: '14000000000-60000000x10'}
      - {series: 'forebay_wal_disk_bytes{job="forebay",instance="a"}', values: '1000000000+60000000x10'}
      - {series: 'forebay_wal_disk_free_bytes{job="forebay",instance="b"}', values: '18000000000-60000000x10'}
      - {series: 'forebay_wal_disk_bytes{job="forebay",instance="b"}', values: '1000000000+60000000x10'}
      - {series: 'forebay_wal_disk_free_bytes{job="forebay",instance="c"}', values: '14000000000-60000000x10'}
      - {series: 'forebay_wal_disk_bytes{job="forebay",instance="c"}', values: '1000000000x10'}
    alert_rule_test:
      - {alertname: ForebayDiskFillingUp, eval_time: 5m55s, exp_alerts: []}
      - alertname: ForebayDiskFillingUp
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, instance: a}
            exp_annotations:
              summary: "At the current rate, the WAL will fill the disk of a within four hours."
              remediation: "Check that the database is up, so that the WAL can drain, or add space to the file system that contains data_dir."

  - name: ForebayMessagesQuarantined fires when the database rejects a message because of its content
    interval: 15s
    input_series:
      - {series: 'forebay_store_rows_total{job="forebay",instance="a",outcome="quarantined"}', values: '0x39 1x60'}
      - {series: 'forebay_store_rows_total{job="forebay",instance="a",outcome="new"}', values: '0+100x100'}
    alert_rule_test:
      - {alertname: ForebayMessagesQuarantined, eval_time: 9m55s, exp_alerts: []}
      - alertname: ForebayMessagesQuarantined
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, instance: a, outcome: quarantined}
            exp_annotations:
              summary: "The database rejected 1 messages from a because of their content."
              remediation: "The messages are quarantined: kept and marked as failed. For the reasons, run `forebay message list --status failed` or see the node's log."
      - {alertname: ForebayMessagesQuarantined, eval_time: 21m, exp_alerts: []}

  - name: ForebayAnomalyDetected fires for an anomaly, but not for a file system without change notifications
    interval: 15s
    input_series:
      - {series: 'forebay_anomalies_total{job="forebay",instance="a",check="ready_scan"}', values: '0x39 1x60'}
      - {series: 'forebay_anomalies_total{job="forebay",instance="a",check="files"}', values: '0+1x100'}
    alert_rule_test:
      - {alertname: ForebayAnomalyDetected, eval_time: 9m55s, exp_alerts: []}
      - alertname: ForebayAnomalyDetected
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, instance: a, check: ready_scan}
            exp_annotations:
              summary: "The background check ready_scan on a detected an anomaly."
              remediation: "Search the node's log for 'anomaly detected' to find the cause. The manual's troubleshooting page describes what to do for each check."
      - {alertname: ForebayAnomalyDetected, eval_time: 21m, exp_alerts: []}

  - name: ForebayMultipleLeaders fires for two leaders, but not for one or none
    interval: 15s
    input_series: # a is the leader until 2m, there is no leader from 2m15s, and both are leaders from 5m15s
      - {series: 'forebay_raft_leader{job="forebay",instance="a"}', values: '1x8 0x11 1x20'}
      - {series: 'forebay_raft_leader{job="forebay",instance="b"}', values: '0x20 1x20'}
    alert_rule_test:
      - {alertname: ForebayMultipleLeaders, eval_time: 6m10s, exp_alerts: []}
      - alertname: ForebayMultipleLeaders
        eval_time: 6m15s
        exp_alerts:
          - exp_labels: {severity: critical, job: forebay}
            exp_annotations:
              summary: "2 nodes of forebay claim to be the Raft leader. Either they belong to separate clusters, or one of them is partitioned from the others."
              remediation: "Run `forebay cluster status` on each node and compare the output."

  - name: an alert is forwarded once for the cluster, with the highest severity on any node
    interval: 15s
    input_series:
      - {series: 'forebay_alerts_firing{job="forebay",instance="a",name="messages_waiting"}', values: '1x12'}
      - {series: 'forebay_alerts_firing{job="forebay",instance="b",name="messages_waiting"}', values: '1x12'}
      - {series: 'forebay_alerts_critical{job="forebay",instance="a",name="messages_waiting"}', values: '0x12'}
      - {series: 'forebay_alerts_critical{job="forebay",instance="b",name="messages_waiting"}', values: '0x5 1x6'}
    alert_rule_test:
      - alertname: ForebayAlert
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, name: messages_waiting}
            exp_annotations: &waiting
              summary: "forebay is firing the alert messages_waiting."
              remediation: "See the status page, or run `forebay status`, for the cause and the remediation steps. The metric forebay_alerts_firing shows on which nodes the alert is firing."
      - alertname: ForebayAlert
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: forebay, name: messages_waiting}
            exp_annotations: *waiting

  - name: ForebayAlert fires for an outage that keeps returning, but not for a rolling restart
    interval: 15s
    input_series:
      - series: 'forebay_alerts_critical{job="forebay",instance="a",name="messages_waiting"}'
        values: &recurring '0x39 1x2 0x2 1x2 0x2 1x2 0x2 1x2 0x2 1x2 0x50'
      - series: 'forebay_alerts_firing{job="forebay",instance="a",name="messages_waiting"}'
        values: *recurring
      - series: 'forebay_alerts_firing{job="forebay",instance="a",name="cluster_degraded"}'
        values: '0x39 1x2 0x2 1x2 0x60'
    alert_rule_test:
      - {alertname: ForebayAlert, eval_time: 12m, exp_alerts: []}
      - alertname: ForebayAlert
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: critical, job: forebay, name: messages_waiting}
            exp_annotations: *waiting
      - {alertname: ForebayAlert, eval_time: 26m, exp_alerts: []}
