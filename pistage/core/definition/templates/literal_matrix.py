"""Decides which templates read only the matrix values that a file lists. Such values work like parameters."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pistage.core.definition.templates.runtime_expressions import MATRIX, RuntimeString, paths_in, paths_read_by
from pistage.core.definition.templates.scope import Scope, ScopedParameter
from pistage.core.definition.templates.template import Segment
from pistage.value import Mutable, replace


class LiteralMatrix(Mutable):
    """The progress of planning one task: first as a whole, and then, if `is_needed`, once for each variant."""

    may_defer: bool = False  # a matrix task is being planned as a whole
    is_needed: bool = False
    names: frozenset[str] = frozenset()  # the variables whose values are all literals
    parameter: ScopedParameter | None = None  # `.matrix` of the variant that is being planned

    def defer(self, late: frozenset[str], scope: Scope) -> bool:
        """Leave a template to the variants if all its runtime values come from the matrix, and return whether it was.

        `late` has the names of those values. Each is either a built-in name, such as `matrix` or `needs`, or a
        parameter in `scope` that is itself a runtime expression. For a parameter, what that expression reads counts.
        """
        values = (scope.entries[name].value for name in late if name in scope.entries)
        templates = (value.late for value in values if isinstance(value, RuntimeString))
        read_by_parameters = {path[0] for template in templates for path in paths_read_by(template)}
        read_directly = late - scope.entries.keys()
        is_deferred = self.may_defer and read_by_parameters.union(read_directly) == {MATRIX}
        self.is_needed |= is_deferred
        return is_deferred

    def bound(self, scope: Scope) -> Scope:
        """Return `scope` with the variant's values as the parameter `matrix`."""
        if self.parameter is None or MATRIX in scope.entries:
            return scope
        return scope.with_entries({MATRIX: self.parameter})

    def scope_for(self, segments: Sequence[Segment], scope: Scope) -> Scope:
        """Return `scope`, with `.matrix` as a runtime value again if a template reads more of it than its literals."""
        if self.parameter is None or scope.entries.get(MATRIX) is not self.parameter:
            return scope
        assert isinstance(self.parameter.value, Mapping), "the values of a job have names"
        literals = {(MATRIX, name) for name in self.parameter.value}
        if all(path[:2] in literals for path in paths_in(segments) if path[0] == MATRIX):
            return scope
        return replace(scope, entries={name: one for name, one in scope.entries.items() if name != MATRIX})
