"""The Python client for the Pistage HTTP API. It fails over between masters, retries, and resumes streams.

`client.Client` has one method per endpoint, partly inherited from `subjects`, and builds on `calls`. `transport`
implements retries and failover on top of the `network` interface, which has an asyncio implementation (`aio`) and a
blocking one (`sockets`, used with `blocking` and `workers`). `streams`, `logs` and `positions` resume event and log
streams. `artifacts` and `backup` download files, and `shells` connects to debug shells.

See docs/reference/api.md and docs/internals/decisions/0016-cli-startup.md.
"""

# These imports are lazy because a CLI command needs only a few of them.
lazy from pistage.api_types.cluster import Agent, Queue
lazy from pistage.api_types.common import Page
lazy from pistage.api_types.runs import Attempt, Run, Step, Task, Why
lazy from pistage.api_types.triggers import Schedule, Webhook
lazy from pistage.client.calls import all_items
lazy from pistage.client.client import Client
lazy from pistage.client.values import (
    Chunk,
    Event,
    Gap,
    Line,
    Pattern,
    Searched,
    Selection,
    Source,
    Triggers,
    Unread,
)

__all__ = [
    "Agent",
    "Attempt",
    "Chunk",
    "Client",
    "Event",
    "Gap",
    "Line",
    "Page",
    "Pattern",
    "Queue",
    "Run",
    "Schedule",
    "Searched",
    "Selection",
    "Source",
    "Step",
    "Task",
    "Triggers",
    "Unread",
    "Webhook",
    "Why",
    "all_items",
]
