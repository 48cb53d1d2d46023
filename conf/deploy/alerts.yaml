# Rules for Prometheus: rule_files: [/etc/prometheus/pistage-alerts.yaml]. They expect the job `pistage` of docs/operations/monitoring.md.
groups:
  - name: pistage
    rules:
      - alert: PistageMasterDown
        expr: up{job="pistage"} == 0
        for: 2m
        annotations: {summary: "{{ $labels.instance }} does not answer: see pistage cluster status"}

      - alert: PistageNoLeader
        expr: sum(pistage_leading) != 1
        for: 2m
        annotations: {summary: "{{ $value }} masters lead: changes wait until one does, see pistage cluster status"}

      - alert: PistageDiskFills
        expr: pistage_disk_free_bytes < 2e9
        for: 5m
        annotations: {summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B left: below disk_free_min it refuses work"}

      - alert: PistageMasterBehind
        expr: scalar(max(pistage_applied_index)) - pistage_applied_index > 1000
        for: 5m
        annotations: {summary: "{{ $labels.instance }} is behind the others: see its disk and its log"}

      - alert: PistageAgentsLost
        expr: max(pistage_agents{state="lost"}) > 0
        for: 5m
        annotations: {summary: "{{ $value }} agents are lost: see pistage agent ls"}

      - alert: PistageTasksStuck
        expr: max(pistage_tasks{state="queued"}) > 0 and max(pistage_tasks{state="running"}) == 0
        for: 15m
        annotations: {summary: "{{ $value }} tasks wait and none runs: see pistage why RUN"}

      - alert: PistageClockOff
        expr: abs(pistage_clock_offset_seconds) > 1 or pistage_agents_clock_offset_max_seconds > 1
        for: 5m
        annotations: {summary: "a clock is {{ $value }} s off: see pistage cluster status and pistage agent ls"}

      - alert: PistageDeliveriesWait
        expr: pistage_deliveries_waiting > 0
        for: 5m
        annotations: {summary: "{{ $labels.instance }} keeps {{ $value }} deliveries of webhooks that no leader has taken"}

      - alert: PistageOutputDamaged
        expr: pistage_output_damaged > 0
        for: 1h
        annotations: {summary: "output of {{ $value }} attempts is damaged on {{ $labels.instance }}: see its disk"}
