"""The logical date of a run: the time that it is for, whenever it really runs."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Final

from pistage.core.field_versions import Since
from pistage.value import Frozen

#: The names below `.schedule` in templates.
SCHEDULE_NAMES: Final = ("at", "date", "previous")
SCHEDULE_PREFIX: Final = "PISTAGE_SCHEDULE_"


class ScheduledTime(Frozen):
    """The run covers the interval from `previous` to `at`. Both are RFC 3339 in `timezone`; `previous` may be "".

    The leader writes them, since masters and agents may have different rules for a time zone.
    """

    at: str
    previous: str = ""
    timezone: str = "UTC"
    schedule_id: str = ""  # the run decides the result of this schedule's time `nominal`, milliseconds UTC
    nominal: int | None = None
    is_backfill: bool = False
    cron: Annotated[str, Since(6)] = ""  # the expression that the interval was computed with
    day: Annotated[str, Since(6)] = ""  # the date, if it is not that of `at`

    @property
    def date(self) -> str:
        return self.day or self.at.partition("T")[0]

    @property
    def since(self) -> int:
        """`previous` in milliseconds UTC, or -1."""
        return round(datetime.fromisoformat(self.previous).timestamp() * 1000) if self.previous else -1

    @property
    def values(self) -> dict[str, str]:
        """What templates have as `.schedule`."""
        return {name: getattr(self, name) for name in SCHEDULE_NAMES}

    @property
    def variables(self) -> dict[str, str]:
        """The same for the environment of steps."""
        return {SCHEDULE_PREFIX + name.upper(): value for name, value in self.values.items()}
