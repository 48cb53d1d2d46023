"""Tests of summarizing rejected API requests for the audit log.

Memory and log rows stay bounded, and a flood of requests from one sender hides no other sender.
"""

from dataclasses import replace

from pistage.core.commands import AuditEntry, AuditOutcome
from pistage.master.audit.refusals import KINDS_OF_POOL_MAX, KINDS_OF_SENDER_MAX, OTHER, PAUSE_MAX_MS, RejectionCounter

REFUSED = AuditEntry(address="192.0.2.1", action="runs.read", outcome=AuditOutcome.REFUSED)
START_MS = 1_800_000_000_000


def flushed(refusals: RejectionCounter, now_ms: int, *, is_last: bool = False) -> list[AuditEntry]:
    rows = refusals.due(now_ms, is_last=is_last)
    refusals.written(rows, now_ms)
    return rows


def test_long_flood_is_logged_immediately_and_takes_few_rows() -> None:
    refusals, rows = RejectionCounter(), []
    for second in range(36_000):
        refusals.count(REFUSED, now_ms := START_MS + 1000 * second)
        rows += flushed(refusals, now_ms)
    rows += flushed(refusals, now_ms, is_last=True)
    assert rows[0] == replace(REFUSED, first_at=START_MS)
    assert sum(row.count for row in rows) == 36_000
    assert len(rows) < 75


def test_distinct_rejections_are_limited_per_sender_without_affecting_others() -> None:
    refusals = RejectionCounter()
    for number in range(1000):
        refusals.count(replace(REFUSED, target=str(number)), START_MS)
    refusals.count(neighbour := replace(REFUSED, address="192.0.2.2"), START_MS)
    *_, rest, last = rows = flushed(refusals, START_MS)
    assert len(rows) == KINDS_OF_SENDER_MAX + 2
    assert (rest.action, rest.address, rest.count) == (OTHER, REFUSED.address, 1000 - KINDS_OF_SENDER_MAX)
    assert last == replace(neighbour, first_at=START_MS)


def test_distributed_flood_hides_neither_users_nor_failed_logins() -> None:
    refusals = RejectionCounter()
    for number in range(10_000):
        refusals.count(replace(REFUSED, address=f"2001:db8::{number:x}"), START_MS)
    assert len(refusals) == KINDS_OF_POOL_MAX + 1
    refusals.count(replace(REFUSED, user="ada", credential="token 1"), START_MS)
    refusals.count(replace(REFUSED, user="bob", action="login"), START_MS)
    rows = flushed(refusals, START_MS)
    assert [(row.user, row.action) for row in rows[-2:]] == [("ada", "runs.read"), ("bob", "login")]
    assert sum(row.count for row in rows) == 10_002


def test_unwritten_counts_are_retained_and_idle_ones_are_discarded() -> None:
    refusals = RejectionCounter()
    refusals.count(REFUSED, START_MS)
    refusals.due(START_MS)
    rows = refusals.due(later_ms := START_MS + 2 * PAUSE_MAX_MS)
    refusals.count(REFUSED, later_ms)  # while they are written
    refusals.written(rows, later_ms)
    assert [row.count for row in (*rows, *flushed(refusals, later_ms + 1000))] == [1, 1]
    assert (flushed(refusals, later_ms + 2 * PAUSE_MAX_MS), len(refusals)) == ([], 0)
