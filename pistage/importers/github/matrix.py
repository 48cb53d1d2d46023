"""Expands a GitHub Actions `strategy.matrix` into matrix jobs, following GitHub's rules for `include` and `exclude`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import product
from math import prod
from typing import Any, Final

from pistage.core.values.nodes import Node
from pistage.importers.conversion import NotConvertedError
from pistage.importers.github.expressions import ExpressionScope, KnownTerm
from pistage.importers.github.syntax import OPERATIONS, text_of, value_of

#: The values of one matrix job, such as {"os": "ubuntu-latest", "node": 22}.
Leg = dict[str, Any]
_JOBS_MAX: Final = 256  # GitHub's limit
_DYNAMIC: Final = "only a literal matrix is converted; a list in 'matrix' can be an output of another task"


def legs_in(node: Node | None, scope: ExpressionScope) -> list[Leg]:
    """Return the matrix values of each job. Without a matrix, return a single job with no values."""
    if node is None:
        return [{}]
    lists = _evaluated(value_of(node), scope)
    if not isinstance(lists, dict) or not all(isinstance(one, list) for one in lists.values()):
        raise NotConvertedError("a matrix is a mapping of lists")
    include = lists.pop("include", [])
    exclude = lists.pop("exclude", [])
    if not all(isinstance(row, dict) for row in (*include, *exclude)):
        raise NotConvertedError("the items of 'include' and 'exclude' are mappings")
    # Charge the import's work budget first, so that a huge matrix is refused before it is expanded.
    combination_count = prod(map(len, lists.values()))
    work_per_combination = 1 + len(lists) + len(repr([include, exclude])) // 10
    scope.conversion.spend(combination_count * work_per_combination)
    combinations = (dict(zip(lists, values, strict=True)) for values in product(*lists.values())) if lists else ()
    original = [leg for leg in combinations if not any(_matches(leg, row) for row in exclude)]
    added = []
    for row in include:
        # An `include` entry extends every combination whose original values it does not change. If there is no such
        # combination, it becomes a new job.
        wanted = {name: value for name, value in row.items() if name in lists}
        extended = [leg for leg in original if _matches(leg, wanted)]
        for leg in extended:
            leg.update({name: value for name, value in row.items() if name not in lists})
        if not extended:
            added.append(row)
    legs = original + added
    if not 0 < len(legs) <= _JOBS_MAX:
        raise NotConvertedError(f"a matrix has 1 to {_JOBS_MAX} jobs")
    return legs


def row_of(leg: Mapping[str, Any], prefix: str = "") -> dict[str, str]:
    """Flatten the values of a matrix job to strings, with keys that are valid variable names.

    For example, {"node-version": 22, "os": {"cc": "gcc"}} gives {"node_version": "22", "os_cc": "gcc"}.
    """
    row: dict[str, str] = {}
    for key, value in leg.items():
        # `_` replaces each invalid character, precedes a leading digit, and follows the reserved name `may_fail`.
        name = prefix + re.sub(r"\W|^(?=\d)|(?<=^may_fail)$", "_", key, flags=re.ASCII)
        if isinstance(value, dict):
            row |= row_of(value, f"{name}_")
        else:
            row[name] = ",".join(map(str, value)) if isinstance(value, list) else text_of(value)
    return row


def _evaluated(value: Any, scope: ExpressionScope) -> Any:
    """Replace each `${{ ... }}` in a matrix by its value. Raise NotConvertedError if only a run can know a value."""
    if isinstance(value, dict):
        return {name: _evaluated(item, scope) for name, item in value.items()}
    if isinstance(value, list):
        return [_evaluated(item, scope) for item in value]
    if not isinstance(value, str) or "${{" not in value:
        return value
    term = scope.term(value)
    if not isinstance(term, KnownTerm):
        raise NotConvertedError(_DYNAMIC)
    return term.values[0]  # a term has a value for each matrix job, and before the expansion there is only one job


def _matches(value: Any, wanted: Any) -> bool:
    """Return whether `value` matches a part of an `include` or `exclude` row. A mapping may have further keys."""
    if isinstance(wanted, dict):
        if not isinstance(value, dict):
            return False
        return all(name in value and _matches(value[name], one) for name, one in wanted.items())
    if isinstance(wanted, list):
        return bool(value == wanted)
    return bool(OPERATIONS["=="](value, wanted))  # compares as GitHub's expressions do
