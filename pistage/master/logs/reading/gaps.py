"""Describes missing output: how much is missing, and why, in a sentence for people."""

from __future__ import annotations

from typing import Final

from pistage.master.logs.run_index import FrameRecord
from pistage.value import Frozen
from pistage.wire import GapReason

RETENTION: Final = "retention"  # a reason in addition to those of GapReason


class MissingOutput(Frozen, kw_only=False):
    """Output of `count` bytes is missing, None if unknown; `text` is a sentence without its full stop."""

    count: int | None
    reason: str
    text: str


def missing_of(record: FrameRecord) -> MissingOutput | None:
    """What is missing according to this record; None if it is no gap."""
    reason, count = record.gap, record.length or None
    if reason is None:
        return None
    if reason is GapReason.LIMIT and count is None:
        return MissingOutput(None, reason, "the step or its run has reached the log limit: the rest is omitted")
    if reason is GapReason.ENGINE:
        return MissingOutput(
            count,
            reason,
            "the agent or its engine was unavailable or out of disk space: lines from that time may be missing",
        )
    return (
        lost(count or 0) if reason is GapReason.LOST else MissingOutput(count, reason, f"{count:,} bytes were left out")
    )


def lost(count: int) -> MissingOutput:
    """Output that was acknowledged, and lost with the masters that had it."""
    return MissingOutput(count, GapReason.LOST, f"{count:,} bytes are lost: the masters that had them are gone")


def dropped(run: str, at: str, reason: str) -> MissingOutput:
    """Output of the run `name#42` that was dropped."""
    return MissingOutput(None, RETENTION, f"the logs of {run} were deleted at {at}: {reason}")
