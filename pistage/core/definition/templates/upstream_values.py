"""The template value `.after`, which describes the run that an `after` trigger follows.

An `after` trigger starts a "downstream" run when a run of another pipeline, the "upstream" run, has finished. The
upstream run chooses the text in `.after`, so that text is untrusted; see `untrusted_inputs`. An ordinary parameter
named `after` takes the place of the built-in value.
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
lazy from pistage.core.definition.templates.expressions import paths_of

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
    return ScopedParameter(
        dict(values or {}), _ORIGIN, is_unknown=values is None, input_text=UPSTREAM_TEXT, is_fresh=True
    )


def has_upstream(scope: Scope) -> bool:
    """Return whether `.after` in `scope` is the built-in value."""
    return AFTER in scope.entries and scope.entries[AFTER].origin == _ORIGIN


def problems_of_upstream(segments: Sequence[Segment]) -> Iterator[tuple[str, str]]:
    """Yield a message and a hint for each field of `.after` that a template reads but that does not exist."""
    for expression in expressions_in(segments):
        for path in paths_of({AFTER}, expression.tree):  # such as ("after", "state")
            if len(path) > 1 and path[1] not in _NAMES:
                as_written = "." + ".".join(path)
                yield f"there is no '{shortened(as_written)}'", f".{AFTER} has {', '.join(_NAMES)}"


def public_parameters(scope: Scope, tasks: Iterable[Task], secrets: Iterable[str]) -> dict[str, str]:
    """Return this run's parameters as text, for downstream runs to read as `.after.with`.

    A parameter is left out if it is secret, is too long, or contains one of `secrets` or a registry password.
    """
    # These three names are omitted if they hold the built-in value, but not if an ordinary parameter has the name.
    built_in = {GIT: has_git_context(scope), SCHEDULE: has_time(scope), AFTER: has_upstream(scope)}
    passwords = {password for task in tasks for password in task.credentials()}
    passwords.update(filter(None, secrets))
    found = {}
    for name in sorted(scope.values.keys() - scope.secret_names_in(scope.entries)):
        if built_in.get(name):
            continue
        with suppress(TemplateError):  # the value is too large to be rendered
            text = text_of(scope.values[name], Fuel())
            is_short = len(text) <= limits.UPSTREAM_PARAMETER_CHARS_MAX
            if is_short and not any(password in text for password in passwords):
                found[name] = str(text)  # a plain string, even if `text` is of a subclass
    return found
