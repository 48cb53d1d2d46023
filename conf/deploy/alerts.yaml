# Prometheus alerting rules. Load them with rule_files: [/etc/prometheus/pistage-alerts.yaml].
# They expect the job `pistage` from docs/operations/monitoring.md.
# A range of two minutes keeps an alert firing while an election interrupts the series that only the leader exports.
groups:
  - name: pistage
    rules:
      - alert: PistageMasterDown
        expr: up{job="pistage"} == 0
        for: 2m
        annotations: {summary: "{{ $labels.instance }} is down: see pistage cluster status"}

      - alert: PistageNoLeader
        expr: sum(pistage_leading) != 1
        for: 2m
        annotations: {summary: "The cluster has {{ $value }} leaders instead of 1: see pistage cluster status"}

      - alert: PistageDiskFills
        expr: pistage_disk_free_bytes < 2e9
        for: 5m
        annotations: {summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B free: below disk_free_min it rejects new runs"}

      # The days until the disk is full: today's free space, divided by the daily loss over three days. The loss compares
      # daily peaks of free space, so daily cleanups and temporary copies do not count. The quantile ignores short dips.
      - alert: PistageDiskFullSoon
        expr: >-
          quantile_over_time(0.1, pistage_disk_free_bytes[1d])
          / ((max_over_time(pistage_disk_free_bytes[4d]) - max_over_time(pistage_disk_free_bytes[1d])) / 3) < 7
          and pistage_disk_free_bytes
        for: 2h
        annotations: {summary: "The disk of {{ $labels.instance }} will be full in {{ $value | printf \"%.1f\" }} days: see pistage cluster status and docs/operations/sizing.md"}

      - alert: PistageMasterBehind
        expr: >-
          max by (master) (pistage_follower_lag_entries) > 1000
          or max by (master) (pistage_follower_silent_seconds) > 1 * 60
          or pistage_unapplied_entries > 1000
        for: 5m
        annotations: {summary: "{{ or $labels.master $labels.instance }} lags behind the leader: check its disk, network and server log"}

      - alert: PistageAgentsLost
        expr: max(pistage_agents{state="lost"}) > 0
        for: 5m
        annotations: {summary: "{{ $value }} agents are lost: see pistage agent ls"}

      # Tasks wait only for a machine, and none of the same project and selector starts.
      - alert: PistageTasksStuck
        expr: >-
          max by (project, agent) (pistage_demand_wait_seconds or max_over_time(pistage_demand_wait_seconds[2m]) > 10 * 60)
          unless sum by (project, agent) (rate(pistage_task_wait_seconds_count[5m])) > 0
        for: 15m
        annotations: {summary: "No agent takes the tasks of {{ $labels.project }} that select [{{ $labels.agent }}]: see pistage agent demand"}

      - alert: PistageClockOff
        expr: abs(pistage_clock_offset_seconds) > 1 or pistage_agents_clock_offset_max_seconds > 1
        for: 5m
        annotations: {summary: "A clock is off by {{ $value }} s: see pistage cluster status and pistage agent ls"}

      - alert: PistageDeliveriesWait
        expr: pistage_deliveries_waiting > 0
        for: 5m
        annotations: {summary: "{{ $labels.instance }} has {{ $value }} webhook deliveries waiting for a leader"}

      - alert: PistageOutputDamaged
        expr: pistage_output_damaged > 0
        for: 1h
        annotations: {summary: "Logs of {{ $value }} attempts are damaged on {{ $labels.instance }}: check its disk"}

      - alert: PistageAgentsTakeNoWork
        expr: max(pistage_agents_up{status="refusing"}) > 0
        for: 10m
        annotations: {summary: "{{ $value }} agents are not accepting tasks: see pistage agent ls"}

      # Needs the agents' health ports.
      - alert: PistageAgentDiskFills
        expr: pistage_agent_data_free_bytes < 5e8
        for: 15m
        annotations: {summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B free in its data_dir"}

      - alert: PistageTasksWaitLong
        expr: max by (project, agent) (max_over_time(pistage_demand_wait_seconds[2m])) > 30 * 60
        for: 5m
        annotations: {summary: "A task of {{ $labels.project }} that selects [{{ $labels.agent }}] has waited {{ $value | humanizeDuration }} for a machine: see pistage agent demand"}

      - alert: PistageRepositoryFails
        expr: max by (project, repository, reason) (max_over_time(pistage_repositories_failing[2m])) > 0
        for: 15m
        annotations: {summary: "{{ $labels.repository }} of {{ $labels.project }} is {{ $labels.reason }}: see pistage repo ls"}

      - alert: PistageProviderTokenExpires
        expr: min by (project, provider, token) (min_over_time(pistage_provider_token_expiry_seconds[2m])) < 604800
        for: 15m
        annotations: {summary: "A token of the Git provider {{ $labels.provider }} of {{ $labels.project }} has less than a week left: replace it with pistage forge add"}

      # Repositories and traces have rules of their own.
      - alert: PistageOutgoingFails
        expr: max by (worker, project, destination) (max_over_time(pistage_outgoing_failing{worker!~"repositories|traces"}[2m])) > 0
        for: 15m
        annotations: {summary: "The {{ $labels.worker }} worker fails for {{ $labels.destination }}{{ with $labels.project }} of {{ . }}{{ end }}: see pistage cluster status"}

      - alert: PistageBackupOld
        expr: min(min_over_time(pistage_backup_age_seconds[2m])) > 26 * 3600
        for: 5m
        annotations: {summary: "The last complete backup is over 26 hours old: check pistage cluster backup"}

      - alert: PistageNoBackup
        expr: max(pistage_leading) == 1 unless max(pistage_backup_age_seconds)
        for: 1h
        annotations: {summary: "No complete backup is recorded: run pistage cluster backup"}

      - alert: PistageTracesFail
        expr: max(max_over_time(pistage_trace_export_failing[2m])) == 1
        for: 15m
        annotations: {summary: "The collector at traces_url is not accepting traces: see the leader's server log"}
