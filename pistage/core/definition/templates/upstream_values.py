"""The template value `.after`, which describes the run that an `after` trigger follows.

Its text is untrusted; see `untrusted_inputs`. A parameter named `after` hides the value.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

from pistage.core import limits
from pistage.core.definition.templates.git_values import GIT, expressions_in, has_git_context
from pistage.core.definition.templates.schedule_values import SCHEDULE, has_time
from pistage.core.definition.templates.scope import Scope, ScopedParameter
from pistage.core.definition.templates.template import Segment
from pistage.core.definition.templates.values import Fuel, TemplateError, Value, text_of
from pistage.core.plans.plan import Task
from pistage.core.values.nodes import shortened

AFTER: Final = "after"
#: The `input_text` of `.after`, and of the parameters that are derived from it.
UPSTREAM_TEXT: Final = ".after"
_ORIGIN: Final = "the upstream run"
_NAMES: Final = ("run", "pipeline", "number", "state", "with", "tasks")
_READS: Final = re.compile(rf"\b{AFTER}(\.\w|\[)")  # as in `after.state` or `after['with']`


def may_read_upstream(text: str) -> bool:
    return _READS.search(text) is not None


def upstream_parameter(values: Mapping[str, Value] | None) -> ScopedParameter:
    """Build `.after`. Without `values`, as in lint, it is marked as unknown."""
    return ScopedParameter(dict(values or {}), _ORIGIN, is_unknown=values is None, input_text=UPSTREAM_TEXT)


def has_upstream(scope: Scope) -> bool:
    """Return whether `.after` in `scope` is the built-in value."""
    return AFTER in scope.entries and scope.entries[AFTER].origin == _ORIGIN


def problems_of_upstream(segments: Sequence[Segment]) -> Iterator[tuple[str, str]]:
    """Yield a message and a hint for each field of `.after` that a template reads but that does not exist."""
    from pistage.core.definition.templates.expressions import paths_of  # noqa: PLC0415 - imports Jinja2, which plain text does not need

    for path in (path for one in expressions_in(segments) for path in paths_of({AFTER}, one.tree)):
        if len(path) > 1 and path[1] not in _NAMES:
            yield f"there is no '{shortened('.' + '.'.join(path))}'", f".{AFTER} has {', '.join(_NAMES)}"


def public_parameters(scope: Scope, tasks: Iterable[Task], secrets: Iterable[str]) -> dict[str, str]:
    """Return what downstream runs read as `.after.with`: no secrets, registry passwords or long values."""
    # These three names are omitted if they hold the built-in value, but not if an ordinary parameter has the name.
    built_in = {GIT: has_git_context(scope), SCHEDULE: has_time(scope), AFTER: has_upstream(scope)}
    passwords = {one for task in tasks for one in task.credentials()}.union(filter(None, secrets))
    found = {}
    for name in sorted(scope.values.keys() - scope.secret_names_in(scope.entries)):
        if not built_in.get(name):
            with suppress(TemplateError):  # too large
                text = text_of(scope.values[name], Fuel())
                if len(text) <= limits.UPSTREAM_PARAMETER_CHARS_MAX and not any(one in text for one in passwords):
                    found[name] = str(text)
    return found
