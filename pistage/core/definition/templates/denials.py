"""Finds strings such as "no" or "off" that a condition tests for truth. They are true, although they mean false."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import Final

from pistage.core.definition.templates.git_values import GIT, expressions_in, paths_printed_in
from pistage.core.definition.templates.template import Segment, printed_in
from pistage.core.definition.templates.value_flow import paths_only_tested
from pistage.core.definition.templates.values import Expression, Value
from pistage.core.values.nodes import shortened
lazy from pistage.core.definition.templates.expressions import paths_of

DENIAL_HINT: Final = "give the value true or false, or compare it in the condition, as in .ship == 'yes'"
_DENIALS: Final = frozenset({"no", "off", "n", "0", "null", "none"})


def problem_of_denial(condition: Sequence[Segment], values: Mapping[str, Value], result: Value) -> str | None:
    """Describe a string that means false, if the condition tests one or has one as its `result`."""
    tested = [_value_at(path, values) for path in _tested_paths(condition)]
    if any(path[0] != GIT for path in paths_printed_in(condition)):  # a tag or a branch may have any name
        tested.append(result)
    return _problem_of(tested)


def problem_of_denial_in_text(
    template: Sequence[Segment], values: Mapping[str, Value], *, but: Container[str] = ()
) -> str | None:
    """Describe a string that means false, if a template tests one to select its text. Ignore the parameters `but`."""
    return _problem_of(_value_at(path, values) for path in switches_of(template) if path[0] not in but)


def switches_of(template: Sequence[Segment]) -> list[tuple[str, ...]]:
    """Return the values that a template tests for truth, and uses in no other way.

    `{% if .color %}--color={{ .color }}{% endif %}` only asks whether there is a value, which may well be "no".
    """
    printed = {id(expression) for expression in printed_in(template)}
    tested = [
        path
        for expression in expressions_in(template)
        for path in _paths_tested_by(expression, is_tested=id(expression) not in printed)
    ]
    if not tested:
        return []
    names = {path[0] for path in tested}
    uses = Counter(path for expression in expressions_in(template) for path in paths_of(names, expression.tree))
    return [path for path, count in Counter(tested).items() if uses[path] == count]


def may_test_text(condition: Sequence[Segment]) -> bool:
    """Return whether a condition may take a string for true, as opposed to only comparing its values."""
    return any(path[0] != GIT for path in (*_tested_paths(condition), *paths_printed_in(condition)))


def _problem_of(tested: Iterable[Value]) -> str | None:
    for value in tested:
        if isinstance(value, str) and value.strip().lower() in _DENIALS:
            return f"the string '{shortened(value)}' is not false"
    return None


def _tested_paths(condition: Sequence[Segment]) -> Iterator[tuple[str, ...]]:
    for expression in expressions_in(condition):
        yield from _paths_tested_by(expression, is_tested=True)


def _paths_tested_by(expression: Expression, *, is_tested: bool) -> Iterator[tuple[str, ...]]:
    for name in sorted((expression.names | expression.guarded) - {GIT}):
        yield from paths_only_tested(name, expression.tree, is_tested=is_tested)


def _value_at(path: Sequence[str], values: Mapping[str, Value]) -> Value:
    value: Value = values
    for name in path:
        value = value.get(name) if isinstance(value, Mapping) else None
    return value
