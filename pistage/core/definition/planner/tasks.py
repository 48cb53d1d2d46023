"""Planner for pipeline files with `tasks` or `run`: turns the root file and the files that it calls into tasks.

`plan_groups` renders the root file's settings and checks the finished plan. `_plan_file` plans the tasks of one file,
in the context of a `CallSite`, which holds the file's parameters and settings.

Each task that a file writes is a `TaskSource`. A plain one becomes one `Task` (see `single_task`). One with `call`
becomes several: first the call itself, and then its members, which are the tasks of the called file. `CallPlanner`
plans those by calling `_plan_file` again. Older public names, such as `Definition.groups`, call a task a "group".
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from pistage.core.definition.document.findings import DocumentReport, StopError
from pistage.core.definition.planner.cache_warnings import check_caches_are_stored
from pistage.core.definition.planner.call_sites import CallSite, EnclosingCall
from pistage.core.definition.planner.calls import CallPlanner
from pistage.core.definition.planner.changed_tasks import matcher_of, plan_task_if_changed
from pistage.core.definition.planner.dep_warnings import StorageUsers
from pistage.core.definition.planner.expansion import Expander
from pistage.core.definition.planner.gates import with_gates
from pistage.core.definition.planner.graph import Needs, layers_of, needs_of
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
from pistage.core.definition.planner.single_task import (
    artifact_names_of,
    checkout_of,
    site_of_task,
    with_matrix_limits,
)
from pistage.core.definition.planner.task_builder import PlanBudget
from pistage.core.definition.readers.artifacts_and_caches import FilesReader
from pistage.core.definition.readers.builds import with_build_outputs
from pistage.core.definition.readers.captions import caption_field
from pistage.core.definition.readers.concurrency import concurrency_field
from pistage.core.definition.readers.conditions import decide_when, evaluate_effects
from pistage.core.definition.repository.filters import ChangedFiles
from pistage.core.definition.source.library import Library
from pistage.core.definition.source.parsing import Definition, TaskSource
from pistage.core.definition.templates.rendering import Renderer, SpecialValues
from pistage.core.definition.templates.runtime_expressions import LATE_NAMES, RuntimeNames
from pistage.core.definition.templates.scope import Scope
from pistage.core.definition.templates.upstream_values import public_parameters
from pistage.core.paths.matrix_values import has_matrix_values
from pistage.core.plans.calls import member_name
from pistage.core.plans.dependents import dependents_of
from pistage.core.plans.fingerprints import WHOLE_FILE
from pistage.core.plans.git import GitEvent
from pistage.core.plans.plan import Compat, Concurrency, Task, When
from pistage.core.plans.variants import and_variants
from pistage.core.values.nodes import NOT_IN_THE_DOCUMENT, shortened
from pistage.value import replace


def plan_groups(definition: Definition, given: Scope, library: Library, renderer: Renderer) -> PlanParts:
    """Plan all tasks of the pipeline file being run, using the run's parameters in `given`."""
    report = definition.report
    sizes = PlanSizeCounter(library)
    sizes.check(definition)
    check_indentation(definition)
    validated_inputs = validate_run_inputs(definition.inputs, given, report, renderer)
    parameters = _with_free_text_marked(definition, validated_inputs, library, renderer)
    parameters = renderer.with_upstream(definition.node, definition.with_, parameters)  # adds `.after`, if it is read
    parameters = renderer.with_time(definition.node, definition.with_, parameters)  # adds `.schedule`, if it is read
    # Templates are rendered in `scope`, which adds the defaults under the file's `with`.
    scope = renderer.defaults(
        definition.with_, parameters, report, "with of the definition", definition.node.get("inputs")
    )
    scope = replace(scope, late=RuntimeNames())
    _warn_of_hidden_names(definition, scope)
    concurrency = _file_concurrency(definition, scope, renderer, library)
    # `may_share`: all masters support storing the parameters that a task's steps share only once.
    expander = Expander(library, renderer, PlanBudget(may_share=renderer.may_share))
    # `decide_when` is `evaluate_when`, but also records the condition in `renderer` for later checks.
    verdict = decide_when(definition.when, scope, renderer, report)
    site = CallSite(definition=definition, scope=scope, when=verdict.when).skipped(verdict.skip_reason)
    graph = JoinedPipelines()
    calls = CallPlanner(expander, sizes, graph, _plan_file)
    # A task of a called file also needs the caller's tasks whose outputs or artifacts it receives.
    planned = map(with_sources_needed, _plan_file(calls, site))
    # A task with `is_template` does not run itself: the run copies it for each item of a call's matrix. Such tasks go
    # last, and the order is otherwise kept.
    tasks = tuple(sorted(planned, key=lambda task: task.is_template))
    _refuse_repeated_names(definition, tasks)
    needs = {task.name: task.needs for task in tasks}
    tasks = with_gates(_blocked_by_todos(tasks, needs), graph.skipped_gates, report, definition.node)
    if library.is_of_repository:
        check_caches_are_stored(definition, tasks, library.commit)
    _check_effects(definition, tasks, scope, renderer)
    steps = (step for task in tasks for step in task.steps())
    has_free_text_input = parameters.has_given_text
    if has_free_text_input and any(step.compat is Compat.GITHUB for step in steps):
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
        action_uses=tuple(graph.action_uses),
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


def _plan_file(calls: CallPlanner, site: CallSite) -> list[Task]:
    """Plan the tasks of the root file or of a called one, in file order and with their names in the run.

    The calls are planned first, because the other tasks may read what they export.
    """
    definition = site.definition
    library = calls.expander.library
    needs = needs_of(definition.groups, definition.report, definition.invalid_tasks)
    # Each file collects its own volumes, networks and uses of actions. `calls.graph.add` then adds them to the plan.
    expander = replace(
        calls.expander,
        volumes={},
        networks={},
        action_uses=[],
        declared_in={},
        storage_users=StorageUsers(),
        skipped_gates=set(),
    )
    site = expander.settled(site)  # reads the file's top-level settings
    sources = {source.name: _completed_source(source, site, library) for source in definition.groups}
    tasks_by_source = _plan_calls(calls, site, sources, needs)
    plain_sources = [source for source in sources.values() if source.call is None]
    files_for_paths = ChangedFiles(library.commit)
    matcher = matcher_of(site, library)
    tasks: list[Task] = []
    for source in plain_sources:
        task_site = _site_after_paths(site, source, files_for_paths)
        needed = [sources[name] for name in needs[source.name]]
        tasks.append(plan_task_if_changed(expander, task_site, source, needed, matcher))
    expander.check_shared_storage(site)
    # The calls already have their names in the run, but this check needs the names that the file uses.
    calls_as_written = [replace(call, name=name, needs=needs[name]) for name, (call, *_) in tasks_by_source.items()]
    without_todo = [task for task in tasks if not task.has_todo]
    check_when_has_needs(definition, [*without_todo, *calls_as_written])
    parts = PlanParts(
        tasks=tuple(tasks),
        needs=needs,
        networks=expander.networks,
        volumes=expander.volumes,
        concurrency=None,
        paths={source.name: source.paths for source in plain_sources if source.paths is not None},
        with_changed=frozenset(source.name for source in plain_sources if source.changed is not None),
        with_approve=frozenset(source.name for source in plain_sources if source.approve is not None),
    )
    added = calls.graph.add(site, parts, expander)
    for source, task in zip(plain_sources, added, strict=True):
        tasks_by_source[source.name] = [task]
    return [task for name in needs for task in tasks_by_source[name]]


def _plan_calls(
    calls: CallPlanner, site: CallSite, sources: dict[str, TaskSource], needs: Needs
) -> dict[str, list[Task]]:
    """Plan the calls of a file, and return the tasks of each by its name.

    This also updates `sources` with the outputs and artifacts that each call exports.
    """
    planned = {}
    library = calls.expander.library
    # Dependencies come first, because a call may read what the calls that it needs export.
    layers = layers_of(needs) if any(source.call for source in sources.values()) else []
    ordered = [sources[name] for layer in layers for name in layer]
    for source in ordered:
        if not source.call:
            continue
        needed = [sources[one] for one in needs[source.name]]
        call_site = site_of_task(site, source, needed)
        with_matrix_limits(None, source, site.definition.report)  # only to report limits that lack a matrix
        tasks = calls.plan(call_site, source, _enclosing_call(calls.expander, call_site, source, needed))
        planned[source.name] = tasks
        is_known = all(one.call.pipeline not in library.missing for one in tasks if one.call)
        caller = tasks[0]
        exported = frozenset(caller.call.artifacts) if caller.call and is_known else None  # None means unknown
        sources[source.name] = replace(source, outputs=caller.outputs, exported_artifacts=exported)
    return planned


def _enclosing_call(
    expander: Expander, site: CallSite, source: TaskSource, needed: Sequence[TaskSource]
) -> EnclosingCall:
    """Return what the members of the call `source` inherit."""
    outer = site.call
    effects = site.definition.node.get("effects")
    reader = FilesReader(site.definition.report, expander.renderer, site.scope)
    files = reader.of_group(None, source.files, None, artifact_names_of(needed)).files  # without artifacts and reports
    return replace(
        outer,
        name=member_name(outer.name, source.name),
        depth=outer.depth + 1,
        needs=outer.needs_of_member([member_name(outer.name, one.name) for one in needed]),
        files=(*outer.files, *(replace(one, task=member_name(outer.name, one.task)) for one in files)),
        paths=source.paths,
        checkout=checkout_of(site, source, expander.library),
        has_events=outer.has_events or site.definition.events is not None,
        has_effects=outer.has_effects or evaluate_effects(effects, site.scope, expander.renderer),
    )


def _completed_source(source: TaskSource, site: CallSite, library: Library) -> TaskSource:
    """Add what a task has without writing it: its call's `paths`, its builds' outputs, and its action's matrix."""
    source = _with_paths_of_call(source, site)
    builds = [step.node for step in source.steps if step.build is not None or step.publish is not None]
    source = replace(source, outputs=with_build_outputs(source.outputs, builds))
    return _with_matrix_of_action(source, library, site.definition.report)


def _with_paths_of_call(source: TaskSource, site: CallSite) -> TaskSource:
    """Give a task the `paths` of the call that it belongs to, if that call has any."""
    if site.call.paths is None:
        return source
    if source.paths is not None:
        message = f"this task has 'paths', and so has the call '{shortened(site.call.name, 40)}'"
        site.definition.report.error(source.node, "set-twice", message, "remove one of them")
    return replace(source, paths=site.call.paths)


def _with_free_text_marked(definition: Definition, parameters: Scope, library: Library, renderer: Renderer) -> Scope:
    """Return the run's parameters, with the free-text inputs marked as untrusted.

    A free-text input can hold any string, and so could inject code. A user without push access may be able to set it.
    For a repository's file, users can set inputs only through a manual run or a schedule. If the file allows neither,
    lint does not assume that its inputs are untrusted.
    """
    if library.is_of_repository:
        is_manual = definition.events is not None and GitEvent.MANUAL in definition.events.filters
        parameters = with_text_inputs(definition.inputs, parameters, is_manual=is_manual)
        if not is_manual and definition.node.get("schedule") is None:
            return parameters
    return with_assumed_texts(definition.inputs, parameters, renderer, is_of_repository=library.is_of_repository)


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


def _with_matrix_of_action(source: TaskSource, library: Library, report: DocumentReport) -> TaskSource:
    """Return the task `source` with `has_matrix_of_action` set: whether the task inherits an action's matrix.

    A task inherits a matrix if it has none of its own, and its only step calls a single-task action that has one. The
    flag is None if the action cannot be loaded.
    """
    if len(source.steps) != 1 or source.matrix is not None:
        return source
    step = source.steps[0]
    if step.dep is None:
        return source
    action = library.definition_of(step.dep, report, chain=(), remote=step.remote)
    if action is None:
        return replace(source, has_matrix_of_action=None)
    return replace(source, has_matrix_of_action=len(action.groups) == 1 and action.groups[0].matrix is not None)


def _site_after_paths(site: CallSite, source: TaskSource, changed: ChangedFiles) -> CallSite:
    """Mark `site` as skipped if no changed file matches the task's `paths`, unless those depend on its matrix."""
    paths = None if source.paths is None or has_matrix_values(source.paths.patterns) else source.paths
    return site.skipped(site.skip_reason or changed.reason_to_skip(paths), is_filtered=True)


def _blocked_by_todos(tasks: Sequence[Task], needs: Needs) -> tuple[Task, ...]:
    """Return the tasks, changed so that none runs after a task with a `todo`, not even with `when: always`.

    A `todo` marks what `pistage import` could not convert, and makes its task fail.
    """
    blocked = dependents_of([task.name for task in tasks if task.has_todo], needs)
    return tuple(replace(task, when=When.SUCCESS) if task.name in blocked else task for task in tasks)


def _file_concurrency(definition: Definition, scope: Scope, renderer: Renderer, library: Library) -> Concurrency | None:
    """Render and read the file's `concurrency`. Its group's name may be a template, such as `deploy-{{ .env }}`."""
    node = definition.node.get("concurrency")
    rendered = None if node is None else renderer.node(node, scope, definition.report, SpecialValues.TEXT)
    return concurrency_field(definition.report, rendered, library.full_name(definition.name))
