"""The runtime `kubernetes`: a pod for each attempt, whose steps the supervisor runs."""
