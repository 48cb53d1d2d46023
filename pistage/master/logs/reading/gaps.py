"""Describes gaps in logs for users: how much is missing, and why."""

from __future__ import annotations

from typing import Final

from pistage.master.logs.run_index import FrameRecord
from pistage.value import Frozen
from pistage.wire import GapReason

RETENTION: Final = "retention"  # a gap reason in addition to those in `GapReason`


class MissingOutput(Frozen, kw_only=False):
    """A gap in a log. `count` is the missing bytes, or None if unknown; `text` is a message without a final period."""

    count: int | None
    reason: str
    text: str


def missing_of(record: FrameRecord) -> MissingOutput | None:
    """Return the notice to show users if this log index record marks missing output, otherwise None."""
    reason = record.gap
    count = record.length or None  # a gap of length 0 has an unknown size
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
    if reason is GapReason.LOST:
        return lost(count or 0)
    return MissingOutput(count, reason, f"{count:,} bytes were left out")


def lost(count: int) -> MissingOutput:
    """Return the notice that readers see in place of `count` log bytes that were lost with all the masters that stored
    them.
    """
    return MissingOutput(count, GapReason.LOST, f"{count:,} bytes are lost: the masters that had them are gone")


def dropped(run: str, at: str, reason: str) -> MissingOutput:
    """Describe logs that were deleted by retention. `run` is a display name such as `name#42`."""
    return MissingOutput(None, RETENTION, f"the logs of {run} were deleted at {at}: {reason}")
