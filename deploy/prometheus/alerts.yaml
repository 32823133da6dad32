# Alert rules for Trimtab. They expect the replicas in a job whose name starts with "trimtab", one job for each cluster.
# After a change, run: promtool test rules alerts.test.yaml
groups:
  - name: trimtab-services
    rules:
      # Each replica reports the gauges of all services. One that is cut off or halted has old data, so the rules
      # ignore it while another replica leads. Without any leader, old data is better than none.
      - record: instance:trimtab_stale:info
        expr: >-
          group by (job, instance) (trimtab_alarms{kind="no_leader"} or trimtab_halted == 1)
          and on (job) trimtab_is_leader == 1

      - alert: TrimtabServiceAlarm
        expr: >-
          max by (job, service, group, kind, severity)
          (trimtab_service_alarms unless on (job, instance) instance:trimtab_stale:info) > 0
        for: 30s
        annotations:
          summary: "{{ $labels.service }}{{ with $labels.group }} {{ . }}{{ end }} has the alarm {{ $labels.kind }}"
          command: trimtab status {{ $labels.service }}

      # Services with alarms get their metrics first. So alarms are missing only if all 1,000 services have one.
      - alert: TrimtabAlarmsOmitted
        expr: >-
          max by (job) (trimtab_omitted_services > 0 and on (job, instance)
          count by (job, instance) (group by (job, instance, service) (trimtab_service_alarms)) >= 1000)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: At least 1,000 services have alarms. Those of {{ $value }} other services are not in the metrics
          command: trimtab status

      # With many services, a replica statuss them less often: 2 ms for each.
      - alert: TrimtabRegistryStatusStale
        expr: >-
          timestamp(trimtab_status_timestamp_seconds) - trimtab_status_timestamp_seconds > 60 + 0.004 * trimtab_services
          or (trimtab_caught_up == 1 unless trimtab_status_timestamp_seconds)
        for: 2m
        labels: { severity: error }
        annotations:
          summary: "{{ $labels.instance }} has no recent data about services, so alarms may be missing"
          command: trimtab status --check

      # The state stays until the route changes, so the alert ends by time. A held rollout has an alarm.
      - alert: TrimtabRolloutRolledBack
        expr: >-
          max by (job, service, group)
          (trimtab_rollout_state{state="rolled_back"} unless on (job, instance) instance:trimtab_stale:info)
          and on (job, service) time() - max by (job, service) (trimtab_service_last_change_timestamp_seconds) < 900
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.service }} {{ $labels.group }} was rolled back"
          command: trimtab rollout status {{ $labels.service }}

      - alert: TrimtabRolloutStalled
        expr: >-
          max by (job, service, group, state)
          (trimtab_rollout_state{state=~"starting|paused"} unless on (job, instance) instance:trimtab_stale:info)
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The rollout of {{ $labels.service }} {{ $labels.group }} has been {{ $labels.state }} for an hour
          command: trimtab rollout status {{ $labels.service }}

  - name: trimtab-replicas
    rules:
      - alert: TrimtabMetricsAbsent
        expr: absent(trimtab_build_info)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No replica gives metrics, so no alert about services can fire
          command: trimtab status --check

      - alert: TrimtabNoLeader
        expr: group by (job) (up{job=~"trimtab.*"}) unless on (job) trimtab_is_leader == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: No replica reports that it leads. Without a leader, no changes are possible. Calls continue
          command: trimtab cluster status

      # Such as a second cluster, logs that differ, or a replica near its memory limit. docs/reference/alarms.md has all kinds.
      - alert: TrimtabRegistryAlarm
        expr: trimtab_alarms > 0
        for: 30s
        annotations:
          summary: "{{ $labels.instance }} reports the alarm {{ $labels.kind }}"
          command: trimtab cluster status

      - alert: TrimtabReplicaDown
        expr: up{job=~"trimtab.*"} == 0
        for: 1m
        labels: { severity: error }
        annotations:
          summary: Prometheus gets no metrics from {{ $labels.instance }}
          command: trimtab cluster status

      - alert: TrimtabReplicaNotReady
        expr: group by (job, instance) (trimtab_halted == 1 or trimtab_caught_up == 0)
        for: 1m
        labels: { severity: error }
        annotations:
          summary: The disk of {{ $labels.instance }} fails, or the replica cannot catch up
          command: trimtab cluster status

      - alert: TrimtabReplicaLagging
        expr: max by (job) (trimtab_raft_commit_index) - on (job) group_right trimtab_raft_applied_index > 1000
        for: 1m
        labels: { severity: error }
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind, and may serve old routes"
          command: trimtab cluster status

      - alert: TrimtabFrequentElections
        expr: max by (job) (changes(trimtab_raft_term[10m])) > 3
        labels: { severity: error }
        annotations:
          summary: There were at least {{ $value }} elections in 10 minutes. Disks may be slow, or the network may fail
          command: trimtab cluster status

      - alert: TrimtabDiskAlmostFull
        expr: trimtab_disk_free_bytes < 256 * 1024 * 1024
        labels: { severity: error }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space"
          command: trimtab cluster status

      - alert: TrimtabTooManyConnections
        expr: trimtab_connections > 0.9 * trimtab_connections_max
        labels: { severity: error }
        annotations:
          summary: "{{ $labels.instance }} uses more than 90% of its connections"
          command: trimtab cluster status

      - alert: TrimtabCertificateExpiring
        expr: trimtab_certificate_expiration_timestamp_seconds - time() < 7 * 24 * 3600
        labels: { severity: error }
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} has less than 7 days left
          command: trimtab cluster status

      - alert: TrimtabClientCertificatesExpiring
        expr: sum by (job) (trimtab_expiring_client_certificates) > 0
        labels: { severity: warning }
        annotations:
          summary: Certificates of clients end soon, or have ended
          command: trimtab auth clients

      - alert: TrimtabMassExpiry
        expr: max by (job) (trimtab_delayed_removals) > 0
        labels: { severity: error }
        annotations:
          summary: "{{ $value }} instances stopped their keepalives at once. Their removal is delayed"
          command: trimtab status

      - alert: TrimtabXdsConfigRejected
        expr: sum by (job) (trimtab_xds_nacking_callers) > 0
        labels: { severity: error }
        annotations:
          summary: "{{ $value }} gRPC clients or Envoys reject a route, and use an older one"
          command: trimtab status
