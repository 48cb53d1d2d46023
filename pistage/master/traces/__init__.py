"""OpenTelemetry tracing: the leader exports a trace for each finished run.

`exporter` follows the state, builds each run's `spans` and sends them with the client in `otlp`. `status` holds the
counters for metrics.

See docs/operations/tracing.md.
"""
