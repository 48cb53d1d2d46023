"""Encodes cluster changes as server-sent events, reading the state for many changes at once."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final, Literal

from pistage.master.api import anonymous_fields
from pistage.master.api.feed.recent_changes import RecentChange, RecentChanges
from pistage.master.api.views import runs as views
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import cluster_queries

#: The change kind for a schedule that is known only by its id.
SCHEDULE_ID: Final = "schedule id"
#: The event for an object that has been removed since it changed. Nothing is sent for it.
_NO_EVENT: Final = b""
#: Kinds of object that the Raft log identifies by id, and the table of the state from which their names are read.
_NAMED: Final[dict[str, Literal["agent", "schedule"]]] = {"agent": "agent", SCHEDULE_ID: "schedule"}


async def encode_changes(snapshot: Snapshot, changes: Sequence[RecentChange], ring: RecentChanges) -> None:
    """Encode each change of the change feed as a server-sent event, and store the event in the buffer `ring`.

    An event describes the changed object as it is now in `snapshot`. If the object has been removed since the change,
    the event is `_NO_EVENT`.
    """
    by_kind: dict[str, list[RecentChange]] = {}
    for change in changes:
        if change.is_gone:
            event = event_text("removed", {"kind": change.thing.kind, "id": change.thing.id})
            ring.set_event(change, event, change.project)
        else:
            by_kind.setdefault(change.thing.kind, []).append(change)
    for kind, of_kind in by_kind.items():
        if kind == "run":
            await _encode_runs(snapshot, of_kind, ring)
        elif kind in _NAMED:
            await _encode_named(snapshot, _NAMED[kind], of_kind, ring)
        else:
            for change in of_kind:
                ring.set_event(change, _changed(kind, change.thing.id), change.project)


def event_text(kind: str, data: Mapping[str, object]) -> bytes:
    """Encode a server-sent event without its id, which is added when the event is sent."""
    return f"event: {kind}\ndata: {json.dumps(data, ensure_ascii=False)}\n\n".encode("utf-8", "replace")


def for_visitor(event: bytes) -> bytes:
    """Remove from a server-sent event about a run the fields that visitors of a public project may not see.

    Other events, such as deletions, which have only a kind and an id, are returned unchanged.
    """
    if not event.startswith(b"event: run\n"):
        return event
    _, _, run_json = event.partition(b"\ndata: ")
    return event_text("run", anonymous_fields.RUN(json.loads(run_json)))


async def _encode_runs(snapshot: Snapshot, changes: Sequence[RecentChange], ring: RecentChanges) -> None:
    """Encode changes to runs. Each event describes the whole run."""
    runs = await views.runs_of(snapshot, [change.thing.id for change in changes])
    for change in changes:
        run = runs.get(change.thing.id)  # None if removed since, which is a separate change
        # Visitors must not see a run of `pistage run --remote`, which runs a user's working tree.
        change.is_private = run is not None and "remote" in (run["git"] or {})
        event = _NO_EVENT if run is None else event_text("run", run)
        ring.set_event(change, event, run["project"] if run else "")


async def _encode_named(
    snapshot: Snapshot, table: Literal["agent", "schedule"], changes: Sequence[RecentChange], ring: RecentChanges
) -> None:
    """Encode changes to agents or schedules. Each event has only the object's name, which is read from `table`."""
    named = await cluster_queries.named(snapshot, table, [change.thing.id for change in changes])
    for change in changes:
        row = named.get(change.thing.id)
        event = _NO_EVENT if row is None else _changed(table, row["name"])
        ring.set_event(change, event, row["project"] if row else "")


def _changed(kind: str, name: str) -> bytes:
    return event_text("changed", {"kind": kind, "name": name})
