"""OpenTelemetry traces of runs, which the leader exports when they end."""
