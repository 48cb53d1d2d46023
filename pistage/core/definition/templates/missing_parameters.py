"""Words the error for a template that reads parameters without a value: what is missing, and how to supply it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from pistage.core.definition.templates.git_values import GIT
from pistage.core.definition.templates.schedule_values import SCHEDULE, SCHEDULE_HINT
from pistage.core.definition.templates.scope import Scope
from pistage.core.definition.templates.upstream_values import AFTER
from pistage.core.values.nodes import shortened
from pistage.errors import closest_match


def message_for_missing(missing: Sequence[str], scope: Scope, reason: str) -> str:
    """Name the `missing` parameters and the known ones.

    `missing` is empty if only a part of a parameter is missing, such as a key. The message then starts with `reason`.
    """
    subject = _describe_missing(missing) if missing else reason
    known = f"; the known parameters are {_listed(sorted(scope.entries))}" if scope.entries else ""
    return f"{subject}{known}"


def hint_for_missing(missing: Sequence[str], scope: Scope) -> str:
    """Return the hint for the missing parameters, extended with guesses at what the author meant by the first one."""
    hint = _how_to_supply(missing, scope)
    if not missing:
        return hint
    if missing[0][:1].isupper():  # probably a Go template for another program, such as `{{.Id}}`
        hint = f"{hint}; for literal braces write {{% raw %}}…{{% endraw %}}"
    near = closest_match(missing[0], scope.entries)
    return hint if near is None else f"did you mean '{near}'? otherwise {hint}"


def _how_to_supply(missing: Sequence[str], scope: Scope) -> str:
    """Return a hint on how to provide the missing parameters."""
    if GIT in missing:
        return "'.git' is the Git context only in files in .pistage/; elsewhere it is a parameter that needs a value"
    if AFTER in missing:
        return "'.after' is set only in runs that 'after' starts; add | default(…), or pass a parameter of that name"
    if SCHEDULE in missing:
        return f"{SCHEDULE_HINT}; a parameter of that name needs a value"
    undeclared = [name for name in missing if not scope.may_take(name)]
    if undeclared:
        return f"declare '{shortened(undeclared[0], 40)}' in 'inputs', or derive it from inputs in 'with'"
    name = shortened(missing[0], 40) if missing else ""  # empty if only a part of a supplied value is missing
    if scope.is_root:
        how = "pass it to the run"
        if name:
            how += f": --with {name}=…"
    else:
        how = "pass it in the 'with' beside 'dep' or 'call'"
    if scope.declared is not None:
        return f"{how}, or give the input a 'default', or make it 'required'"
    return f"{how}, or set it in 'with'" if scope.is_root else how


def _describe_missing(missing: Sequence[str]) -> str:
    if len(missing) == 1:
        return f"the parameter '{missing[0]}' has no value"
    return f"the parameters {_listed(missing)} have no values"


def _listed(names: Iterable[str]) -> str:
    names = list(names)
    more = f" and {len(names) - 20} more" if len(names) > 20 else ""
    return ", ".join(f"'{shortened(name, 40)}'" for name in names[:20]) + more
