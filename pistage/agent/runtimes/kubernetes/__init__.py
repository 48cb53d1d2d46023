"""The `kubernetes` runtime, which runs each attempt in its own pod.

Inside the pod, Pistage's step supervisor, a small helper program, runs the steps.

The module `runtime` connects to the API server through the `api` package, and creates an `executor` for each attempt.
`specs`, `template` and `admission` build the pod, and `placement` waits until it runs. `pod` then opens an
`exec_connection` to each container, and renews the `pod_lease`, without which the commands are stopped. `owner_job`
ensures cleanup if the agent disappears. `startup_diagnosis` tells `placement` why a pod is not running, and
`pod_failures` explains why one has stopped. See docs/internals/decisions/0026-kubernetes.md.
"""
