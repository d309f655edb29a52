# Tests for the rules, for `promtool test rules`. Each alert has a case in which it fires, and one in
# which it does not, because the value is just below its limit or the time has not quite come.
# (A test in appliance/acceptance checks that no alert is missing here.)
rule_files: [forebay.rules.yml]
evaluation_interval: 5s
tests:
  - name: an appliance that does not answer is gone after half a minute
    interval: 15s
    input_series: # 0 from 2m15s on
      - {series: 'up{job="forebay",instance="a:9090"}', values: '1x8 0x12 1x4'}
      - {series: 'up{job="forebay",instance="b:9090"}', values: '1x25'}
      - {series: 'up{job="node",instance="a:9100"}', values: '0x25'}
    alert_rule_test:
      - {alertname: ForebayDown, eval_time: 2m40s, exp_alerts: []}
      - alertname: ForebayDown
        eval_time: 2m45s
        exp_alerts:
          - exp_labels: {severity: critical, job: forebay, instance: "a:9090"}
            exp_annotations:
              summary: "Forebay on a:9090 does not answer."
              remediation: "On that machine, run `systemctl status forebay`, then `journalctl -u forebay -n 50`. Accepted messages are safe on its disk."
      - {alertname: ForebayDown, eval_time: 5m30s, exp_alerts: []}

  - name: the appliance's own alerts are passed on, with their names, as long as they fire
    interval: 15s
    input_series:
      - {series: 'forebay_alerts_firing{job="forebay",instance="a",name="disk"}', values: '0x3 1x3 0x4'}
      - {series: 'forebay_alerts_firing{job="forebay",instance="a",name="memory"}', values: '0x11'}
    alert_rule_test:
      - {alertname: ForebayAlert, eval_time: 55s, exp_alerts: []}
      - alertname: ForebayAlert
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, job: forebay, instance: a, name: disk}
            exp_annotations:
              summary: "Forebay on a raises the alert disk."
              remediation: "Its status page, or `forebay status --output json`, says what to do."
      - {alertname: ForebayAlert, eval_time: 2m, exp_alerts: []}

  - name: the log will fill the disk within four hours; no alert for five hours, or if something else fills it
    interval: 1m
    input_series: # 1 MB a second: 14,400 MB in four hours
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
              summary: "At this rate the disk of a will be full within four hours."
              remediation: "Check that the database is up, so that the log can drain, or give the file system of data_dir more space."

  - name: the database refuses a message because of its content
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
              summary: "The database refused 1 messages of a because of their content."
              remediation: "They are kept and marked as failed. `forebay message list --status failed` and the journal say why."
      - {alertname: ForebayMessagesQuarantined, eval_time: 21m, exp_alerts: []}

  - name: a safety net catches something; a file system without events is no fault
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
              summary: "The safety net ready_scan of a has caught something."
              remediation: "The journal has the cause. The manual's page on troubleshooting says what to do for each net."
      - {alertname: ForebayAnomalyDetected, eval_time: 21m, exp_alerts: []}

  - name: one leader is right, two are not
    interval: 15s
    input_series: # a leads until 2m, nobody from 2m15s, both from 5m15s
      - {series: 'forebay_raft_leader{job="forebay",instance="a"}', values: '1x8 0x11 1x20'}
      - {series: 'forebay_raft_leader{job="forebay",instance="b"}', values: '0x20 1x20'}
    alert_rule_test:
      - {alertname: ForebayMultipleLeaders, eval_time: 6m10s, exp_alerts: []}
      - alertname: ForebayMultipleLeaders
        eval_time: 6m15s
        exp_alerts:
          - exp_labels: {severity: critical, job: forebay}
            exp_annotations:
              summary: "2 nodes of forebay claim to lead: they are separate clusters, or one is cut off."
              remediation: "Compare `forebay cluster status` on each node."

  - name: an alert that is critical in the appliance is critical here, and comes once
    interval: 15s
    input_series:
      - {series: 'forebay_alerts_firing{job="forebay",instance="a",name="database_down"}', values: '1x11'}
      - {series: 'forebay_store_up{job="forebay",instance="a"}', values: '0x11'}
    alert_rule_test:
      - alertname: ForebayAlert
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: forebay, instance: a, name: database_down}
            exp_annotations:
              summary: "Forebay on a raises the alert database_down."
              remediation: "Its status page, or `forebay status --output json`, says what to do."
