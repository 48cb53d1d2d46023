"""The `kubernetes` runtime, which runs each attempt in its own pod, with the supervisor running the steps.

`runtime` connects through the `api` package and creates an `executor` for each attempt. `specs`, `template` and
`admission` build the pod, and `placement` waits until it runs. `pod` then renews the `pod_lease` and opens an
`exec_connection` for each `command`. `owner_job` ensures cleanup if the agent disappears. See
docs/internals/decisions/0026-kubernetes.md.
"""
