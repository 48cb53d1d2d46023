"""Plans one task: turns a `TaskSource`, the task as its file writes it, into the `Task` of a plan.

The `CallSite` holds the parameters and settings with which the task's file is planned. These terms are used:

- A "variant" is a separately planned copy of a task. The jobs of a matrix usually share one plan. But if a key needs a
  matrix value during planning, the task gets a variant for each combination of the values that such keys read.
- A "late" value is a runtime expression, such as `{{ .needs.build.outputs.image }}`, which is evaluated during the
  run. `Scope.late` holds the names that such expressions may read.
- Planning is "strict" for a run, but not for lint. Lint tolerates what it cannot know, such as a parameter without a
  value or an action that was not found.
"""

from __future__ import annotations

from collections.abc import Sequence

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.planner.call_sites import CallSite
from pistage.core.definition.planner.container_checks import check_containers, with_engine, without_containers
from pistage.core.definition.planner.expansion import Expander, matrix_of
from pistage.core.definition.planner.image_warnings import check_clone_is_seen, check_image_is_used
from pistage.core.definition.planner.reservation import reservation_of
from pistage.core.definition.planner.task_builder import TaskBuilder
from pistage.core.definition.planner.task_concurrency import with_concurrency
from pistage.core.definition.planner.variants import plan_with_variants
from pistage.core.definition.planner.waits import with_wait
from pistage.core.definition.readers.artifacts_and_caches import FilesReader, names_of_artifacts
from pistage.core.definition.readers.concurrency import written_group_of
from pistage.core.definition.readers.conditions import ConditionResult, evaluate_effects
from pistage.core.definition.readers.images import check_images_in_use
from pistage.core.definition.readers.matrix import names_in_matrix, versions_in_matrix
from pistage.core.definition.readers.outputs import input_of
from pistage.core.definition.readers.retries import WITHOUT_FAILURES, check_growth
from pistage.core.definition.readers.tools import with_default_for_tools
from pistage.core.definition.readers.waits import has_key
from pistage.core.definition.repository.checkouts import checkout_field
from pistage.core.definition.repository.job_paths import check_job_paths
from pistage.core.definition.repository.reuse import parameter_names, with_reuse
from pistage.core.definition.repository.splits import with_split
from pistage.core.definition.source.library import Library
from pistage.core.definition.source.parsing import TaskSource
from pistage.core.definition.templates.rendering import Renderer
from pistage.core.definition.templates.runtime_expressions import names_of_group
from pistage.core.definition.templates.scope import Scope
from pistage.core.plans.env_files import names_env, names_mask_or_summary
from pistage.core.plans.git import Checkout
from pistage.core.plans.plan import Retry, SequenceBlock, Task, When
from pistage.core.plans.runtime_expressions import LateKind, LateValue, Matrix
from pistage.core.values.nodes import MapNode
from pistage.value import replace


def plan_task(expander: Expander, site: CallSite, source: TaskSource, needed: Sequence[TaskSource]) -> Task:
    """Plan a task, and its variants if it needs any. `needed` holds the tasks that it lists in `needs`."""

    def plan_variant(variant_site: CallSite, variant: TaskSource) -> Task:
        return _plan_variant(expander, variant_site, variant, needed, default_when=site.when)

    return plan_with_variants(expander, site, source, plan_variant)


def site_of_task(site: CallSite, source: TaskSource, needed: Sequence[TaskSource]) -> CallSite:
    """Return a copy of `site` in which templates can also read `.matrix` and `.needs` of the task `source`.

    `needed` holds the task's dependencies, whose outputs appear under `.needs`.
    """
    may_split = not site.definition.report.lint_report.is_stored  # the release that stored it may have ignored `split`
    names = names_of_group(
        {one.name: one.outputs for one in needed},
        (one.name for one in needed if _has_jobs(one, may_split=may_split)),
        names_in_matrix(source.matrix),
        may_have_legs=(one.name for one in needed if one.has_matrix_of_action is None),
    )
    names = replace(
        names,
        with_runs=frozenset(one.name for one in needed if has_key(one.wait, "runs")),  # they wait for other runs
        calls=frozenset(one.name for one in needed if one.call is not None),
        unknown_calls=frozenset(name for name, artifacts in artifact_names_of(needed).items() if artifacts is None),
    )
    if site.scope.has_given_text:  # an output could pass that text on, unless it is one of the `closed` ones
        names = replace(names, closed=_outputs_without_free_text(needed))
    # `versions` has the matrix values that are misleading as numbers in a condition, such as the version 3.10.
    names = replace(names, versions=versions_in_matrix(source.matrix))
    return replace(site, scope=replace(site.scope, late=names))


def artifact_names_of(needed: Sequence[TaskSource]) -> dict[str, frozenset[str] | None]:
    """Return the names of each task's artifacts, or None for a call whose pipeline could not be loaded."""
    return {one.name: one.exported_artifacts if one.call else names_of_artifacts(one.artifacts) for one in needed}


def checkout_of(site: CallSite, source: TaskSource, library: Library) -> Checkout | None:
    """Return a task's `checkout`, with the defaults of its file and its call. Only a repository's file gets one."""
    definition = site.definition
    # Do not even validate the key in a stored file that is not from a commit. It may have been stored by a release
    # that ignored `checkout`.
    if definition.report.forgives_slips and not library.is_of_repository:
        return None
    of_file = checkout_field(definition.report, definition.node.get("checkout"), site.call.checkout)
    of_task = checkout_field(definition.report, source.checkout, of_file)
    return of_task if library.is_of_repository else None


def with_matrix_limits(matrix: Matrix | None, source: TaskSource, report: DocumentReport) -> Matrix | None:
    """Return the matrix with the task's `max_parallel` and `fail_fast` settings.

    If the matrix comes from a called action, the task's settings override the action's.
    """
    if matrix is not None:
        max_parallel = source.max_parallel or matrix.max_parallel
        fail_fast = source.fail_fast or matrix.fail_fast
        return replace(matrix, max_parallel=max_parallel, fail_fast=fail_fast)
    # `has_matrix_of_action` is None if the action is unknown. The task may then have a matrix after all.
    is_single = source.matrix is None and source.split is None and source.has_matrix_of_action is False
    if is_single and (source.max_parallel or source.fail_fast):
        report.error(source.node, "no-effect", "'max_parallel' and 'fail_fast' require a 'matrix'", "add one")
    return None


def _plan_variant(
    expander: Expander, site: CallSite, source: TaskSource, needed: Sequence[TaskSource], *, default_when: When | None
) -> Task:
    """Plan a task, or one variant of it: expand its steps, assemble the `Task`, and apply its remaining keys."""
    report = site.definition.report
    site = site_of_task(site, source, needed)
    builder = _builder_of(expander, site, source)
    expanded = expander.group(site, source, builder)
    if builder.todos:  # without dependencies, conditions or `may_fail`, so that nothing can delay or hide the failure
        return Task(name=source.name, body=SequenceBlock(children=()), contexts=(), refusal=builder.todos[0])
    skip_reason = site.skip_reason or expanded.verdict.skip_reason
    scope = replace(site.scope, is_skipped=skip_reason is not None)
    if not builder.takes_matrix:  # otherwise the matrix is that of the task's action
        builder.matrix = matrix_of(source, scope, report, expander.renderer)
    builder.settle_constraints()  # adds the agent labels that steps with a runtime `when` require
    body = SequenceBlock(name=source.name, children=expanded.children)
    contexts = with_default_for_tools(builder.contexts, body.steps())
    if _knows_memory_limit(expander):  # warn if `retry.memory` has no limit to raise
        check_growth(report, expanded.settings.retry, source.name, contexts)
    has_unknown_steps = expander.library.missing.keys() - expander.library.withheld  # those of a missing action
    steps = () if has_unknown_steps else tuple(body.steps())
    file_keys = FilesReader(report, expander.renderer, scope, steps=steps).of_group(
        source.artifacts, source.files, source.reports, artifact_names_of(needed)
    )
    matrix, late_lists = builder.matrix  # the latter compute the matrix's lists during the run
    parameters = builder.shared_parameters()  # must precede reading `builder.late`, which this may extend
    task = Task(
        name=source.name,
        body=body,
        contexts=contexts,
        needs=_needs_in(site.scope),
        when=expanded.verdict.when or default_when or When.SUCCESS,
        skip_reason=skip_reason,
        services=tuple(builder.services.values()),
        parameters=parameters,
        constraints=tuple(builder.constraints),
        resources=reservation_of(body, contexts, builder.services.values()),
        outputs=source.outputs,
        artifacts=file_keys.artifacts,
        files=file_keys.files,
        reports=file_keys.reports,
        late=() if skip_reason else (*late_lists, *_late_values(builder, expanded.verdict), *file_keys.late),
        matrix=with_matrix_limits(matrix, source, report),
        may_fail=source.may_fail,
        names_env=names_env(body.steps()),  # whether a step may use $PISTAGE_ENV
        names_mask_or_summary=names_mask_or_summary(body.steps()),
        **builder.task_fields(expanded.settings, body),
    )
    full_name = f"{expander.library.full_name(site.definition.name, site.chain)}/{source.name}"
    task = with_concurrency(
        task, source.concurrency, scope, report, renderer=expander.renderer, default_group=full_name
    )
    task = with_wait(task, source, scope, expander, report)
    task = without_containers(task, report, source.node, has_split=source.split is not None)  # for `publish`
    task = with_engine(task, expanded.settings.workspace, report, source.node)  # for `build` and `docker`
    _check_containers(task, source, expanded.image, expander.renderer, report)
    task = _with_reuse_and_split(task, source, expander, report, builder)
    return _skipped_without_an_image(task) if expander.renderer.is_strict else task


def _builder_of(expander: Expander, site: CallSite, source: TaskSource) -> TaskBuilder:
    has_events = site.definition.events is not None or site.call.has_events
    declares_effects = evaluate_effects(site.definition.node.get("effects"), site.scope, expander.renderer)
    is_whole_file = source.node is site.definition.node
    return TaskBuilder(
        expander.budget,
        name=source.name,
        outputs=frozenset(one.name for one in source.outputs),
        artifacts=names_of_artifacts(source.artifacts),
        has_reports=source.reports is not None,
        has_reuse=source.reuse is not None,
        is_of_file_with_effects=declares_effects or site.call.has_effects,
        # A `retry` beside a file's `effects` is meant for those effects.
        owns_retry=source.settings.get("retry") is not None or is_whole_file or declares_effects,
        parameter_names=parameter_names(source.reuse, site.scope, site.definition.report),
        checkout=checkout_of(site, source, expander.library),
        retry=WITHOUT_FAILURES if has_events else Retry(),  # with events in `on`, failures are not retried by default
        written_keys=frozenset(site.definition.node.entries).union(
            source.node.entries if isinstance(source.node, MapNode) else ()
        ),
        written_groups=frozenset(written_group_of(node) for node in (site.definition.node, source.node)),
        takes_matrix=bool(source.has_matrix_of_action),
    )


def _needs_in(scope: Scope) -> tuple[str, ...]:
    """Return the names of a task's dependencies, which `site_of_task` has recorded in its `scope`."""
    if scope.late is None:
        return ()
    return tuple(scope.late.needs or ())


def _late_values(builder: TaskBuilder, verdict: ConditionResult) -> tuple[LateValue, ...]:
    """Return a task's runtime expressions, starting with its `when` if that can only be decided during the run."""
    condition = verdict.late
    if condition is not None:  # it is the template's text, and its attribute `late` has the form to evaluate
        return (LateValue(kind=LateKind.WHEN, text=condition.late), *builder.late)
    return tuple(builder.late)


def _knows_memory_limit(expander: Expander) -> bool:
    """Return whether the memory limit of the task being planned is final, so that it can be checked."""
    if expander.renderer.matrix.is_needed:  # the task still has placeholders for matrix values
        return False
    # In lint the limit may still come from a parameter, an action or a caller that is not known yet.
    parameters_missing = expander.renderer.needed
    has_unknowns = parameters_missing or expander.library.missing or expander.images_missing
    return expander.renderer.is_strict or not has_unknowns


def _check_containers(
    task: Task, source: TaskSource, image: str | None, renderer: Renderer, report: DocumentReport
) -> None:
    if report.lint_report.errors_count or not source.steps:
        return
    check_containers(task, report, source.node)
    check_image_is_used(source, task, image, report)
    check_clone_is_seen(source, task, report)
    if renderer.is_strict:
        check_images_in_use(task, report, source.node)


def _with_reuse_and_split(
    task: Task, source: TaskSource, expander: Expander, report: DocumentReport, builder: TaskBuilder
) -> Task:
    """Check the task's `paths`, and read its `reuse` and `split`. All may use the values of its matrix."""
    # In lint, the matrix may come from a parameter without a value or from an action that was not found.
    knows_matrix = expander.renderer.is_strict or not (expander.renderer.needed or expander.library.missing)
    if source.paths is not None and knows_matrix:
        check_job_paths(task, source.paths.patterns, "paths", source.node, report)
    # A task with variants still has placeholders. The effects of its actions are checked when each variant is planned.
    effects = [] if expander.renderer.matrix.is_needed else builder.actions_with_effects
    names = builder.parameter_names
    task = with_reuse(
        task, source.reuse, report, actions_with_effects=effects, knows_matrix=knows_matrix, parameters=names
    )
    base_matrix = task.matrix or Matrix(lists=(), max_parallel=source.max_parallel, fail_fast=source.fail_fast)
    split_task = with_split(task, source.split, base_matrix, report, is_run=expander.renderer.is_strict)
    if split_task.split is not None and knows_matrix:
        check_job_paths(task, split_task.split.patterns, "split.files", source.node, report)
    return split_task


def _skipped_without_an_image(task: Task) -> Task:
    """Skip a whole task if its steps are all skipped and it has no usable image.

    A task handles its files in the image of its first step, even if that step is skipped. The image of a skipped step
    may be only a placeholder for a template, from which no container can start.
    """
    unknown = {one.id for one in task.contexts if one.image.startswith("<")}  # a placeholder is `<TEMPLATE>`
    if task.skip_reason or not unknown or not task.has_files:
        return task
    first = task.first_step()
    if first.context in unknown and first.skip_reason:
        return replace(task, skip_reason=first.skip_reason, late=())
    return task


def _outputs_without_free_text(needed: Sequence[TaskSource]) -> frozenset[tuple[str, ...]]:
    """Return the outputs that cannot hold free text, as paths below `.needs` such as ("build", "outputs", "count")."""
    return frozenset(
        (source.name, "outputs", output.name)
        for source in needed
        for output in source.outputs
        if not input_of(output).domain.is_free_text
    )


def _has_jobs(source: TaskSource, *, may_split: bool) -> bool:
    """Return whether a task has several jobs: by its own matrix, its action's matrix, or `split`."""
    has_matrix = source.matrix is not None or source.has_matrix_of_action
    return bool(has_matrix or (source.split and may_split))
