# Input of `promtool test rules`.
rule_files: [../../packaging/monitoring/alerts.yml]
tests:
  - name: only the leader's view of the cluster counts
    interval: 1m
    input_series:
      - {series: 'towline_leader{instance="a"}', values: 1+0x20 0+0x10}
      - {series: 'towline_leader{instance="b"}', values: 0+0x31}
      - {series: 'towline_nodes{instance="a", state="suspect"}', values: 2+0x31}
      - {series: 'towline_nodes{instance="b", state="suspect"}', values: 2+0x31}
    alert_rule_test:
      - {eval_time: 10m, alertname: TowlineNoLeader, exp_alerts: []}
      - eval_time: 10m
        alertname: TowlineNodesUnreachable
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, state: suspect}
            exp_annotations:
              summary: "Unreachable nodes: 2. See `tow node ls`."
              runbook_url: file:///usr/share/towline/monitoring/runbooks.md#towlinenodesunreachable
      - eval_time: 25m
        alertname: TowlineNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The control plane has no leader, so no sandbox can be created or started.
              runbook_url: file:///usr/share/towline/monitoring/runbooks.md#towlinenoleader
  - name: a cluster without GPUs or a vulnerability database is quiet
    interval: 1m
    input_series:
      - {series: 'towline_leader{instance="a"}', values: 1+0x90}
      - {series: 'towline_offered{instance="a", resource="gpu_thousandths"}', values: 0+0x90}
      - {series: 'towline_reserved{instance="a", resource="gpu_thousandths"}', values: 0+0x90}
      - {series: 'towline_images_unscanned{instance="a"}', values: 3+0x90}
    alert_rule_test:
      - {eval_time: 90m, alertname: TowlineCapacityLow, exp_alerts: []}
      - {eval_time: 90m, alertname: TowlineImagesUnscanned, exp_alerts: []}
  - name: only a checkpoint that stays overdue for its own interval alerts
    interval: 1m
    input_series:
      - {series: 'towline_leader{instance="a"}', values: 1+0x20}
      - {series: 'towline_leader{instance="b"}', values: 0+0x20}
      - {series: 'towline_checkpoint_age_seconds{instance="a", project="ml", sandbox="stuck"}', values: 0+60x20}
      - {series: 'towline_checkpoint_interval_seconds{instance="a", project="ml", sandbox="stuck"}', values: 30+0x20}
      - {series: 'towline_checkpoint_age_seconds{instance="b", project="ml", sandbox="stuck"}', values: 0+60x20}
      - {series: 'towline_checkpoint_interval_seconds{instance="b", project="ml", sandbox="stuck"}', values: 30+0x20}
      - {series: 'towline_checkpoint_age_seconds{instance="a", project="ml", sandbox="hourly"}', values: 3000+60x20}
      - {series: 'towline_checkpoint_interval_seconds{instance="a", project="ml", sandbox="hourly"}', values: 3600+0x20}
      # The age is 0 while a sandbox is stopped and its final checkpoint is safe, and high just after a start.
      - {series: 'towline_checkpoint_age_seconds{instance="a", project="ml", sandbox="stopped"}', values: 0+0x20}
      - {series: 'towline_checkpoint_interval_seconds{instance="a", project="ml", sandbox="stopped"}', values: 30+0x20}
      - {series: 'towline_checkpoint_age_seconds{instance="a", project="ml", sandbox="restarted"}', values: 0+0x7 90000+60x2 20+0x9}
      - {series: 'towline_checkpoint_interval_seconds{instance="a", project="ml", sandbox="restarted"}', values: 30+0x20}
    alert_rule_test:
      - {eval_time: 7m, alertname: TowlineCheckpointOverdue, exp_alerts: []}
      - eval_time: 10m
        alertname: TowlineCheckpointOverdue
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, project: ml, sandbox: stuck}
            exp_annotations:
              summary: Sandbox ml/stuck would lose 10m 0s of work with its node. See `tow inspect ml/stuck`.
              runbook_url: file:///usr/share/towline/monitoring/runbooks.md#towlinecheckpointoverdue
  - name: renewals and backups that stop alert, with a link to a member that is up
    interval: 5m
    input_series:
      - {series: 'towline_runbooks_info{instance="a", url="https://a/runbooks"}', values: 1 stale}
      - {series: 'towline_runbooks_info{instance="b", url="https://b/runbooks"}', values: 1+0x300}
      - {series: 'towline_node_certificate_expiry_timestamp_seconds{instance="renewed"}', values: 86400+0x145 129600+0x150}
      - {series: 'towline_node_certificate_expiry_timestamp_seconds{instance="stuck"}', values: 86400+0x300}
      - {series: 'towline_backup_last_success_timestamp_seconds{instance="b"}', values: 0+300x144 43200+0x150}
      - {series: 'towline_backup_interval_seconds{instance="b"}', values: 3600+0x300}
    alert_rule_test:
      - {eval_time: 14h, alertname: TowlineNodeCertificateExpiring, exp_alerts: []}
      - {eval_time: 14h, alertname: TowlineBackupOverdue, exp_alerts: []}
      - eval_time: 19h
        alertname: TowlineNodeCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, instance: stuck}
            exp_annotations:
              summary: Node stuck has not renewed its certificate.
              runbook_url: https://b/runbooks#towlinenodecertificateexpiring
      - eval_time: 15h
        alertname: TowlineBackupOverdue
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations:
              summary: Member b knows of no backup within two intervals.
              runbook_url: https://b/runbooks#towlinebackupoverdue
  - name: an unfinished upgrade alerts after a day, even if the leader has changed
    interval: 1m
    input_series:
      - {series: 'towline_versions{instance="a"}', values: 2+0x699 stale}
      - {series: 'towline_versions{instance="b"}', values: _x701 2+0x800}
    alert_rule_test:
      - {eval_time: 23h, alertname: TowlineMixedVersions, exp_alerts: []}
      - eval_time: 25h
        alertname: TowlineMixedVersions
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Members and nodes run 2 different versions. See `tow status`.
              runbook_url: file:///usr/share/towline/monitoring/runbooks.md#towlinemixedversions
