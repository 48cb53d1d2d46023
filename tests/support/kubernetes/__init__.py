"""Helpers for tests on the Kubernetes cluster that `scripts/services/kubernetes` starts."""
