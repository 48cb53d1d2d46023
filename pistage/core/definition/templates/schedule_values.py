"""`.schedule` in templates: the logical date of a run.

Only documents that read one of its names have it, and a parameter called `schedule` hides it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from pistage.core.definition.templates.git_values import expressions_in
from pistage.core.definition.templates.scope import Scope, ScopedParameter
from pistage.core.definition.templates.template import Segment
from pistage.core.plans.scheduled_time import SCHEDULE_NAMES, ScheduledTime
from pistage.core.values.nodes import Node, ScalarNode, below, shortened

SCHEDULE: Final = "schedule"
SCHEDULE_HINT: Final = f".{SCHEDULE} has {', '.join(SCHEDULE_NAMES)}"
_ORIGIN: Final = "the logical date"
_READS: Final = re.compile(rf"\b{SCHEDULE}\.({'|'.join(SCHEDULE_NAMES)})\b")
_ALONE: Final = re.compile(rf"\{{\{{ *\.?{_READS.pattern} *\}}\}}")


def schedule_parameter(time: ScheduledTime | None, name: str = "") -> ScopedParameter:
    """`.schedule`, or one `name` of it. Without a time, as in lint, its value is not known."""
    if time is None:
        return ScopedParameter("", _ORIGIN, is_unknown=True)
    return ScopedParameter(time.values[name] if name else time.values, _ORIGIN)


def has_time(scope: Scope) -> bool:
    """Whether `.schedule` is the logical date, and no parameter."""
    return SCHEDULE in scope.entries and scope.entries[SCHEDULE].origin == _ORIGIN


def reads_schedule(node: Node) -> bool:
    """Whether a text at or below `node` may read the logical date."""
    return any(isinstance(one, ScalarNode) and _READS.search(one.text) for one in below(node))


def name_alone_in(node: Node | None) -> str:
    """The name in a text that is nothing but `{{ .schedule.NAME }}`; "" for any other node."""
    found = _ALONE.fullmatch(node.text) if isinstance(node, ScalarNode) else None
    return "" if found is None else found[1]


def problems_of_schedule(segments: Sequence[Segment]) -> Iterator[tuple[str, str]]:
    """A message and a hint for each name below `.schedule` that does not exist."""
    from pistage.core.definition.templates.expressions import paths_of  # noqa: PLC0415 - imports Jinja2, which plain texts do not need

    for path in (path for one in expressions_in(segments) for path in paths_of({SCHEDULE}, one.tree)):
        if path[1:] and path[1] not in SCHEDULE_NAMES:
            yield f"there is no '{shortened('.' + '.'.join(path))}'", SCHEDULE_HINT
