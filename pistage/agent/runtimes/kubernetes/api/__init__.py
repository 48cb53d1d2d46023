"""A small Kubernetes API client for the kubernetes runtime.

`kubeconfig` and `credentials` find the server and authenticate to it, and `client` sends requests. `watch` tracks the
agent's pods as `pod_states`. See docs/internals/decisions/0026-kubernetes.md.
"""
