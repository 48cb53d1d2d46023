"""Pistage runs pipelines of containers on many machines.

`core` holds the logic that performs no I/O: pipeline files, plans, the replicated state machine and the scheduler.
`master` replicates that state with Raft and serves the API, and `agent` runs the tasks. `client` is the Python client,
and `cli` is the `pistage` command. See docs/internals/architecture.md.
"""

from pistage import former

__version__ = "0.8.0"

former.install()
