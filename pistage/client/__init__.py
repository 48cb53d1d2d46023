"""The Python client for the Pistage HTTP API. It fails over between masters, retries, and resumes streams.

`client.Client` has one method per endpoint, partly inherited from `subjects`, and builds on `calls`. `transport`
implements retries and failover on top of the `network` interface, which has an asyncio implementation (`aio`) and a
blocking one (`sockets`, used with `blocking` and `workers`). `streams`, `logs` and `positions` resume event and log
streams. `artifacts` and `backup` download files, and `shells` connects to debug shells.

See docs/reference/api.md and docs/internals/decisions/0016-cli-startup.md.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pistage.api_types.cluster import Agent, Queue
    from pistage.api_types.common import Page
    from pistage.api_types.runs import Attempt, Run, Step, Task, Why
    from pistage.api_types.triggers import Schedule, Webhook
    from pistage.client.calls import all_items
    from pistage.client.client import Client
    from pistage.client.values import (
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

_VALUES = ("Chunk", "Event", "Gap", "Line", "Pattern", "Searched", "Selection", "Source", "Triggers", "Unread")
_MODULES = {
    "Client": "pistage.client.client",
    "all_items": "pistage.client.calls",
    **dict.fromkeys(_VALUES, "pistage.client.values"),
    **dict.fromkeys(("Agent", "Queue"), "pistage.api_types.cluster"),
    **dict.fromkeys(("Attempt", "Run", "Step", "Task", "Why"), "pistage.api_types.runs"),
    **dict.fromkeys(("Schedule", "Webhook"), "pistage.api_types.triggers"),
    "Page": "pistage.api_types.common",
}


def __getattr__(name: str) -> object:
    """Import an exported name on first use, because a CLI command needs only a few of them."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    found = getattr(import_module(_MODULES[name]), name)
    globals()[name] = found
    return found
