# Prometheus alert rules for one Towline cluster. Scrape every member and node.
#
# Each `runbook_url` leads to the console of a member that is up, or else to the packaged file.
groups:
  - name: towline-control-plane
    rules:
      - alert: TowlineNoLeader
        expr: absent(towline_leader == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The control plane has no leader, so no sandbox can be created or started.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinenoleader
      - alert: TowlineQuorumAtRisk
        expr: towline_voters_reachable < towline_voters and towline_voters_reachable <= floor(towline_voters / 2) + 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: Only {{ $value }} voters respond, so one more failure stops all writes.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinequorumatrisk
      - alert: TowlineMemberDown
        expr: towline_member_answers == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.member }} does not respond to the leader.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinememberdown
      - alert: TowlineMemberDiskLow
        expr: towline_member_disk_pressure == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} is short of disk space.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinememberdisklow
      - alert: TowlineCertificateExpiring
        expr: >-
          towline_certificate_expiry_timestamp_seconds - time()
          < clamp_max(towline_certificate_lifetime_seconds / 4, 30 * 86400)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The `{{ $labels.certificate }}` certificate of {{ $labels.instance }}
            {{ if gt $value 0.0 }}expires in {{ $value | humanizeDuration }}{{ else }}has expired{{ end }}.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinecertificateexpiring
      - alert: TowlineBackupFailed
        expr: towline_backup_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Backups fail on {{ $labels.instance }}. See `tow status`.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinebackupfailed
      - alert: TowlineBackupOverdue
        expr: time() - towline_backup_last_success_timestamp_seconds > 2 * towline_backup_interval_seconds + 600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} knows of no backup within two intervals.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinebackupoverdue
      - alert: TowlineRecoveryIncomplete
        expr: max(towline_recovery_problems) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A recovery of the control plane has left {{ $value }} problems.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinerecoveryincomplete
      - alert: TowlineMixedVersions
        expr: max(last_over_time(towline_versions[2m])) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: Members and nodes run {{ $value }} different versions. See `tow status`.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinemixedversions
      - alert: TowlineSlowLogSync
        expr: histogram_quantile(0.99, rate(towline_log_sync_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} is slow, and every write waits for it.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlineslowlogsync
      - alert: TowlineNodesUnreachable
        expr: towline_nodes{state="suspect"} > 0 and on (instance) towline_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Unreachable nodes: {{ $value }}. See `tow node ls`."
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinenodesunreachable
      - alert: TowlineNodesLost
        expr: towline_nodes{state="lost"} > 0 and on (instance) towline_leader == 1
        labels: {severity: warning}
        annotations:
          summary: "Nodes that were declared lost and not yet removed: {{ $value }}. See `tow node ls`."
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinenodeslost
      - alert: TowlineCapacityLow
        expr: towline_reserved / towline_offered > 0.9 and on (instance) towline_leader == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: More than 90% of the cluster's {{ $labels.resource }} is reserved.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinecapacitylow

  - name: towline-nodes
    rules:
      - alert: TowlineNodeDisconnected
        expr: towline_node_session == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} has no session with the control plane.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinenodedisconnected
      - alert: TowlineNodeDiskPressure
        expr: towline_node_disk_pressure == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} is short of disk space, and takes no new sandboxes.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinenodediskpressure
      - alert: TowlineNodeCertificateExpiring
        expr: (towline_node_certificate_expiry_timestamp_seconds > 0) - time() < 6 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} has not renewed its certificate.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinenodecertificateexpiring
      - alert: TowlineStartsFailing
        expr: increase(towline_node_vm_start_seconds_count{outcome="failed"}[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: Sandboxes fail to start on {{ $labels.instance }}.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinestartsfailing
      - alert: TowlineGpuUnhealthy
        expr: towline_node_gpus{state="unhealthy"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} has an unhealthy GPU.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinegpuunhealthy
      - alert: TowlineEventsNotExported
        expr: sum by (instance) (rate(towline_node_otlp_events_total{outcome!="exported"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Events from {{ $labels.instance }} do not reach the OTLP collector.
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlineeventsnotexported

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
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinecheckpointoverdue

  - name: towline-images
    rules:
      - alert: TowlineImagesOverdue
        expr: towline_images_overdue > 0 and on (instance) towline_leader == 1
        labels: {severity: warning}
        annotations:
          summary: "Images past a patch deadline: {{ $value }}. See `tow image ls --overdue`."
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlineimagesoverdue
      - alert: TowlineImagesUnscanned
        expr: >-
          towline_images_unscanned > 0 and on (instance) towline_leader == 1
          and on (instance) towline_scan_database_age_seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Images without a current scan: {{ $value }}. See `tow image db status`."
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlineimagesunscanned
      - alert: TowlineDatabaseRefreshFailed
        expr: towline_scan_database_refresh_failing == 1 and on (instance) towline_leader == 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "The vulnerability database cannot be refreshed. See `tow image db status`."
          runbook_url: >-
            {{ with query "towline_runbooks_info" }}{{ sortByLabel "url" . | first | label "url" }}{{ else -}}
            file:///usr/share/towline/monitoring/runbooks.md{{ end }}#towlinedatabaserefreshfailed
