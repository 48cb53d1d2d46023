"""Lets templates use the matrix values that a file lists literally, even where no runtime value is allowed.

`.matrix` is normally a runtime value, which only some keys accept. But the values of `matrix: {size: [1, 2]}` are known
while the run is planned, so they can work like parameters. The planner handles this in two passes:

1. It plans the task as a whole. If a key accepts no runtime values but reads `.matrix`, its template is "deferred".
2. If any template was deferred, it plans the task again for each combination of values. Each result is a "variant".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pistage.core.definition.templates.runtime_expressions import MATRIX, RuntimeString, paths_in, paths_read_by
from pistage.core.definition.templates.scope import Scope, ScopedParameter
from pistage.core.definition.templates.template import Segment
from pistage.value import Mutable, replace


class LiteralMatrix(Mutable):
    """The progress of planning one task: first as a whole, and then, if `is_needed`, once for each variant."""

    may_defer: bool = False  # a matrix task is being planned as a whole
    is_needed: bool = False  # a template was deferred, so variants must be planned
    names: frozenset[str] = frozenset()  # the matrix variables whose values are all literals
    parameter: ScopedParameter | None = None  # `.matrix` of the variant that is being planned

    def defer(self, late: frozenset[str], scope: Scope) -> bool:
        """Defer a template if the matrix is the only runtime value that it reads. Return whether it was deferred.

        `late` has the names of the runtime values in the template. Each is either a built-in name, such as `matrix` or
        `needs`, or a parameter in `scope` whose value is a runtime expression. For example, a parameter with the value
        `{{ .matrix.size }}` counts as reading `matrix`.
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
        """Return the scope in which to render the template `segments` for a variant.

        The parameter `matrix` has only the literal variables. If the template reads any other variable, or `.matrix` as
        a whole, the parameter is removed from the scope. `.matrix` is then a runtime value again.
        """
        if self.parameter is None or scope.entries.get(MATRIX) is not self.parameter:
            return scope
        assert isinstance(self.parameter.value, Mapping), "the values of a job have names"
        literals = {(MATRIX, name) for name in self.parameter.value}  # `.matrix.size` has the path ("matrix", "size")
        if all(path[:2] in literals for path in paths_in(segments) if path[0] == MATRIX):
            return scope
        return replace(scope, entries={name: one for name, one in scope.entries.items() if name != MATRIX})
