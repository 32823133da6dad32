# Trimtab alerting rules. They expect one job per cluster, with a name starting with "trimtab".
# After editing, run: promtool test rules alerts.test.yaml
groups:
  - name: trimtab-services
    rules:
      # Every replica exports gauges for every service. Ignore stale data from partitioned or halted
      # replicas while there's a leader. Without one, stale data is better than none.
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
          summary: "{{ $labels.service }}{{ with $labels.group }} {{ . }}{{ end }} is firing alarm {{ $labels.kind }}"
          command: trimtab status {{ $labels.service }}

      # Services with alarms are exported first, so alarms are only dropped if all 1,000 have one.
      - alert: TrimtabAlarmsOmitted
        expr: >-
          max by (job) (trimtab_omitted_services > 0 and on (job, instance)
          count by (job, instance) (group by (job, instance, service) (trimtab_service_alarms)) >= 1000)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: At least 1,000 services have alarms, and {{ $value }} more services are omitted from the metrics
          command: trimtab status

      # The status refresh interval grows by 2 ms per service.
      - alert: TrimtabRegistryStatusStale
        expr: >-
          timestamp(trimtab_status_timestamp_seconds) - trimtab_status_timestamp_seconds > 60 + 0.004 * trimtab_services
          or (trimtab_caught_up == 1 unless trimtab_status_timestamp_seconds)
        for: 2m
        labels: { severity: error }
        annotations:
          summary: "{{ $labels.instance }} has no recent service status, so alarms may be missing"
          command: trimtab status --check

      # The state persists until the next route change, so resolve after 15 minutes. Held rollouts
      # raise an alarm instead.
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
          summary: No replica is exporting metrics, so service alerts cannot fire
          command: trimtab status --check

      - alert: TrimtabNoLeader
        expr: group by (job) (up{job=~"trimtab.*"}) unless on (job) trimtab_is_leader == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: No replica reports being the leader. Changes require one, but traffic keeps flowing
          command: trimtab cluster status

      # Covers a second cluster, diverged logs, memory pressure and more. See
      # docs/reference/alarms.md.
      - alert: TrimtabRegistryAlarm
        expr: trimtab_alarms > 0
        for: 30s
        annotations:
          summary: "{{ $labels.instance }} is firing alarm {{ $labels.kind }}"
          command: trimtab cluster status

      - alert: TrimtabReplicaDown
        expr: up{job=~"trimtab.*"} == 0
        for: 1m
        labels: { severity: error }
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}
          command: trimtab cluster status

      - alert: TrimtabReplicaNotReady
        expr: group by (job, instance) (trimtab_halted == 1 or trimtab_caught_up == 0)
        for: 1m
        labels: { severity: error }
        annotations:
          summary: Replica {{ $labels.instance }} has a failing disk or cannot catch up
          command: trimtab cluster status

      - alert: TrimtabReplicaLagging
        expr: max by (job) (trimtab_raft_commit_index) - on (job) group_right trimtab_raft_applied_index > 1000
        for: 1m
        labels: { severity: error }
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind and may be serving stale routes"
          command: trimtab cluster status

      - alert: TrimtabFrequentElections
        expr: max by (job) (changes(trimtab_raft_term[10m])) > 3
        labels: { severity: error }
        annotations:
          summary: There were at least {{ $value }} elections in 10 minutes. Check for slow disks or network problems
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
          summary: "{{ $labels.instance }} is above 90% of its connection limit"
          command: trimtab cluster status

      - alert: TrimtabCertificateExpiring
        expr: trimtab_certificate_expiration_timestamp_seconds - time() < 7 * 24 * 3600
        labels: { severity: error }
        annotations:
          summary: The {{ $labels.certificate }} certificate on {{ $labels.instance }} expires in less than 7 days
          command: trimtab cluster status

      - alert: TrimtabClientCertificatesExpiring
        expr: sum by (job) (trimtab_expiring_client_certificates) > 0
        labels: { severity: warning }
        annotations:
          summary: Client certificates have expired or are about to
          command: trimtab auth clients

      - alert: TrimtabMassExpiry
        expr: max by (job) (trimtab_delayed_removals) > 0
        labels: { severity: error }
        annotations:
          summary: "{{ $value }} instances stopped sending keepalives at the same time, so their removal is delayed"
          command: trimtab status

      - alert: TrimtabXdsConfigRejected
        expr: sum by (job) (trimtab_xds_nacking_callers) > 0
        labels: { severity: error }
        annotations:
          summary: "{{ $value }} gRPC clients or Envoys rejected a route update and are using an older route"
          command: trimtab status

  # Needs kube-state-metrics. Edit the pattern if the Helm release isn't named trimtab.
  - name: trimtab-kubernetes
    rules:
      - alert: TrimtabGatewayDown
        expr: kube_deployment_status_replicas_available{deployment=~"trimtab-gateway-.+"} == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.deployment }} in {{ $labels.namespace }} has no available Pods, so its Service is down"
          command: kubectl --namespace={{ $labels.namespace }} describe deployment {{ $labels.deployment }}
