"""The logical date of a run: the scheduled time that it represents, regardless of when it actually runs."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Final

from pistage.core.field_versions import Since
from pistage.value import Frozen

#: The fields of `.schedule` that steps also get as variables.
SCHEDULE_NAMES: Final = ("at", "date", "previous")
SCHEDULE_PREFIX: Final = "PISTAGE_SCHEDULE_"
_NO_START: Final = -1  # the start of an interval without a `previous` time


class ScheduledTime(Frozen):
    """The scheduled time that a run represents (its logical date), regardless of when the run executes.

    The run covers the interval from `previous` to `at`. Both are RFC 3339 timestamps in `timezone`, and `previous` may
    be "". Only the leader formats the timestamps, because masters and agents may have different time zone data.

    `schedule_id` and `nominal` (milliseconds UTC) identify one occurrence of a schedule. If they are set, the run's
    result becomes the result of that occurrence.
    """

    at: str
    previous: str = ""
    timezone: str = "UTC"
    schedule_id: str = ""
    nominal: int | None = None
    is_backfill: bool = False
    cron: Annotated[str, Since(6)] = ""  # the expression that the interval was computed with
    day: Annotated[str, Since(6)] = ""  # the logical date, if it differs from the date of `at`

    @property
    def date(self) -> str:
        return self.day or self.at.partition("T")[0]

    @property
    def since(self) -> int:
        """Return the start of the interval that the run covers, in milliseconds UTC, or `_NO_START` (-1)."""
        if not self.previous:
            return _NO_START
        return round(datetime.fromisoformat(self.previous).timestamp() * 1000)

    @property
    def values(self) -> dict[str, str]:
        """Return the run's logical date as the mapping that templates read through `.schedule`."""
        return {name: getattr(self, name) for name in SCHEDULE_NAMES}

    @property
    def variables(self) -> dict[str, str]:
        """Return the PISTAGE_SCHEDULE_* environment variables for steps."""
        return {SCHEDULE_PREFIX + name.upper(): value for name, value in self.values.items()}
