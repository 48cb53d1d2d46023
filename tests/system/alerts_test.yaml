# For `promtool test rules`: three hours of a healthy cluster, and of one with each fault.
rule_files: [../../conf/deploy/alerts.yaml]
tests:
  - name: agents that stop, drain or briefly refuse work raise no alert
    interval: 1m
    input_series:
      - {series: 'pistage_leading{instance="m1"}', values: 1x180}
      - {series: 'pistage_leading{instance="m2"}', values: 0x180}
      - {series: 'pistage_backup_age_seconds{instance="m1"}', values: 79000+60x180}
      - {series: 'pistage_agents_up{status="stopping"}', values: 1x180}
      - {series: 'pistage_agents_up{status="draining"}', values: 1x180}
      - {series: 'pistage_agents_up{status="refusing"}', values: 1x5 0x175}
      - {series: pistage_disk_free_bytes, values: 9e9x180}
      - {series: pistage_agent_data_free_bytes, values: 9e9x180}
      - {series: pistage_trace_export_failing, values: 0x180}
      - {series: pistage_provider_token_expiry_seconds, values: 700000-60x180}
      - {series: 'pistage_tasks{state="queued"}', values: 50x180}
      - {series: 'pistage_tasks{state="running"}', values: 0x180}
      - {series: 'pistage_demand_wait_seconds{agent="pool=busy"}', values: 600x180}
      - {series: 'pistage_task_wait_seconds_count{agent="pool=busy"}', values: 0+20x180}
      - {series: 'pistage_outgoing_failing{worker="statuses"}', values: 1x10 stale}
      - {series: 'pistage_applied_index{instance="m1"}', values: 0+3000x180}
      - {series: 'pistage_applied_index{instance="m2"}', values: 2500+3000x180}
      - {series: 'pistage_follower_lag_entries{master="m2"}', values: 5x180}
      - {series: 'pistage_follower_silent_seconds{master="m2"}', values: 0x20 30 90 150 0x150}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[3h])', eval_time: 3h, exp_samples: []}

  - name: each fault raises one alert, which a new leader does not interrupt
    interval: 1m
    input_series:
      - {series: 'pistage_agents_up{status="refusing",instance="m1"}', values: 1x177 stale}
      - {series: 'pistage_agents_up{status="refusing",instance="m2"}', values: _x178 1x2}
      - {series: 'pistage_repositories_failing{repository="r",instance="m1"}', values: 1x177 stale}
      - {series: 'pistage_repositories_failing{repository="r",instance="m2"}', values: _x178 1x2}
      - {series: 'pistage_backup_age_seconds{instance="m1"}', values: 99000x177 stale}
      - {series: 'pistage_backup_age_seconds{instance="m2"}', values: _x178 99000x2}
      - {series: pistage_disk_free_bytes, values: 1e9x180}
      - {series: pistage_agent_data_free_bytes, values: 1e8x180}
      - {series: pistage_trace_export_failing, values: 1x180}
      - {series: pistage_provider_token_expiry_seconds, values: 610000-60x180}
      - {series: 'pistage_outgoing_failing{worker="traces"}', values: 1x180}
      - {series: 'pistage_outgoing_failing{worker="notifications",instance="m1"}', values: 1x177 stale}
      - {series: 'pistage_outgoing_failing{worker="notifications",instance="m2"}', values: _x178 1x2}
      - {series: 'pistage_follower_lag_entries{master="m3",instance="m1"}', values: 5000x177 stale}
      - {series: 'pistage_follower_lag_entries{master="m3",instance="m2"}', values: _x178 5000x2}
      - {series: 'pistage_demand_wait_seconds{agent="pool=busy"}', values: 0+60x180}
      - {series: 'pistage_task_wait_seconds_count{agent="pool=busy"}', values: 0+20x180}
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="PistageAgentsTakeNoWork"}', value: 1}
          - {labels: '{alertname="PistageRepositoryFails"}', value: 1}
          - {labels: '{alertname="PistageProviderTokenExpires"}', value: 1}
          - {labels: '{alertname="PistageBackupOld"}', value: 1}
          - {labels: '{alertname="PistageDiskFills"}', value: 1}
          - {labels: '{alertname="PistageAgentDiskFills"}', value: 1}
          - {labels: '{alertname="PistageTracesFail"}', value: 1}
          - {labels: '{alertname="PistageTasksWaitLong"}', value: 1}
          - {labels: '{alertname="PistageOutgoingFails"}', value: 1}
          - {labels: '{alertname="PistageMasterBehind"}', value: 1}

  - name: alerts outlast a scrape that finds no leader, and end after their faults
    interval: 1m
    input_series:
      - {series: 'pistage_outgoing_failing{worker="archive",instance="m1"}', values: 1x60 stale}
      - {series: 'pistage_outgoing_failing{worker="archive",instance="m2"}', values: _x62 1x10 stale}
      - {series: 'pistage_repositories_failing{instance="m1"}', values: 1x60 stale}
      - {series: 'pistage_repositories_failing{instance="m2"}', values: _x62 1x10 stale}
      - {series: 'pistage_trace_export_failing{instance="m1"}', values: 1x60 stale}
      - {series: 'pistage_trace_export_failing{instance="m2"}', values: 0x61 1x10 0x10}
      - {series: 'pistage_backup_age_seconds{instance="m1"}', values: 99000x60 stale}
      - {series: 'pistage_backup_age_seconds{instance="m2"}', values: _x62 99000x10 0x10}
      - {series: 'pistage_demand_wait_seconds{instance="m1"}', values: 0+60x60 stale}
      - {series: 'pistage_demand_wait_seconds{instance="m2"}', values: _x62 3720+60x10 stale}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 61m, exp_samples: [{value: 6}]}
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 63m, exp_samples: [{value: 6}]}
      - {expr: ALERTS, eval_time: 75m, exp_samples: []}

  - name: one-task agents that boot for minutes and finish between two scrapes raise no alert, until none comes
    interval: 1m
    input_series:
      - {series: pistage_demand_wait_seconds, values: _x60 300x120}
      - {series: 'pistage_task_wait_seconds_count{agent="pool=other"}', values: 0+20x180}
      - {series: 'pistage_agents{state="lost"}', values: 0x70 1 0x108}
      - {series: 'pistage_agents_up{status="accepting"}', values: 0x180}
      - {series: 'pistage_agents_up{status="starting"}', values: 0x59 1x39 0x80}
      - {series: pistage_task_wait_seconds_count, values: _x65 1x4 2x9 3x9 4x9 5x80}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[3h])', eval_time: 110m, exp_samples: []}
      - {expr: *firing, eval_time: 2h, exp_samples: [{labels: '{alertname="PistageTasksStuck"}', value: 1}]}

  - name: a master that is cut off, or that applies no entries, raises an alert
    interval: 1m
    input_series:
      - {series: 'pistage_follower_lag_entries{master="m2"}', values: 3x20}
      - {series: 'pistage_follower_silent_seconds{master="m2"}', values: 0+60x20}
      - {series: 'pistage_unapplied_entries{instance="m3"}', values: 5000x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="PistageMasterBehind"}', value: 2}]}

  - name: a cluster without any backup raises an alert
    interval: 1m
    input_series:
      - {series: pistage_leading, values: 1x180}
    promql_expr_test:
      - {expr: *firing, eval_time: 3h, exp_samples: [{labels: '{alertname="PistageNoBackup"}', value: 1}]}
