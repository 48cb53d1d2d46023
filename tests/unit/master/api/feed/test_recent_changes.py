"""Tests of the buffer of recent changes from which clients of the cluster's live event feed catch up.

A listener is such a client, and its position is the index of the last Raft log entry that it has seen.
"""

import pytest

from pistage.master.api.feed import recent_changes
from pistage.master.api.feed.recent_changes import ChangedObject, RecentChanges

A, B, C = (ChangedObject("run", name) for name in "abc")


def things_since(ring: RecentChanges, entry: int) -> list[ChangedObject] | None:
    position = ring.position_of(entry)
    changes = None if position is None else ring.since(position)
    return None if changes is None else [change.thing for change in changes]


def test_object_that_changed_twice_is_listed_once_at_its_last_change() -> None:
    ring = RecentChanges(10)
    for entry, thing in ((11, A), (12, B), (14, A)):
        ring.add(entry, thing)
    assert [things_since(ring, entry) for entry in (10, 11, 12, 13, 14)] == [[B, A], [B, A], [A], [A], []]


def test_changes_of_one_entry_are_returned_together(monkeypatch: pytest.MonkeyPatch) -> None:
    ring = RecentChanges(10)
    for thing in (A, B, C):
        ring.add(11, thing)
    assert (things_since(ring, 10), things_since(ring, 11)) == ([A, B, C], [])


def test_listener_that_missed_an_evicted_change_cannot_catch_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_changes, "_CHANGES_MAX", 2)
    ring = RecentChanges(10)
    start = ring.newest
    for entry, thing in enumerate((A, B, C), 11):
        ring.add(entry, thing)
    assert (things_since(ring, 10), things_since(ring, 11), ring.since(start)) == (None, [B, C], None)


def test_changes_are_evicted_at_the_memory_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_changes, "_BYTES_MAX", 100)
    ring = RecentChanges(10)
    for entry, thing in enumerate((A, B, C), 11):
        ring.add(entry, thing)
    position = ring.position_of(10)
    assert position is not None
    for change in ring.since(position) or []:
        ring.set_event(change, b"." * 40, "default")
    assert things_since(ring, 11) == [B, C]


def test_snapshot_invalidates_all_earlier_positions() -> None:
    ring = RecentChanges(10)
    ring.add(11, A)
    before = ring.newest
    ring.restart(50)
    assert (ring.since(before), ring.position_of(49), things_since(ring, 50)) == (None, None, [])


def test_a_listener_may_be_ahead_of_this_master() -> None:
    ring = RecentChanges(10)
    ring.add(11, A)
    assert things_since(ring, 20) == []
