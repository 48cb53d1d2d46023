"""The condition that a task waits for, as stored in a plan."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Frozen


class Wait(Frozen):
    """A wait for `runs`, for a probe that runs every `every_s`, or with neither, for a time.

    The wait ends at `until` (ms UTC), or else `duration_s` after it began. Only a wait for a time succeeds then.
    """

    runs: tuple[str, ...] = ()
    siblings: tuple[str, ...] = ()  # those of `runs` that a file of the same commit schedules
    every_s: float = 0.0
    until: int | None = None
    duration_s: float = 0.0
    date: Annotated[str, Since(8)] = ""  # the date of `runs`, if the task names one
