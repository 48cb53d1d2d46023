"""Plans a matrix task once for each combination of its literal values; see `core.plans.variants`.

Usually all jobs of a matrix share one plan, and `{{ .matrix.NAME }}` is filled in during the run. But some parts of a
task, such as `run`, are rendered during planning. If they read `.matrix`, the task gets one "variant", a separately
planned copy, for each combination. A variant's "key" is its combination as JSON, such as `[{"os": "linux"}]`.

There are two passes. `renderer.matrix`, a `LiteralMatrix`, tells the template renderer which one is running:

1. The task is planned as a whole, with `LiteralMatrix(may_defer=True)`. Where a template needs a matrix value, the
   renderer writes a placeholder and sets `is_needed` on that object. The object's `names` are the matrix variables
   whose values are all literals.
2. If `is_needed` is set, each variant is planned with `LiteralMatrix(parameter=...)`, which holds its values.

`group` is the task as written in the file. `use` has the parameters and settings with which that file is planned.
`expander` turns tasks into steps, and records each use of an action in `action_uses`. A task's `contexts` are the
containers of its steps. "Late" values are computed during the run, and "legs" are matrix jobs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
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
from pistage.value import replace

_UNKNOWN: Final = "<unknown>"  # stands for the values that are not literals
_Planner = Callable[[CallSite, TaskSource], Task]


def plan_with_variants(expander: Expander, use: CallSite, group: TaskSource, plan: _Planner) -> Task:
    """Plan a task with `plan`, and add variants if it uses `.matrix` where a runtime expression is too late.

    The task is first planned as a whole, which records in `whole` whether a template had to be left to the variants.
    Each variant is then planned with one combination of values, which its key holds as JSON.
    """
    renderer = expander.renderer
    report = use.definition.report
    # A task whose only step calls an action inherits that action's matrix.
    has_matrix = group.matrix is not None or bool(group.has_matrix_of_action)
    whole = LiteralMatrix(may_defer=has_matrix)
    renderer.matrix = whole
    task = plan(use, group)
    variants = list[Task]()
    keys = _keys_of(task, whole.names) if whole.is_needed else []
    for key in keys:
        errors = report.lint_report.errors_count
        first_use = len(expander.action_uses)
        values = loads(key)[0]  # a key is a list with one row
        variant = _variant(expander, use, group, plan, values)
        _label_action_uses(expander, first_use, variant_index=len(variants))
        split_jobs = task.matrix.split_jobs if task.matrix else 0  # how many jobs `split` makes of each combination
        matrix = Matrix(lists=(), include=key, split_jobs=split_jobs)
        variants.append(replace(variant, matrix=matrix))
        if variant.when is not task.when:
            message = f"all matrix jobs share 'when: {variant.when}', so it cannot come from '.matrix'"
            report.error(group.when or group.node, "late-value", message, "write the keyword itself")
        if task.skip_reason or report.lint_report.errors_count > errors:
            break  # the task will not run, or the plan is invalid, so further variants are of no use
    renderer.matrix = LiteralMatrix()  # neither pass is running any more
    if variants and variants[0].wait and not task.contexts:  # it only waits, so `_covering` has no container to change
        return replace(task, variants=tuple(variants))
    if whole.is_needed and not variants:
        # The task still has placeholders instead of matrix values. Should it get any jobs, they must fail, not run.
        return replace(task, refusal=task.refusal or "its matrix has too many combinations: shorten its lists")
    if variants and task.contexts:
        return _covering(task, tuple(variants))
    return task  # it needs no variants, or has no container in which to run their steps


def _label_action_uses(expander: Expander, first_use: int, *, variant_index: int) -> None:
    """Record that the entries of `expander.action_uses` from the position `first_use` on belong to one variant."""
    added = expander.action_uses[first_use:]
    expander.action_uses[first_use:] = [replace(one, variant=variant_index) for one in added]


def _keys_of(task: Task, names: frozenset[str]) -> list[str]:
    """Return the keys of all variants that a job may need. `names` are the matrix variables that make up a key.

    A matrix that is too large is reported elsewhere, so planning all its variants would be wasted. It gets only its
    first key, or no key if it has too many combinations even to list them.
    """
    if task.matrix is None:
        return []
    late = {one.name for one in task.late if one.kind is LateKind.MATRIX}
    # A list is unknown if it is computed during the run. It is stored as "[]" if it had an error, or in lint if it
    # depends on an unknown parameter.
    unknown = {name: [_UNKNOWN] for name, text in task.matrix.lists if name in late or text == "[]"}
    without_split = replace(task.matrix, split_jobs=0)  # the jobs that `split` makes of a combination share a variant
    legs, _count = legs_of(without_split, unknown)  # `legs` is empty if there are too many combinations
    keys = list(dict.fromkeys(variant_key(leg.values, names.intersection(leg.values)) for leg in legs))
    return keys if len(keys) <= limits.LEGS_MAX else keys[:1]


def _variant(expander: Expander, use: CallSite, group: TaskSource, plan: _Planner, values: Mapping[str, Value]) -> Task:
    """Plan a task with the matrix `values` as parameters, and charge the variant's full size to the plan's budget."""
    own = LiteralMatrix(parameter=ScopedParameter(values, "the matrix"))
    expander.renderer.matrix = own
    if group.matrix is not None:  # reading the whole matrix for each variant would take quadratic time
        row = {name: values.get(name, _UNKNOWN) for name in names_in_matrix(group.matrix)}
        group = replace(group, matrix=read_json(dumps({"include": [row]})))
        scope_with_matrix = own.bound(use.scope)  # adds `values` as the parameter `matrix`
        use = replace(use, scope=scope_with_matrix)
    bytes_left = expander.budget.bytes
    variant = plan(use, group)
    # The budget limits the size of the plan. Replace whatever `plan` has charged with the size of the whole variant.
    expander.budget.bytes = bytes_left - sparse_size(variant)
    return variant


def _covering(task: Task, variants: tuple[Task, ...]) -> Task:
    """Return the task with its variants, and with all the artifacts, volumes and networks that any variant uses.

    Those resources relate a task to other tasks. The volumes and networks are listed in the task's first container.
    """
    containers = [container for job in variants for container in job.containers]
    contexts = [context for job in variants for context in job.contexts]
    mounts = dict.fromkeys(mount for container in containers for mount in container.mounts)
    networks = dict.fromkeys(network for context in contexts for network in context.networks)
    first = replace(task.contexts[0], mounts=tuple(mounts), networks=tuple(networks))
    files = dict.fromkeys(one for job in variants for one in job.files)
    return replace(task, variants=variants, contexts=(first, *task.contexts[1:]), files=tuple(files))
