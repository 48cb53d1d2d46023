"""The template value `.schedule`, which holds a run's logical date: the date and time that the run is for.

The value is defined only in files that read one of its fields. A parameter named `schedule` hides the value.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from datetime import date
from typing import Final

from pistage.core.definition.templates.date_arithmetic import shifted
from pistage.core.definition.templates.git_values import expressions_in
from pistage.core.definition.templates.scope import Scope, ScopedParameter
from pistage.core.definition.templates.template import Segment
from pistage.core.plans.scheduled_time import SCHEDULE_NAMES, ScheduledTime
from pistage.core.values.nodes import Node, ScalarNode, shortened, walk_nodes
lazy from pistage.core.definition.templates.expressions import paths_of

SCHEDULE: Final = "schedule"
_FIELDS: Final = (*SCHEDULE_NAMES, "weekday", "is_latest")
_WEEKDAYS: Final = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
SCHEDULE_HINT: Final = f".{SCHEDULE} has {', '.join(_FIELDS)}"
_ORIGIN: Final = "the logical date"
#: A use of a field anywhere in a string, such as `schedule.date`.
_READS: Final = re.compile(rf"\b{SCHEDULE}\.({'|'.join(_FIELDS)})\b")
#: A template with only one field and an optional offset in days, such as `{{ .schedule.date - 1 }}`. Captures the
#: field, the sign and the number.
_ALONE: Final = re.compile(rf"\{{\{{ *\.?{SCHEDULE}\.({'|'.join(SCHEDULE_NAMES)}) *(?:([-+]) *([0-9]{{1,5}}) *)?\}}\}}")
#: Lint tries templates with this date.
SAMPLE_TIME: Final = ScheduledTime(at="2026-03-01T02:30:00+01:00", previous="2026-02-28T02:30:00+01:00")


def schedule_parameter(
    time: ScheduledTime | None, name: str = "", *, days: int = 0, is_date: bool = False, is_latest: bool = True
) -> ScopedParameter:
    """Build the value that templates read as `.schedule`: the date and time that the run is for.

    If `name` is given, build only that field. `days` shifts the field by that many days, and `is_date` removes its time
    of day. If `time` is None, as in lint, the value is marked as unknown.
    """
    if time is None:
        return ScopedParameter("", _ORIGIN, is_unknown=True)
    if not name:
        weekday = _WEEKDAYS[date.fromisoformat(time.date).weekday()]
        return ScopedParameter({**time.values, "weekday": weekday, "is_latest": is_latest}, _ORIGIN)
    text = time.date if is_date and name == "at" else time.values[name]
    if text and days:
        text = shifted(text, days)
    if is_date:
        text = text[: len("YYYY-MM-DD")]
    return ScopedParameter(text, _ORIGIN)


def has_time(scope: Scope) -> bool:
    """Return whether `.schedule` in `scope` is the built-in value that holds the run's scheduled date.

    The result is false if the name is undefined, or refers to an ordinary parameter called `schedule`.
    """
    return SCHEDULE in scope.entries and scope.entries[SCHEDULE].origin == _ORIGIN


def reads_schedule(node: Node) -> bool:
    """Return whether any template in `node` may read `.schedule`, the date and time that the run is for."""
    return any(isinstance(one, ScalarNode) and _READS.search(one.text) for one in walk_nodes(node))


def name_alone_in(node: Node | None) -> str:
    """Return the field name from a template that only reads one field of `.schedule`, otherwise "".

    For example, both `{{ .schedule.date }}` and `{{ .schedule.date - 1 }}` give "date".
    """
    found = _ALONE.fullmatch(node.text) if isinstance(node, ScalarNode) else None
    return "" if found is None else found[1]


def days_added_in(node: Node | None) -> int:
    """Return the day offset in a lone `.schedule` template: -1 for `{{ .schedule.date - 1 }}`."""
    found = _ALONE.fullmatch(node.text) if isinstance(node, ScalarNode) else None
    if found is None:
        return 0
    _field, sign, digits = found.groups()
    return int(sign + digits) if sign else 0


def problems_of_schedule(segments: Sequence[Segment]) -> Iterator[tuple[str, str]]:
    """Yield a message and a hint for each field of `.schedule` that a template reads but that does not exist."""
    for expression in expressions_in(segments):
        for path in paths_of({SCHEDULE}, expression.tree):
            if len(path) > 1 and path[1] not in _FIELDS:
                yield f"there is no '{shortened('.' + '.'.join(path))}'", SCHEDULE_HINT
