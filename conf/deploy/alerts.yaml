# Prometheus alerting rules. Load them with rule_files: [/etc/prometheus/pistage-alerts.yaml].
# They expect the job `pistage` from docs/operations/monitoring.md.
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

      - alert: PistageMasterBehind
        expr: scalar(max(pistage_applied_index)) - pistage_applied_index > 1000
        for: 5m
        annotations: {summary: "{{ $labels.instance }} lags behind the other masters: check its disk and server log"}

      - alert: PistageAgentsLost
        expr: max(pistage_agents{state="lost"}) > 0
        for: 5m
        annotations: {summary: "{{ $value }} agents are lost: see pistage agent ls"}

      - alert: PistageTasksStuck
        expr: max(pistage_tasks{state="queued"}) > 0 and max(pistage_tasks{state="running"}) == 0
        for: 15m
        annotations: {summary: "{{ $value }} tasks are queued and none is running: see pistage why RUN"}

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
