"""The condition that a task waits for, as stored in a plan."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Frozen


class Wait(Frozen):
    """What a task waits for. There are three kinds:

    - With `runs`, it waits for runs of those pipelines.
    - With `every_s`, it waits for a probe: the task's steps run at that interval until they succeed.
    - With neither, it waits for a time.

    The deadline is `until` (ms UTC), or else `duration_s` after the wait began. At the deadline, a wait for a time
    succeeds, and the other kinds time out.
    """

    runs: tuple[str, ...] = ()
    siblings: tuple[str, ...] = ()  # those of `runs` that a file of the same commit schedules
    every_s: float = 0.0
    until: int | None = None
    duration_s: float = 0.0
    date: Annotated[str, Since(8)] = ""  # the date of `runs`, if the task names one
