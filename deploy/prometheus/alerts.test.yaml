# Run with: promtool test rules alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a healthy cluster fires no alerts, even if services without alarms are omitted
    interval: 1m
    input_series:
      - { series: 'up{job="trimtab",instance="r1"}', values: 1x10 }
      - { series: 'up{job="services",instance="web-1"}', values: 0x10 }
      - { series: 'trimtab_build_info{job="trimtab",instance="r1"}', values: 1x10 }
      - { series: 'trimtab_is_leader{job="trimtab",instance="r1"}', values: 1x10 }
      - { series: 'trimtab_caught_up{job="trimtab",instance="r1"}', values: 1x10 }
      - { series: 'trimtab_halted{job="trimtab",instance="r1"}', values: 0x10 }
      - { series: 'trimtab_services{job="trimtab",instance="r1"}', values: 100000x10 }
      - { series: 'trimtab_omitted_services{job="trimtab",instance="r1"}', values: 99000x10 }
      - { series: 'trimtab_status_timestamp_seconds{job="trimtab",instance="r1"}', values: -200+60x10 }
      - { series: 'trimtab_raft_term{job="trimtab",instance="r1"}', values: 2 2 3x8 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 10m, exp_samples: [] }

  - name: service alarms are deduplicated, and stale data only counts without a leader
    interval: 1m
    input_series:
      - { series: 'trimtab_is_leader{job="trimtab",instance="r1"}', values: 1x5 0x5 }
      - { series: 'trimtab_alarms{job="trimtab",instance="r3",kind="no_leader",severity="critical"}', values: 1x10 }
      - { series: 'trimtab_halted{job="trimtab",instance="r4"}', values: 1x10 }
      - series: trimtab_service_alarms{job="trimtab",instance="r1",service="pay",group="v2",kind="release_high_error_rate",severity="error"}
        values: 1 1 1 1 stale
      - series: trimtab_service_alarms{job="trimtab",instance="r2",service="pay",group="v2",kind="release_high_error_rate",severity="error"}
        values: 1 1 1 1 stale
      - series: trimtab_service_alarms{job="trimtab",instance="r3",service="cart",kind="service_down",severity="critical"}
        values: 1x10
      - series: trimtab_service_alarms{job="trimtab",instance="r4",service="cart",kind="service_down",severity="critical"}
        values: 1x10
    alert_rule_test:
      - { alertname: TrimtabServiceAlarm, eval_time: 0m }
      - alertname: TrimtabServiceAlarm
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: trimtab, service: pay, group: v2, kind: release_high_error_rate, severity: error }
            exp_annotations: { summary: pay v2 is firing alarm release_high_error_rate, command: trimtab status pay }
      - { alertname: TrimtabServiceAlarm, eval_time: 5m }
      - alertname: TrimtabServiceAlarm
        eval_time: 8m
        exp_alerts:
          - exp_labels: { job: trimtab, service: cart, kind: service_down, severity: critical }
            exp_annotations: { summary: cart is firing alarm service_down, command: trimtab status cart }

  - name: a rollback is reported for 15 minutes, and a pause after an hour
    interval: 1m
    input_series:
      - { series: 'trimtab_rollout_state{job="trimtab",instance="r1",service="pay",group="v2",state="rolled_back"}', values: 1x70 }
      - { series: 'trimtab_service_last_change_timestamp_seconds{job="trimtab",instance="r1",service="pay"}', values: 0x70 }
      - { series: 'trimtab_rollout_state{job="trimtab",instance="r1",service="cart",group="v8",state="paused"}', values: 1x70 }
    alert_rule_test:
      - alertname: TrimtabRolloutRolledBack
        eval_time: 14m
        exp_alerts:
          - exp_labels: { job: trimtab, service: pay, group: v2, severity: warning }
            exp_annotations: { summary: pay v2 was rolled back, command: trimtab rollout status pay }
      - { alertname: TrimtabRolloutRolledBack, eval_time: 16m }
      - { alertname: TrimtabRolloutStalled, eval_time: 59m }
      - alertname: TrimtabRolloutStalled
        eval_time: 61m
        exp_alerts:
          - exp_labels: { job: trimtab, service: cart, group: v8, state: paused, severity: warning }
            exp_annotations:
              summary: The rollout of cart v8 has been paused for an hour
              command: trimtab rollout status cart

  - name: missing metrics fire an alert
    interval: 1m
    input_series: []
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{alertname="TrimtabMetricsAbsent"}', value: 1 }]

  - name: a stale status, a missing status, and a second cluster that is down
    interval: 1m
    input_series:
      - { series: 'trimtab_build_info{job="trimtab",instance="r1"}', values: 1x10 }
      - { series: 'trimtab_is_leader{job="trimtab",instance="r1"}', values: 1x10 }
      - { series: 'trimtab_services{job="trimtab",instance="r1"}', values: 10x10 }
      - { series: 'trimtab_status_timestamp_seconds{job="trimtab",instance="r1"}', values: 0x10 }
      - { series: 'trimtab_caught_up{job="trimtab",instance="r2"}', values: 1x10 }
      - { series: 'up{job="trimtab-west",instance="w1"}', values: 0x10 }
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="TrimtabRegistryStatusStale",job="trimtab",instance="r1"}', value: 1 }
          - { labels: '{alertname="TrimtabRegistryStatusStale",job="trimtab",instance="r2"}', value: 1 }
          - { labels: '{alertname="TrimtabNoLeader",job="trimtab-west"}', value: 1 }
          - { labels: '{alertname="TrimtabReplicaDown",job="trimtab-west",instance="w1"}', value: 1 }

  - name: each replica problem fires its own alert
    interval: 1m
    input_series:
      - { series: 'trimtab_build_info{job="trimtab",instance="r1"}', values: 1x10 }
      - { series: 'trimtab_raft_commit_index{job="trimtab",instance="r1"}', values: 5000x10 }
      - { series: 'trimtab_raft_applied_index{job="trimtab",instance="r1"}', values: 4990x10 }
      - { series: 'trimtab_raft_applied_index{job="trimtab",instance="r2"}', values: 3000x10 }
      - { series: 'trimtab_halted{job="trimtab",instance="r2"}', values: 1x10 }
      - { series: 'trimtab_caught_up{job="trimtab",instance="r3"}', values: 0x10 }
      - { series: 'trimtab_alarms{job="trimtab",instance="r1",kind="overloaded",severity="error"}', values: 1x10 }
      - { series: 'trimtab_raft_term{job="trimtab",instance="r1"}', values: 1+1x10 }
      - { series: 'trimtab_disk_free_bytes{job="trimtab",instance="r1"}', values: 1000000000x10 }
      - { series: 'trimtab_disk_free_bytes{job="trimtab",instance="r2"}', values: 1000000x10 }
      - { series: 'trimtab_connections{job="trimtab",instance="r1"}', values: 950x10 }
      - { series: 'trimtab_connections_max{job="trimtab",instance="r1"}', values: 1000x10 }
      - { series: 'trimtab_certificate_expiration_timestamp_seconds{job="trimtab",instance="r1",certificate="replica"}', values: 500000x10 }
      - { series: 'trimtab_certificate_expiration_timestamp_seconds{job="trimtab",instance="r1",certificate="ca"}', values: 700000x10 }
      - { series: 'trimtab_expiring_client_certificates{job="trimtab",instance="r1"}', values: 2x10 }
      - { series: 'trimtab_delayed_removals{job="trimtab",instance="r1"}', values: 40x10 }
      - { series: 'trimtab_xds_nacking_callers{job="trimtab",instance="r1"}', values: 3x10 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="TrimtabReplicaLagging",instance="r2"}', value: 1 }
          - { labels: '{alertname="TrimtabReplicaNotReady",instance="r2"}', value: 1 }
          - { labels: '{alertname="TrimtabReplicaNotReady",instance="r3"}', value: 1 }
          - { labels: '{alertname="TrimtabRegistryAlarm",instance="r1"}', value: 1 }
          - { labels: '{alertname="TrimtabFrequentElections"}', value: 1 }
          - { labels: '{alertname="TrimtabDiskAlmostFull",instance="r2"}', value: 1 }
          - { labels: '{alertname="TrimtabTooManyConnections",instance="r1"}', value: 1 }
          - { labels: '{alertname="TrimtabCertificateExpiring",instance="r1"}', value: 1 }
          - { labels: '{alertname="TrimtabClientCertificatesExpiring"}', value: 1 }
          - { labels: '{alertname="TrimtabMassExpiry"}', value: 1 }
          - { labels: '{alertname="TrimtabXdsConfigRejected"}', value: 1 }

  - name: a gateway has no available Pods
    interval: 1m
    input_series:
      - { series: 'kube_deployment_status_replicas_available{deployment="trimtab-gateway-cart"}', values: 0x10 }
      - { series: 'kube_deployment_status_replicas_available{deployment="trimtab-gateway-pay"}', values: 1x10 }
      - { series: 'kube_deployment_status_replicas_available{deployment="cart"}', values: 0x10 }
    promql_expr_test:
      - expr: count by (deployment) (ALERTS{alertname="TrimtabGatewayDown",alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{deployment="trimtab-gateway-cart"}', value: 1 }]
