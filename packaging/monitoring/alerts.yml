# Prometheus alert rules for one Towline cluster. Scrape every member and node.
groups:
  - name: towline-control-plane
    rules:
      - alert: TowlineNoLeader
        expr: absent(towline_leader == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The control plane has no leader, so no sandbox can be created or started.
      - alert: TowlineMemberDown
        expr: towline_member_answers == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.member }} does not respond to the leader.
      - alert: TowlineSlowLogSync
        expr: histogram_quantile(0.99, rate(towline_log_sync_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} is slow, and every write waits for it.
      - alert: TowlineNodesUnreachable
        expr: towline_nodes{state="suspect"} > 0 and on (instance) towline_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Unreachable nodes: {{ $value }}. See `tow node ls`."
      - alert: TowlineCapacityLow
        expr: towline_reserved / towline_offered > 0.9 and on (instance) towline_leader == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: More than 90% of the cluster's {{ $labels.resource }} is reserved.

  - name: towline-nodes
    rules:
      - alert: TowlineNodeDisconnected
        expr: towline_node_session == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} has no session with the control plane.
      - alert: TowlineStartsFailing
        expr: increase(towline_node_vm_start_seconds_count{outcome="failed"}[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: Sandboxes fail to start on {{ $labels.instance }}.
      - alert: TowlineGpuUnhealthy
        expr: towline_node_gpus{state="unhealthy"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} has an unhealthy GPU.
      - alert: TowlineEventsNotExported
        expr: sum by (instance) (rate(towline_node_otlp_events_total{outcome!="exported"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Events from {{ $labels.instance }} do not reach the OTLP collector.

  - name: towline-checkpoints
    rules:
      - alert: TowlineCheckpointOverdue
        expr: >-
          towline_checkpoint_age_seconds > 3 * towline_checkpoint_interval_seconds + 60
          and on (instance) towline_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            Sandbox {{ $labels.project }}/{{ $labels.sandbox }} would lose {{ $value | humanizeDuration }} of work
            with its node. See `tow inspect {{ $labels.project }}/{{ $labels.sandbox }}`.

  - name: towline-images
    rules:
      - alert: TowlineImagesOverdue
        expr: towline_images_overdue > 0 and on (instance) towline_leader == 1
        labels: {severity: warning}
        annotations:
          summary: "Images past a patch deadline: {{ $value }}. See `tow image ls --overdue`."
      - alert: TowlineImagesUnscanned
        expr: >-
          towline_images_unscanned > 0 and on (instance) towline_leader == 1
          and on (instance) towline_scan_database_age_seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Images without a current scan: {{ $value }}. See `tow image db status`."
