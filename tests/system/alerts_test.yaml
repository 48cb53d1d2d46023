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
      - {series: 'pistage_task_wait_seconds_bucket{le="600.0"}', values: 0+19x180}
      - {series: 'pistage_task_wait_seconds_bucket{le="1800.0"}', values: 0+20x180}
      - {series: 'pistage_task_wait_seconds_bucket{le="+Inf"}', values: 0+20x180}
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
      - {series: 'pistage_task_wait_seconds_bucket{le="600.0"}', values: 0+10x180}
      - {series: 'pistage_task_wait_seconds_bucket{le="1800.0"}', values: 0+20x180}
      - {series: 'pistage_task_wait_seconds_bucket{le="+Inf"}', values: 0+20x180}
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="PistageAgentsTakeNoWork"}', value: 1}
          - {labels: '{alertname="PistageRepositoryFails"}', value: 1}
          - {labels: '{alertname="PistageBackupOld"}', value: 1}
          - {labels: '{alertname="PistageDiskFills"}', value: 1}
          - {labels: '{alertname="PistageAgentDiskFills"}', value: 1}
          - {labels: '{alertname="PistageTracesFail"}', value: 1}
          - {labels: '{alertname="PistageTasksWaitLong"}', value: 1}

  - name: one-task agents that boot for minutes and finish between two scrapes raise no alert, until none comes
    interval: 1m
    input_series:
      - {series: 'pistage_tasks{state="queued"}', values: 0x59 9x120}
      - {series: 'pistage_tasks{state="running"}', values: 0x180}
      - {series: 'pistage_agents{state="lost"}', values: 0x70 1 0x108}
      - {series: 'pistage_agents_up{status="accepting"}', values: 0x180}
      - {series: 'pistage_agents_up{status="starting"}', values: 0x59 1x39 0x80}
      - {series: pistage_task_wait_seconds_count, values: _x65 1x4 2x9 3x9 4x9 5x80}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[3h])', eval_time: 110m, exp_samples: []}
      - {expr: *firing, eval_time: 2h, exp_samples: [{labels: '{alertname="PistageTasksStuck"}', value: 1}]}

  - name: a cluster without any backup raises an alert
    interval: 1m
    input_series:
      - {series: pistage_leading, values: 1x180}
    promql_expr_test:
      - {expr: *firing, eval_time: 3h, exp_samples: [{labels: '{alertname="PistageNoBackup"}', value: 1}]}
