"""Plans a matrix task once for each combination of its literal values; see `core.plans.variants`.

Usually all jobs of a matrix share one plan, and `{{ .matrix.NAME }}` is filled in during the run. But some parts of a
task, such as `run`, are rendered during planning. If they read `.matrix`, the task gets one "variant", a separately
planned copy, for each combination. A variant's "key" is its combination as JSON, such as `[{"os": "linux"}]`.

There are two passes, and `renderer.matrix` tells the template renderer which one is running:

1. The task is planned as a whole. Where a template needs a matrix value, the renderer writes a placeholder, and records
   that variants are needed.
2. If they are, each variant is planned with its values as the parameter `.matrix`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from pistage.core import limits
from pistage.core.definition.planner.call_sites import CallSite
from pistage.core.definition.planner.expansion import Expander
from pistage.core.definition.readers.matrix import legs_of, names_in_matrix
from pistage.core.definition.source.parsing import TaskSource
from pistage.core.definition.templates.literal_matrix import LiteralMatrix
from pistage.core.definition.templates.scope import ScopedParameter
from pistage.core.definition.templates.values import Value
from pistage.core.plans.plan import Task
from pistage.core.plans.runtime_expressions import LateKind, Matrix
from pistage.core.plans.variants import variant_key
from pistage.core.sparse import sparse_size
from pistage.core.values.json_reader import read_json
from pistage.core.values.json_writer import dumps
from pistage.core.values.parameters import loads
from pistage.value import Frozen, replace

_UNKNOWN: Final = "<unknown>"  # stands for the values that are not literals
_Planner = Callable[[CallSite, TaskSource], Task]


def plan_with_variants(expander: Expander, use: CallSite, group: TaskSource, plan: _Planner) -> Task:
    """Plan the task `group` of the file `use` by calling `plan`, and add variants if the task needs them."""
    # A task whose only step calls an action inherits that action's matrix.
    has_matrix = group.matrix is not None or bool(group.has_matrix_of_action)
    first_pass = LiteralMatrix(may_defer=has_matrix)
    expander.renderer.matrix = first_pass
    task = plan(use, group)
    if not first_pass.is_needed:
        expander.renderer.matrix = LiteralMatrix()  # no pass is running any more
        return task
    variants = _SecondPass(expander, use, group, plan).plan_variants(task, _keys_of(task, first_pass.names))
    expander.renderer.matrix = LiteralMatrix()
    return _with_variants(task, variants)


class _SecondPass(Frozen, kw_only=False):
    """Plans the variants of one task."""

    expander: Expander  # turns tasks into steps
    file: CallSite
    source: TaskSource  # the task as it is written in the file
    plan: _Planner

    def plan_variants(self, task: Task, keys: Sequence[str]) -> tuple[Task, ...]:
        """Return one variant for each key. `task` is the result of the first pass."""
        report = self.file.definition.report
        split_jobs = task.matrix.split_jobs if task.matrix else 0  # how many jobs `split` makes of each combination
        variants = []
        for index, key in enumerate(keys):
            errors_before = report.lint_report.errors_count
            variant = self._plan_variant(index, values=loads(key)[0])  # a key is a list with one row
            variants.append(replace(variant, matrix=Matrix(lists=(), include=key, split_jobs=split_jobs)))
            if variant.when is not task.when:
                message = f"all matrix jobs share 'when: {variant.when}', so it cannot come from '.matrix'"
                report.error(self.source.when or self.source.node, "late-value", message, "write the keyword itself")
            if task.skip_reason or report.lint_report.errors_count > errors_before:
                break  # the task will not run, or the plan is invalid, so further variants are of no use
        return tuple(variants)

    def _plan_variant(self, index: int, values: Mapping[str, Value]) -> Task:
        """Plan the task with one combination of matrix `values`."""
        expander = self.expander
        file = self.file
        source = self.source
        variant_pass = LiteralMatrix(parameter=ScopedParameter(values, "the matrix"))
        expander.renderer.matrix = variant_pass
        if source.matrix is not None:  # reading the whole matrix for each variant would take quadratic time
            row = {name: values.get(name, _UNKNOWN) for name in names_in_matrix(source.matrix)}
            source = replace(source, matrix=read_json(dumps({"include": [row]})))
            file = replace(file, scope=variant_pass.bound(file.scope))  # adds `values` as the parameter `matrix`

        uses_before = len(expander.action_uses)
        bytes_left = expander.budget.bytes
        variant = self.plan(file, source)
        # The budget limits the size of the plan. Replace whatever `plan` has charged with the size of the variant.
        expander.budget.bytes = bytes_left - sparse_size(variant)
        # The expander has recorded each use of an action. The new records belong to this variant.
        new_uses = expander.action_uses[uses_before:]
        expander.action_uses[uses_before:] = [replace(action_use, variant=index) for action_use in new_uses]
        return variant


def _keys_of(task: Task, names: frozenset[str]) -> list[str]:
    """Return the keys of all variants that a job may need. `names` are the matrix variables that make up a key.

    A matrix that is too large is reported elsewhere, so planning all its variants would be wasted. It gets only its
    first key, or no key if it has too many combinations even to list them.
    """
    if task.matrix is None:
        return []
    computed_lists = {value.name for value in task.late if value.kind is LateKind.MATRIX}
    # A list is unknown if it is computed during the run. It is stored as "[]" if it had an error, or in lint if it
    # depends on an unknown parameter.
    unknown = {name: [_UNKNOWN] for name, text in task.matrix.lists if name in computed_lists or text == "[]"}
    without_split = replace(task.matrix, split_jobs=0)  # the jobs that `split` makes of a combination share a variant
    combinations, _count = legs_of(without_split, unknown)  # empty if there are too many
    keys = list(dict.fromkeys(variant_key(row.values, names.intersection(row.values)) for row in combinations))
    return keys if len(keys) <= limits.LEGS_MAX else keys[:1]


def _with_variants(task: Task, variants: tuple[Task, ...]) -> Task:
    """Attach the variants to a task that needs them."""
    if not variants:
        # The task still has placeholders instead of matrix values. Should it get any jobs, they must fail, not run.
        return replace(task, refusal=task.refusal or "its matrix has too many combinations: shorten its lists")
    if task.contexts:  # the containers of its steps
        return replace(_with_resources_of(task, variants), variants=variants)
    if variants[0].wait:  # it only waits, which takes no container
        return replace(task, variants=variants)
    return task  # it has no container in which to run the steps of the variants


def _with_resources_of(task: Task, variants: tuple[Task, ...]) -> Task:
    """Return the task with all the artifacts, volumes and networks that any variant uses.

    Those resources relate a task to other tasks. The volumes and networks are listed in the task's first container.
    """
    containers = [container for variant in variants for container in variant.containers]
    contexts = [context for variant in variants for context in variant.contexts]
    mounts = dict.fromkeys(mount for container in containers for mount in container.mounts)
    networks = dict.fromkeys(network for context in contexts for network in context.networks)
    first = replace(task.contexts[0], mounts=tuple(mounts), networks=tuple(networks))
    files = dict.fromkeys(received for variant in variants for received in variant.files)
    return replace(task, contexts=(first, *task.contexts[1:]), files=tuple(files))
