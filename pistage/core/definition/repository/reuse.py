"""Reader for `reuse`, which lets a run take a task's stored result instead of running the task again.

It also checks that the task is suitable for result reuse.
"""

from __future__ import annotations

import posixpath
from collections.abc import Sequence
from typing import Final

from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import check_keys, list_field, wrong_kind
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.readers.artifacts_and_caches import retention_field
from pistage.core.definition.repository.filter_warnings import check_paths
from pistage.core.definition.repository.filters import patterns_schema, task_paths_field
from pistage.core.definition.repository.job_paths import check_job_paths
from pistage.core.definition.templates.scope import Scope
from pistage.core.definition.templates.template import is_template
from pistage.core.paths.filters import expression_of_list
from pistage.core.paths.matrix_values import MATRIX_VALUE, has_matrix_values
from pistage.core.paths.selection import root_of
from pistage.core.plans.plan import Task
from pistage.core.plans.reuse import Reuse
from pistage.core.plans.runtime_expressions import LateKind, LateText, LateValue
from pistage.core.reuse.obstacles import absent_parameters, absent_variables, obstacle_of_action, obstacles_of
from pistage.core.values.nodes import MapNode, Node, ScalarNode, is_true, shortened
from pistage.core.values.scalars import ScalarKind
from pistage.value import replace

REUSE: Final = level_of(
    "reuse",
    KeySpec(
        "paths",
        "The only files that the task gets. `!` excludes files.",
        patterns_schema(),
        default_text="all files",
        example=["server"],
    ),
    KeySpec(
        "parameters",
        "The only parameters of the run and the file that its steps get as variables.",
        schemas.list_of(schemas.text()),
        default_text="all parameters",
        example=["region"],
    ),
    KeySpec(
        "for",
        "How long a result can be reused: a duration, or forever.",
        schemas.lasting(),
        default="7d",
        example="30d",
    ),
)
_PASS_IN: Final = "pass a value in, as in env: {COMMIT: '{{ .git.commit }}'}, or use the variable in a later task"


def reuse_schema() -> Schema:
    return schemas.any_of(schemas.boolean(), schemas.mapping(REUSE))


def parameter_names(node: Node | None, scope: Scope, report: DocumentReport) -> frozenset[str] | None:
    """Read `reuse.parameters` from the value of `reuse`. Return None if the task gets all parameters."""
    written = node.get("parameters") if isinstance(node, MapNode) else None
    if written is None:
        return None
    names = set()
    for item in list_field(report, written, "reuse.parameters", "a list of names, which may be empty"):
        if not isinstance(item, ScalarNode) or is_template(item.text):
            wrong_kind(report, item, "an item of reuse.parameters", "a name", "for example, write parameters: [mode]")
        elif item.text not in scope.entries and not scope.may_take(item.text):
            message = f"reuse.parameters names '{shortened(item.text, 40)}', which the file does not have"
            report.error(item, "unknown-name", message, "declare it in 'inputs', or remove it")
        else:
            names.add(item.text)
    return frozenset(names)


def with_reuse(
    task: Task,
    node: Node | None,
    report: DocumentReport,
    *,
    actions_with_effects: Sequence[str] = (),
    knows_matrix: bool = True,
    parameters: frozenset[str] | None = None,
) -> Task:
    """Return `task` with its `reuse` setting, which lets a run use an earlier result instead of running the task.

    `node` is the value of the `reuse` key. Report an error if the task is not suitable for reuse. In lint,
    `knows_matrix` is false if the matrix may depend on a parameter or an action that is missing. `parameters` is
    the result of `parameter_names`.
    """
    if node is None:
        return task
    reuse = _reuse_field(report, node)
    if reuse is None:
        return task
    name = shortened(task.name, 40)
    if actions_with_effects:
        # `slip` is an error for a new file, but only a warning for a stored schedule or action. One that an earlier
        # release accepted therefore keeps working, without `reuse`.
        reason, hint = obstacle_of_action(shortened(actions_with_effects[0], 40))
        message = f"the task '{name}' cannot be reused: {reason}"
        report.slip(node, "not-reusable", message, hint, effect="; it always runs")
        return task
    _check_reusable(task, name, parameters, node, report)
    paths = node.get("paths") if isinstance(node, MapNode) else None
    if paths is not None:
        _check_files(task, reuse, paths, report)
        if knows_matrix:
            check_job_paths(task, reuse.paths, "reuse.paths", paths, report)
    # A pattern with a matrix value differs for each job. `late` lists it, so that it is filled in during the run.
    patterns = reuse.paths if task.skip_reason is None else ()
    per_job = (one for one in dict.fromkeys(patterns) if has_matrix_values([one]))
    late = (LateValue(kind=LateKind.CHECKOUT_PATTERN, name=one, text=LateText(template=one)) for one in per_job)
    return replace(task, reuse=reuse, late=(*task.late, *late))


def _check_reusable(
    task: Task, name: str, parameters: frozenset[str] | None, node: Node, report: DocumentReport
) -> None:
    """Report features that rule out reuse, and variables that the steps read but would not get with `reuse`."""
    for obstacle in obstacles_of(task):
        report.error(node, "not-reusable", f"the task '{name}' cannot be reused: {obstacle.reason}", obstacle.hint)
    for variable in dict.fromkeys(one for step in task.steps() for one in absent_variables(step)):
        message = f"the task '{name}' reads {variable}, which is not set in a task with 'reuse'"
        report.error(node, "not-reusable", message, _PASS_IN)
    if parameters is not None:
        for variable in absent_parameters(task, parameters):
            message = f"the task '{name}' reads {shortened(variable)}, which is not in its reuse.parameters"
            report.error(node, "not-reusable", message, "add the parameter's name to the list")


def _check_files(task: Task, reuse: Reuse, at: Node, report: DocumentReport) -> None:
    """Warn if `reuse.paths` has no effect or omits a file that the task's cache depends on."""
    if task.checkout is None:
        message = "reuse.paths has no effect without a checkout: file changes never rerun this task"
        report.warn(at, "no-effect", message, "write reuse: true, or put the file in .pistage/ of a repository")
        return
    passes = expression_of_list([MATRIX_VALUE.sub("*", one) for one in reuse.paths]).fullmatch
    for path in _files_of_cache_keys(task):
        name = path.removeprefix("/workspace/")
        # A file in the home directory, such as `~/x`, arrives here joined to the working directory: `/workspace/~/x`.
        is_in_workspace = path.startswith("/workspace/") and not name.startswith("~")
        if is_in_workspace and not passes(name):
            message = f"'{shortened(name)}' selects a cache, but the task does not get it"
            report.warn(at, "not-in-paths", message, "add it to reuse.paths")


def _reuse_field(report: DocumentReport, node: Node) -> Reuse | None:
    default = Reuse()
    if isinstance(node, ScalarNode) and node.kind is ScalarKind.BOOLEAN:
        return default if is_true(node) else None
    if not isinstance(node, MapNode):
        expected = "true, false, or a mapping with 'paths' and 'for'"
        wrong_kind(report, node, "reuse", expected, "for example, write reuse: {paths: [src, go.sum]}")
        return None
    check_keys(report, node, REUSE)
    paths = check_paths(report, node.get("paths"), task_paths_field(report, node.get("paths"), "reuse.paths"))
    for_s = retention_field(report, node.get("for"), "reuse.for")
    return Reuse(paths=default.paths if paths is None else paths.patterns, for_s=for_s or default.for_s)


def _files_of_cache_keys(task: Task) -> list[str]:
    """Return the normalized paths in the task's `cache.files` that have neither a wildcard nor a template."""
    paths: list[str] = []
    for step in task.steps():
        if step.cache:
            paths += [posixpath.join(step.workdir, file) for file in step.cache.files]
    without_wildcards = (path for path in paths if root_of(path) == path)  # `root_of` cuts at the first wildcard
    literal = [path for path in without_wildcards if not is_template(path)]
    return list(dict.fromkeys(map(posixpath.normpath, literal)))
