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
            exp_annotations: {summary: "Unreachable nodes: 2. See `tow node ls`."}
      - eval_time: 25m
        alertname: TowlineNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The control plane has no leader, so no sandbox can be created or started.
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
