"""Planner for pipeline files with `tasks` or `run`: turns the tasks of the root file into the tasks of a plan.

Tasks run in parallel unless `needs` orders them. The steps of a task run in order, and a failed step ends its task. The
other tasks then continue, and the run fails.

In this module, a `group` is a task as its file writes it (`TaskSource`), and a `task` is the planned result. A group
with `call` yields several tasks: first the call itself, and then the tasks of the called file. `use` is the context in
which a file is planned (`CallSite`), and `needed` holds the groups that a group lists in `needs`.

A `todo` is a key that marks what `pistage import` could not convert. It makes its task fail. "Free text" is an input or
output that can hold any string, and so could inject code. `has_given_text` says that the run received such an input.

`is_strict` is true when a run is planned, and false in lint. Lint tolerates what it cannot know: parameters without a
value (`renderer.needed`) and actions that were not found (`library.missing`). `renderer.matrix.is_needed` is unrelated:
it means that the task still has placeholders for matrix values, and will be planned again for each variant.

The jobs of a matrix usually share one plan. If a key needs a matrix value during planning, the task instead gets a
"variant", a separately planned copy, for each combination of the values that such keys read.

"Late" means evaluated during the run. A task's `late` values are its runtime expressions, such as
`{{ .needs.build.outputs.image }}`. `scope.late` holds the names that such expressions may read.

Two keys skip a task by its files. `paths` compares them with the last run that passed (`path_filters.with_skips`), and
`changed` looks only at what the push or pull request changes (`_task_if_changed`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from pistage.core.definition.document.findings import DocumentReport, StopError
from pistage.core.definition.planner.cache_warnings import check_caches_are_stored
from pistage.core.definition.planner.call_sites import CallSite, EnclosingCall
from pistage.core.definition.planner.calls import CallPlanner
from pistage.core.definition.planner.container_checks import check_containers, with_engine, without_containers
from pistage.core.definition.planner.dep_warnings import StorageUsers
from pistage.core.definition.planner.expansion import Expander, matrix_of
from pistage.core.definition.planner.graph import Needs, layers_of, needs_of
from pistage.core.definition.planner.image_warnings import check_clone_is_seen, check_image_is_used
from pistage.core.definition.planner.input_validation import (
    reject_env_injection,
    validate_run_inputs,
    with_assumed_texts,
    with_text_inputs,
)
from pistage.core.definition.planner.isolation import with_isolation_checked
from pistage.core.definition.planner.joined_pipelines import JoinedPipelines, with_sources_needed
from pistage.core.definition.planner.order_warnings import check_indentation, check_when_has_needs
from pistage.core.definition.planner.plan_parts import PlanParts
from pistage.core.definition.planner.plan_size import PlanSizeCounter
from pistage.core.definition.planner.reservation import reservation_of
from pistage.core.definition.planner.task_builder import PlanBudget, TaskBuilder
from pistage.core.definition.planner.task_concurrency import with_concurrency
from pistage.core.definition.planner.variants import plan_with_variants
from pistage.core.definition.planner.waits import with_wait
from pistage.core.definition.readers.artifacts_and_caches import FilesReader, names_of_artifacts
from pistage.core.definition.readers.builds import with_build_outputs
from pistage.core.definition.readers.captions import caption_field
from pistage.core.definition.readers.concurrency import concurrency_field
from pistage.core.definition.readers.conditions import ConditionResult, decide_when, evaluate_effects, evaluate_when
from pistage.core.definition.readers.images import check_images_in_use
from pistage.core.definition.readers.matrix import names_in_matrix, versions_in_matrix
from pistage.core.definition.readers.outputs import input_of
from pistage.core.definition.readers.retries import WITHOUT_FAILURES, check_growth
from pistage.core.definition.readers.tools import with_default_for_tools
from pistage.core.definition.readers.waits import has_key
from pistage.core.definition.repository.changes import UNKNOWN_CHANGES, PushMatcher
from pistage.core.definition.repository.checkouts import checkout_field
from pistage.core.definition.repository.filters import ChangedFiles, NameFilter
from pistage.core.definition.repository.job_paths import check_job_paths
from pistage.core.definition.repository.reuse import parameter_names, with_reuse
from pistage.core.definition.repository.splits import with_split
from pistage.core.definition.source.library import Library
from pistage.core.definition.source.parsing import Definition, TaskSource
from pistage.core.definition.templates.rendering import Renderer, SpecialValues
from pistage.core.definition.templates.runtime_expressions import LATE_NAMES, RuntimeNames, names_of_group
from pistage.core.definition.templates.scope import Scope
from pistage.core.definition.templates.upstream_values import public_parameters
from pistage.core.paths.matrix_values import has_matrix_values
from pistage.core.plans.calls import member_name
from pistage.core.plans.dependents import dependents_of
from pistage.core.plans.env_files import names_env, names_mask_or_summary
from pistage.core.plans.fingerprints import WHOLE_FILE
from pistage.core.plans.git import Checkout, GitEvent
from pistage.core.plans.plan import Compat, Concurrency, Retry, SequenceBlock, Task, When
from pistage.core.plans.runtime_expressions import LateKind, LateValue, Matrix
from pistage.core.plans.variants import and_variants
from pistage.core.values.nodes import NOT_IN_THE_DOCUMENT, MapNode, shortened
from pistage.value import replace


def plan_groups(definition: Definition, given: Scope, library: Library, renderer: Renderer) -> PlanParts:
    """Plan all tasks of the pipeline file being run, using the run's parameters in `given`."""
    report = definition.report
    sizes = PlanSizeCounter(library)
    sizes.check(definition)
    check_indentation(definition)
    validated_inputs = validate_run_inputs(definition.inputs, given, report, renderer)
    given = _with_free_text_marked(definition, validated_inputs, library, renderer)
    given = renderer.with_upstream(definition.node, definition.with_, given)  # adds `.after`, if the file reads it
    given = renderer.with_time(definition.node, definition.with_, given)  # adds `.schedule`, if the file reads it
    # Templates are rendered in `scope`, which adds the defaults under the file's `with`.
    scope = renderer.defaults(definition.with_, given, report, "with of the definition", definition.node.get("inputs"))
    scope = replace(scope, late=RuntimeNames())
    _warn_of_hidden_names(definition, scope)
    concurrency = _concurrency(definition, scope, renderer, library)
    # `may_share`: all masters support storing the parameters that a task's steps share only once.
    expander = Expander(library, renderer, PlanBudget(may_share=renderer.may_share))
    # `decide_when` is `evaluate_when`, but also records the condition in `renderer` for later checks.
    verdict = decide_when(definition.when, scope, renderer, report)
    use = CallSite(definition=definition, scope=scope, when=verdict.when).skipped(verdict.skip_reason)
    graph = JoinedPipelines()
    calls = CallPlanner(expander, sizes, graph, _plan_file)
    # A task of a called file also needs the caller's tasks whose outputs or artifacts it receives.
    planned = map(with_sources_needed, _plan_file(calls, use))
    # A task with `is_template` does not run itself: the run copies it for each item of a call's matrix. Such tasks go
    # last, and the order is otherwise kept.
    tasks = tuple(sorted(planned, key=lambda task: task.is_template))
    _refuse_repeated_names(definition, tasks)
    needs = {task.name: task.needs for task in tasks}
    tasks = _blocked_by_todos(tasks, needs)
    if library.is_of_repository:
        check_caches_are_stored(definition, tasks, library.commit)
    _check_effects(definition, tasks, scope, renderer)
    steps = (step for task in tasks for step in task.steps())
    if given.has_given_text and any(step.compat is Compat.GITHUB for step in steps):
        reject_env_injection(definition.inputs, validated_inputs, report)
    if definition.events is not None and definition.events.paths is not None:
        graph.paths[WHOLE_FILE] = definition.events.paths
    return PlanParts(
        tasks=with_isolation_checked(tasks, graph.action_uses, graph.declared_in),
        needs=needs,
        networks=graph.networks,
        volumes=graph.volumes,
        images_missing=tuple(expander.images_missing),
        concurrency=concurrency,
        parameters=public_parameters(scope, and_variants(tasks), renderer.secrets.values.values()),
        caption=caption_field(report, definition.node.get("title"), scope, renderer),
        paths=graph.paths,
        with_changed=frozenset(graph.with_changed),
        with_approve=frozenset(graph.with_approve),
    )


def _warn_of_hidden_names(definition: Definition, scope: Scope) -> None:
    """Warn about each parameter that has the name of a built-in value, such as `matrix`."""
    for name in LATE_NAMES & scope.entries.keys():
        at = definition.with_.keys.get(name) if definition.with_ is not None else None
        message = f"the parameter '{name}' hides the built-in '.{name}' in the templates of tasks"
        definition.report.warn(at or NOT_IN_THE_DOCUMENT, "hidden-name", message, "rename the parameter")


def _refuse_repeated_names(definition: Definition, tasks: Sequence[Task]) -> None:
    for name, count in Counter(task.name for task in tasks).items():
        if count > 1:
            message = f"a call adds a second task with the name '{shortened(name)}'"
            definition.report.error(definition.node, "repeated-name", message, "rename one of them")
            raise StopError


def _plan_file(calls: CallPlanner, use: CallSite) -> list[Task]:
    """Plan the tasks of the root file or of a called one, in file order and with their names in the run."""
    definition = use.definition
    library = calls.expander.library
    needs = needs_of(definition.groups, definition.report, definition.invalid_tasks)
    # Each file collects its own volumes, networks and uses of actions. `calls.graph.add` then adds them to the plan.
    expander = replace(
        calls.expander, volumes={}, networks={}, action_uses=[], declared_in={}, storage_users=StorageUsers()
    )
    use = expander.settled(use)  # reads the file's top-level settings
    groups = (
        _with_action(_with_outputs(_with_paths(one, use)), library, definition.report) for one in definition.groups
    )
    group_of = {group.name: group for group in groups}
    tasks_by_group = _plan_calls(calls, use, group_of, needs)
    plain_groups = [group for group in group_of.values() if group.call is None]
    files_for_paths = ChangedFiles(library.commit)
    matcher = _matcher_of(use, library)
    tasks = tuple(
        _task_if_changed(
            expander,
            _use_after_paths(use, group, files_for_paths),
            group,
            [group_of[one] for one in needs[group.name]],
            use.when,
            matcher=matcher,
        )
        for group in plain_groups
    )
    expander.check_shared_storage(use)
    # The calls already have their names in the run, but this check needs the names that the file uses.
    calls_as_written = [replace(call, name=name, needs=needs[name]) for name, (call, *_) in tasks_by_group.items()]
    without_todo = [task for task in tasks if not task.has_todo]
    check_when_has_needs(definition, [*without_todo, *calls_as_written])
    parts = PlanParts(
        tasks=tasks,
        needs=needs,
        networks=expander.networks,
        volumes=expander.volumes,
        concurrency=None,
        paths={group.name: group.paths for group in plain_groups if group.paths is not None},
        with_changed=frozenset(group.name for group in plain_groups if group.changed is not None),
        with_approve=frozenset(group.name for group in plain_groups if group.approve is not None),
    )
    added = calls.graph.add(use, parts, expander)
    for group, task in zip(plain_groups, added, strict=True):
        tasks_by_group[group.name] = [task]
    return [task for name in needs for task in tasks_by_group[name]]


def _plan_calls(
    calls: CallPlanner, use: CallSite, group_of: dict[str, TaskSource], needs: Needs
) -> dict[str, list[Task]]:
    """Plan the calls of a file, and return the tasks of each by its name.

    This also updates `group_of` with the outputs and artifacts that each call exports.
    """
    planned = {}
    library = calls.expander.library
    # Dependencies come first, because a call may read what the calls that it needs export.
    layers = layers_of(needs) if any(group.call for group in group_of.values()) else []
    ordered = [group_of[name] for layer in layers for name in layer]
    for group in ordered:
        if not group.call:
            continue
        needed = [group_of[one] for one in needs[group.name]]
        site = _in_group(use, group, needed)
        _with_limits(None, group, use.definition.report)  # only to report limits that lack a matrix
        tasks = calls.plan(site, group, _enclosing(calls.expander, site, group, needed))
        planned[group.name] = tasks
        is_known = all(one.call.pipeline not in library.missing for one in tasks if one.call)
        caller = tasks[0]
        exported = frozenset(caller.call.artifacts) if caller.call and is_known else None  # None means unknown
        group_of[group.name] = replace(group, outputs=caller.outputs, exported_artifacts=exported)
    return planned


def _enclosing(expander: Expander, use: CallSite, group: TaskSource, needed: Sequence[TaskSource]) -> EnclosingCall:
    """Return what the members of the call `group` inherit."""
    outer = use.call
    reader = FilesReader(use.definition.report, expander.renderer, use.scope)
    files = reader.of_group(None, group.files, None, _artifacts_of(needed)).files  # without artifacts and reports
    return replace(
        outer,
        name=member_name(outer.name, group.name),
        depth=outer.depth + 1,
        needs=outer.needs_of_member([member_name(outer.name, one.name) for one in needed]),
        files=(*outer.files, *(replace(one, task=member_name(outer.name, one.task)) for one in files)),
        paths=group.paths,
        checkout=_checkout(use, group, expander.library),
        has_events=outer.has_events or use.definition.events is not None,
    )


def _artifacts_of(needed: Sequence[TaskSource]) -> dict[str, frozenset[str] | None]:
    """Return the names of each task's artifacts, or None for a call whose pipeline could not be loaded."""
    return {one.name: one.exported_artifacts if one.call else names_of_artifacts(one.artifacts) for one in needed}


def _with_paths(group: TaskSource, use: CallSite) -> TaskSource:
    """Give a task the `paths` of the call that it belongs to, if that call has any."""
    if use.call.paths is None:
        return group
    if group.paths is not None:
        message = f"this task has 'paths', and so has the call '{shortened(use.call.name, 40)}'"
        use.definition.report.error(group.node, "set-twice", message, "remove one of them")
    return replace(group, paths=use.call.paths)


def _with_free_text_marked(definition: Definition, given: Scope, library: Library, renderer: Renderer) -> Scope:
    """Return the run's parameters, with the free-text inputs marked as untrusted.

    A user without push access may be able to set a free-text input. For a repository's file, users can set inputs only
    through a manual run or a schedule. If the file allows neither, lint does not assume that its inputs are untrusted.
    """
    if library.is_of_repository:
        is_manual = definition.events is not None and GitEvent.MANUAL in definition.events.filters
        given = with_text_inputs(definition.inputs, given, is_manual=is_manual)
        if not is_manual and definition.node.get("schedule") is None:
            return given
    return with_assumed_texts(definition.inputs, given, renderer, is_of_repository=library.is_of_repository)


def _check_effects(definition: Definition, tasks: Sequence[Task], scope: Scope, renderer: Renderer) -> None:
    """Report a pipeline that declares side effects (`effects`) although all its tasks have `reuse`.

    With `reuse`, a run can take a task's stored result instead of running the task, so the side effects might never
    happen.

    This is a "slip": an error in a newly submitted file, and a warning in a stored one. The empty `effect` keeps
    "it is ignored" out of that warning.
    """
    node = definition.node.get("effects")
    report = definition.report
    if node is None or not evaluate_effects(node, scope, renderer, report):
        return
    if all(task.reuse for task in tasks):
        message = "the pipeline has effects, but every task has 'reuse', so a reused result would skip them"
        report.slip(node, "not-reusable", message, "remove 'reuse' from the task that has the effects", effect="")


def _with_outputs(group: TaskSource) -> TaskSource:
    builds = [step.node for step in group.steps if step.build is not None or step.publish is not None]
    return replace(group, outputs=with_build_outputs(group.outputs, builds))


def _with_action(group: TaskSource, library: Library, report: DocumentReport) -> TaskSource:
    """Return the task `group` with `has_matrix_of_action` set: whether the task inherits an action's matrix.

    A task inherits a matrix if it has none of its own, and its only step calls a single-task action that has one. The
    flag is None if the action cannot be loaded.
    """
    if len(group.steps) != 1 or group.matrix is not None:
        return group
    step = group.steps[0]
    if step.dep is None:
        return group
    action = library.definition_of(step.dep, report, chain=(), remote=step.remote)
    if action is None:
        return replace(group, has_matrix_of_action=None)
    return replace(group, has_matrix_of_action=len(action.groups) == 1 and action.groups[0].matrix is not None)


def _use_after_paths(use: CallSite, group: TaskSource, changed: ChangedFiles) -> CallSite:
    """Mark `use` as skipped if no changed file matches the task's `paths`, unless those depend on its matrix."""
    paths = None if group.paths is None or has_matrix_values(group.paths.patterns) else group.paths
    return use.skipped(use.skip_reason or changed.reason_to_skip(paths))


def _matcher_of(use: CallSite, library: Library) -> PushMatcher | None:
    """Return the matcher for the run's `changed` filters, or None in lint and in a run without a commit.

    Report an error if the root file has a `changed` filter in `on`, and it is unknown whether that filter matches.
    """
    if library.commit is None or not library.is_strict:
        return None
    matcher = PushMatcher(library.commit)
    is_root_file = not use.chain
    events = use.definition.events if is_root_file else None
    if events and matcher.matches(events.changed.get(library.commit.git.event)) is None:
        use.definition.report.error(use.definition.node.keys["on"], "unknown-changes", UNKNOWN_CHANGES)
    return matcher


def _changed_filter(group: TaskSource, use: CallSite, renderer: Renderer) -> NameFilter | None:
    """Return the patterns of a task's `changed`, or None if it has none or its `unless` is true."""
    if group.changed is None:
        return None
    if group.changed.unless is None:
        return group.changed.files
    verdict = evaluate_when(group.changed.unless, use.scope, renderer, use.definition.report)
    if verdict.when is not None or verdict.late is not None:
        message = "'unless' must be a condition that is known before the run"
        hint = "move the rest to 'when'"
        use.definition.report.error(group.changed.unless, "bad-condition", message, hint)
    is_unless_true = verdict.skip_reason is None
    return None if is_unless_true else group.changed.files


def _task_if_changed(
    expander: Expander,
    use: CallSite,
    group: TaskSource,
    needed: Sequence[TaskSource],
    when: When | None,
    *,
    matcher: PushMatcher | None,
) -> Task:
    """Plan a task, and apply its `changed` unless a `when` skips the task anyway.

    The parameter `when` comes from the task's file, and is the default for the task's own.
    """
    files = _changed_filter(group, use, expander.renderer)
    if files is None or matcher is None:
        return _task(expander, use, group, needed, when)
    is_changed = matcher.matches(files)
    if is_changed:
        return _task(expander, use, group, needed, when)
    if is_changed is None:  # the changed files are unknown, so the task can be neither run nor skipped
        task = _task(expander, use, group, needed, when)
        return task if task.skip_reason or task.refusal else replace(task, refusal=UNKNOWN_CHANGES)
    # No changed file matches, so the task is skipped. If it has no other reason to be skipped, `matcher.guarded` makes
    # sure that the skip does not hide a failure of the same task in an earlier run.
    verdict = evaluate_when(group.when, _in_group(use, group, needed).scope, expander.renderer, use.definition.report)
    other_reason = use.skip_reason or verdict.skip_reason
    if not other_reason:
        expander.renderer.skips_unchanged = True  # the planner reports this as `has_unchanged_tasks`
    task = _task(expander, use.skipped(other_reason or matcher.reason_to_skip(files)), group, needed, when)
    return task if other_reason or task.refusal else matcher.guarded(task, files)


def _blocked_by_todos(tasks: Sequence[Task], needs: Needs) -> tuple[Task, ...]:
    """Return the tasks, changed so that none runs after a task with a `todo`, not even with `when: always`."""
    blocked = dependents_of([task.name for task in tasks if task.has_todo], needs)
    return tuple(replace(task, when=When.SUCCESS) if task.name in blocked else task for task in tasks)


def _checkout(use: CallSite, group: TaskSource, library: Library) -> Checkout | None:
    """Return a task's `checkout`, with the defaults of its file and its call. Only a repository's file gets one."""
    definition = use.definition
    # Do not even validate the key in a stored file that is not from a commit. It may have been stored by a release
    # that ignored `checkout`.
    if definition.report.forgives_slips and not library.is_of_repository:
        return None
    of_file = checkout_field(definition.report, definition.node.get("checkout"), use.call.checkout)
    of_group = checkout_field(definition.report, group.checkout, of_file)
    return of_group if library.is_of_repository else None


def _concurrency(definition: Definition, scope: Scope, renderer: Renderer, library: Library) -> Concurrency | None:
    """Render and read `concurrency`. The group's name may be a template, such as `deploy-{{ .env }}`."""
    node = definition.node.get("concurrency")
    rendered = None if node is None else renderer.node(node, scope, definition.report, SpecialValues.TEXT)
    return concurrency_field(definition.report, rendered, library.full_name(definition.name))


def _in_group(use: CallSite, group: TaskSource, needed: Sequence[TaskSource]) -> CallSite:
    """Return a copy of `use` in which templates can also read `.matrix` and `.needs` of the task `group`.

    `use` holds the parameters and settings with which the pipeline file is expanded. `needed` holds the task's
    dependencies, whose outputs appear under `.needs`.
    """
    may_split = not use.definition.report.lint_report.is_stored  # the release that stored it may have ignored `split`
    names = names_of_group(
        {one.name: one.outputs for one in needed},
        (one.name for one in needed if _has_jobs(one, may_split=may_split)),
        names_in_matrix(group.matrix),
        may_have_legs=(one.name for one in needed if one.has_matrix_of_action is None),
    )
    names = replace(
        names,
        with_runs=frozenset(one.name for one in needed if has_key(one.wait, "runs")),  # they wait for other runs
        calls=frozenset(one.name for one in needed if one.call is not None),
        unknown_calls=frozenset(name for name, artifacts in _artifacts_of(needed).items() if artifacts is None),
    )
    if use.scope.has_given_text:  # an output could pass that text on, unless it is one of the `closed` ones
        names = replace(names, closed=_outputs_without_free_text(needed))
    # `versions` has the matrix values that are misleading as numbers in a condition, such as the version 3.10.
    names = replace(names, versions=versions_in_matrix(group.matrix))
    return replace(use, scope=replace(use.scope, late=names))


def _outputs_without_free_text(needed: Sequence[TaskSource]) -> frozenset[tuple[str, ...]]:
    """Return the outputs that cannot hold free text, as paths below `.needs` such as ("build", "outputs", "count")."""
    return frozenset(
        (group.name, "outputs", output.name)
        for group in needed
        for output in group.outputs
        if not input_of(output).domain.is_free_text
    )


def _has_jobs(group: TaskSource, *, may_split: bool) -> bool:
    """Return whether a task has several jobs: by its own matrix, its action's matrix, or `split`."""
    has_matrix = group.matrix is not None or group.has_matrix_of_action
    return bool(has_matrix or (group.split and may_split))


def _task(
    expander: Expander, use: CallSite, group: TaskSource, needed: Sequence[TaskSource], when: When | None
) -> Task:
    """Plan a task, and its variants if it needs any."""

    def plan_one(site: CallSite, source: TaskSource) -> Task:
        return _one_task(expander, site, source, needed, when)

    return plan_with_variants(expander, use, group, plan_one)


def _one_task(
    expander: Expander, use: CallSite, group: TaskSource, needed: Sequence[TaskSource], when: When | None
) -> Task:
    """Plan a task, or one variant of it: expand its steps, assemble the `Task`, and apply its remaining keys."""
    use = _in_group(use, group, needed)
    builder = _builder_of(expander, use, group)
    expanded = expander.group(use, group, builder)
    if builder.todos:  # without dependencies, conditions or `may_fail`, so that nothing can delay or hide the failure
        return Task(name=group.name, body=SequenceBlock(children=()), contexts=(), refusal=builder.todos[0])
    skip_reason = use.skip_reason or expanded.verdict.skip_reason
    scope = replace(use.scope, is_skipped=skip_reason is not None)
    if not builder.takes_matrix:  # otherwise the matrix is that of the task's action
        builder.matrix = matrix_of(group, scope, use.definition.report, expander.renderer)
    builder.settle_constraints()  # adds the agent labels that steps with a runtime `when` require
    body = SequenceBlock(name=group.name, children=expanded.children)
    contexts = with_default_for_tools(builder.contexts, body.steps())
    if _knows_memory_limit(expander):  # warn if `retry.memory` has no limit to raise
        check_growth(use.definition.report, expanded.settings.retry, group.name, contexts)
    steps = () if expander.library.missing else tuple(body.steps())  # a missing action leaves some steps unknown
    file_keys = FilesReader(use.definition.report, expander.renderer, scope, steps=steps).of_group(
        group.artifacts, group.files, group.reports, _artifacts_of(needed)
    )
    matrix, late_lists = builder.matrix
    parameters = builder.shared_parameters()  # must precede reading `builder.late`, which this may extend
    task = Task(
        name=group.name,
        body=body,
        contexts=contexts,
        needs=_needs_in(use.scope),
        when=expanded.verdict.when or when or When.SUCCESS,
        skip_reason=skip_reason,
        services=tuple(builder.services.values()),
        parameters=parameters,
        constraints=tuple(builder.constraints),
        resources=reservation_of(body, contexts, builder.services.values()),
        outputs=group.outputs,
        artifacts=file_keys.artifacts,
        files=file_keys.files,
        reports=file_keys.reports,
        late=() if skip_reason else (*late_lists, *_late_values(builder, expanded.verdict), *file_keys.late),
        matrix=_with_limits(matrix, group, use.definition.report),
        may_fail=group.may_fail,
        names_env=names_env(body.steps()),  # whether a step may use $PISTAGE_ENV
        names_mask_or_summary=names_mask_or_summary(body.steps()),
        **builder.task_fields(expanded.settings, body),
    )
    full_name = f"{expander.library.full_name(use.definition.name, use.chain)}/{group.name}"
    task = with_concurrency(
        task, group.concurrency, scope, use.definition.report, renderer=expander.renderer, default_group=full_name
    )
    task = with_wait(task, group, scope, expander, use.definition.report)
    # These two change only a task whose steps all `publish`, and a task with `build` or `docker`, respectively.
    task = without_containers(task, use.definition.report, group.node, has_split=group.split is not None)
    task = with_engine(task, expanded.settings.workspace, use.definition.report, group.node)
    _check_containers(task, group, expanded.image, expander.renderer, use.definition.report)
    task = _with_reuse_and_split(task, group, expander, use.definition.report, builder)
    return _skipped_without_an_image(task) if expander.renderer.is_strict else task


def _needs_in(scope: Scope) -> tuple[str, ...]:
    """Return the names of a task's dependencies, which `_in_group` has recorded in its `scope`."""
    if scope.late is None:
        return ()
    return tuple(scope.late.needs or ())


def _knows_memory_limit(expander: Expander) -> bool:
    """Return whether the memory limit of the task being planned is final, so that it can be checked."""
    if expander.renderer.matrix.is_needed:  # the task still has placeholders for matrix values
        return False
    # In lint the limit may still come from a parameter, an action or a caller that is not known yet.
    unknown = (expander.renderer.needed, expander.library.missing, expander.images_missing)
    return expander.renderer.is_strict or not any(unknown)


def _builder_of(expander: Expander, use: CallSite, group: TaskSource) -> TaskBuilder:
    has_events = use.definition.events is not None or use.call.has_events
    return TaskBuilder(
        expander.budget,
        name=group.name,
        outputs=frozenset(one.name for one in group.outputs),
        artifacts=names_of_artifacts(group.artifacts),
        has_reports=group.reports is not None,
        has_reuse=group.reuse is not None,
        parameter_names=parameter_names(group.reuse, use.scope, use.definition.report),
        checkout=_checkout(use, group, expander.library),
        retry=WITHOUT_FAILURES if has_events else Retry(),  # with events in `on`, failures are not retried by default
        written_keys=frozenset(use.definition.node.entries).union(
            group.node.entries if isinstance(group.node, MapNode) else ()
        ),
        takes_matrix=bool(group.has_matrix_of_action),
    )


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


def _with_reuse_and_split(
    task: Task, group: TaskSource, expander: Expander, report: DocumentReport, builder: TaskBuilder
) -> Task:
    """Check the task's `paths`, and read its `reuse` and `split`. All may use the values of its matrix."""
    knows_matrix = expander.renderer.is_strict or not (expander.renderer.needed or expander.library.missing)
    if group.paths is not None and knows_matrix:
        check_job_paths(task, group.paths.patterns, "paths", group.node, report)
    # A task with variants still has placeholders. The effects of its actions are checked when each variant is planned.
    effects = [] if expander.renderer.matrix.is_needed else builder.actions_with_effects
    names = builder.parameter_names
    task = with_reuse(
        task, group.reuse, report, actions_with_effects=effects, knows_matrix=knows_matrix, parameters=names
    )
    base_matrix = task.matrix or Matrix(lists=(), max_parallel=group.max_parallel, fail_fast=group.fail_fast)
    split_task = with_split(task, group.split, base_matrix, report, is_run=expander.renderer.is_strict)
    if split_task.split is not None and knows_matrix:
        check_job_paths(task, split_task.split.patterns, "split.files", group.node, report)
    return split_task


def _check_containers(
    task: Task, group: TaskSource, image: str | None, renderer: Renderer, report: DocumentReport
) -> None:
    if report.lint_report.errors_count or not group.steps:
        return
    check_containers(task, report, group.node)
    check_image_is_used(group, task, image, report)
    check_clone_is_seen(group, task, report)
    if renderer.is_strict:
        check_images_in_use(task, report, group.node)


def _with_limits(matrix: Matrix | None, group: TaskSource, report: DocumentReport) -> Matrix | None:
    """Return the matrix with the task's `max_parallel` and `fail_fast` settings.

    If the matrix comes from a called action, the task's settings override the action's.
    """
    if matrix is not None:
        max_parallel = group.max_parallel or matrix.max_parallel
        fail_fast = group.fail_fast or matrix.fail_fast
        return replace(matrix, max_parallel=max_parallel, fail_fast=fail_fast)
    # `has_matrix_of_action` is None if the action is unknown. The task may then have a matrix after all.
    is_single = group.matrix is None and group.split is None and group.has_matrix_of_action is False
    if is_single and (group.max_parallel or group.fail_fast):
        report.error(group.node, "no-effect", "'max_parallel' and 'fail_fast' require a 'matrix'", "add one")
    return None


def _late_values(builder: TaskBuilder, verdict: ConditionResult) -> tuple[LateValue, ...]:
    """Return a task's runtime expressions, starting with its `when` if that can only be decided during the run."""
    condition = verdict.late
    if condition is not None:  # it is the template's text, and its attribute `late` has the form to evaluate
        return (LateValue(kind=LateKind.WHEN, text=condition.late), *builder.late)
    return tuple(builder.late)
