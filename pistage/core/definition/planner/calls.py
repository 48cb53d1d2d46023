"""Plans a task with `call`: plans the called pipeline as if it ran alone, and adds its tasks to the run.

The tasks of the called pipeline become the call's "members". A call with a matrix has one "item" for each combination
of values, and each item is a call without a matrix:

    ci                the calling task
    ci:linux          an item
    ci:linux/test     a member of that item: the task `test` of the called pipeline

If the items are known only during the run, or are too many, the plan has a single "template" item, `ci:*`, which the
run copies for each of them.

A call's "exports" are the outputs and artifacts of its members, under the names by which the caller reads them. A
"late" value is an expression that is evaluated during the run.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport, StopError
from pistage.core.definition.planner import call_checks
from pistage.core.definition.planner.call_sites import CallSite, EnclosingCall
from pistage.core.definition.planner.expansion import Expander, matrix_of
from pistage.core.definition.planner.graph import upstream_of
from pistage.core.definition.planner.isolation import ActionUse, shared_with_caller
from pistage.core.definition.planner.joined_pipelines import JoinedPipelines
from pistage.core.definition.planner.pipeline_json import plan_pipeline
from pistage.core.definition.planner.plan_size import PlanSizeCounter
from pistage.core.definition.readers.conditions import ConditionResult, decide_when
from pistage.core.definition.readers.matrix import LegValues, legs_of
from pistage.core.definition.repository.filters import NameFilter
from pistage.core.definition.source.parsing import Definition, TaskSource
from pistage.core.definition.templates.runtime_expressions import MATRIX, RuntimeNames, RuntimeString
from pistage.core.definition.templates.scope import Scope
from pistage.core.paths.matrix_values import pattern_for_job
from pistage.core.paths.patterns import PathPatternError
from pistage.core.plans.called_tasks import TEMPLATE_LABEL, written_in
from pistage.core.plans.calls import Call, Exports, free_name
from pistage.core.plans.plan import SequenceBlock, Task, When
from pistage.core.plans.resolved_tasks import texts_of
from pistage.core.plans.runtime_expressions import LateKind, LateValue
from pistage.core.plans.variants import and_variants
from pistage.core.values.json_writer import dumps
from pistage.core.values.nodes import MapNode, shortened
from pistage.value import Frozen, replace


class _CallingTask(Frozen):
    """A call that is to be planned: a task with `call`, or one item of its matrix."""

    file: CallSite  # the calling file
    source: TaskSource  # the task as it is written there
    inherited: EnclosingCall  # what the call's members get from it

    @property
    def name(self) -> str:
        """Return the call's full name in the run."""
        return self.inherited.name

    @property
    def outer_call(self) -> str:
        """Return the name of the call that added the calling file to the run, or "" in the root file."""
        return self.file.call.name

    @property
    def report(self) -> DocumentReport:
        return self.file.definition.report

    def skipped(self, reason: str | None) -> _CallingTask:
        """Return a copy in which everything is skipped, if there is a `reason`."""
        return replace(self, file=self.file.skipped(reason))

    def with_outer_call(self, values: Iterable[LateValue]) -> tuple[LateValue, ...]:
        """Record in each of `values` that it was written in the pipeline of `outer_call`."""
        return tuple(replace(value, text=written_in(self.outer_call, value.text)) for value in values)


class CallPlanner(Frozen, kw_only=False):
    """Plans the calls of a run.

    `plan_file` plans the tasks of one pipeline, and returns here for the calls among them. `graph` collects what all
    pipelines of the run declare.
    """

    expander: Expander
    sizes: PlanSizeCounter
    graph: JoinedPipelines
    plan_file: Callable[[CallPlanner, CallSite], list[Task]]

    def plan(self, use: CallSite, group: TaskSource, inner: EnclosingCall) -> list[Task]:
        """Plan the task `group` of the file `use`. `inner` is what its members inherit.

        Return the calling task, followed by all the tasks within it.
        """
        call = _CallingTask(file=use, source=group, inherited=inner)
        tasks = self._plan_matrix(call) if group.matrix else self._plan_single(call, called_by=call.outer_call)
        call_checks.check_may_fail(call.report, group, tasks, self.graph)
        return tasks

    def _plan_matrix(self, call: _CallingTask) -> list[Task]:
        """Plan a call with a matrix. Return the calling task, and then each item followed by its members."""
        renderer = self.expander.renderer
        # A skipped call must not evaluate its lists, so decide `when` first. That is impossible if it reads `.matrix`.
        if not renderer.reads(MATRIX, call.source.when):
            call = call.skipped(self._decide_when(call).skip_reason)
        matrix, late_lists = matrix_of(call.source, call.file.scope, call.report, renderer)
        combinations, count = legs_of(matrix, late={}) if matrix and not late_lists else ([], 0)
        call_checks.check_matrix_is_passed(call.report, call.source, renderer)

        # The calling task starts as a copy of the first item, which has the same exports.
        if not late_lists and count <= limits.PLANNED_ITEMS_MAX:
            # Plan every item now. Each evaluates its own conditions, so the calling task has no late values.
            inner_tasks = self._plan_items(call, combinations)
            draft = replace(inner_tasks[0], late=(), skip_reason=_common_skip(inner_tasks, call.name))
        else:
            # Plan one template. The calling task keeps the matrix and the condition, to evaluate them during the run.
            condition = self._decide_when(call)
            inner_tasks = self._plan_template_item(call)
            late = call.with_outer_call((*late_lists, *_late_conditions(condition)))
            draft = replace(inner_tasks[0], matrix=matrix, late=late, when=condition.when or inner_tasks[0].when)
        computed = matrix.computed if matrix else ()  # the lists that count as varying even if they have one value
        calling_task = _as_calling_task(draft, call, inner_tasks, computed=computed)

        # The calling task now has the `when`, so its items get the default.
        tasks = [calling_task]
        for task in inner_tasks:
            is_item = task.called_by == calling_task.name
            tasks.append(replace(task, when=When.SUCCESS) if is_item else task)
        return tasks

    def _plan_items(self, call: _CallingTask, combinations: Sequence[LegValues]) -> list[Task]:
        """Plan one item for each combination of the matrix, such as `{os: linux, python: 3.12}`.

        Without combinations, one placeholder item with unknown values is planned. Tasks that depend on the call need
        the placeholder to know which outputs and artifacts the call exports.
        """
        assert call.source.matrix is not None, "only a matrix has items"
        # Each item's parameter `.matrix` is a copy of this one, so that it counts as untrusted if the key `matrix`
        # reads untrusted text.
        written = MapNode(entries={MATRIX: call.source.matrix}, keys={})
        whole_matrix = self.expander.renderer.entries(written, call.file.scope, call.report, "the matrix")[MATRIX]
        is_placeholder = not combinations
        if is_placeholder and not whole_matrix.is_unknown:
            call = replace(call, file=call.file.skipped("its matrix has no items", is_filtered=True))
        is_unknown = whole_matrix.is_unknown or is_placeholder
        tasks: list[Task] = []
        for combination in combinations or [LegValues(values={})]:
            label = TEMPLATE_LABEL if is_placeholder else combination.label
            name = free_name(f"{call.name}:{label}", {task.name for task in tasks})
            paths = None if is_unknown else _paths_of_item(call, combination)
            parameter = replace(whole_matrix, value=combination.values, is_unknown=is_unknown)
            scope = replace(call.file.scope, entries={MATRIX: parameter, **call.file.scope.entries})
            item = _CallingTask(
                file=replace(call.file, scope=scope),
                source=replace(call.source, may_fail=combination.may_fail),
                inherited=replace(call.inherited, name=name, paths=paths),
            )
            tasks += self._plan_single(item, called_by=call.name, values=dumps(combination.values))
        return tasks

    def _plan_template_item(self, call: _CallingTask) -> list[Task]:
        """Plan the item that the state machine copies once the values of the matrix are known."""
        item = _CallingTask(
            file=call.file,
            source=replace(call.source, when=None, may_fail=False),
            inherited=replace(call.inherited, name=f"{call.name}:{TEMPLATE_LABEL}", is_template=True),
        )
        tasks = self._plan_single(item, called_by=call.name)
        call_checks.check_template_item(call.report, call.source, tasks, self.graph)
        return tasks

    def _plan_single(self, call: _CallingTask, called_by: str, values: str = "") -> list[Task]:
        """Plan a call without a matrix, or one item. Return its task, followed by its members.

        `called_by` names the call that it is a member of, or is "" in the root file. `values` is an item's matrix
        values as JSON.
        """
        source = call.source
        assert source.call is not None and source.call.dep is not None, "the task has no call"
        pipeline = source.call.dep.text
        chain = (*call.file.chain, pipeline)
        task_condition = self._decide_when(call)
        call = call.skipped(task_condition.skip_reason)
        callee = self.expander.library.pipeline_of(source.call.dep, call.report, call.file.chain, source.call.remote)
        self.sizes.add_call(callee, chain, call.report, source.node)

        # The `when` at the top of the called file. Its keyword goes to the members, and not to the calling task.
        callee_condition = ConditionResult()
        members = []
        if scope := self._scope_of_callee(call, callee):
            assert callee is not None, "a missing pipeline has no scope"
            call_checks.check_keys_of_runs(call.file.definition, source, callee)
            callee_condition = decide_when(callee.when, scope, self.expander.renderer, callee.report)
            called_file = CallSite(
                definition=callee,
                scope=scope,
                chain=chain,
                when=callee_condition.when,
                is_file=self.expander.library.is_file(pipeline),
                call=call.inherited,
            )
            called_file = called_file.skipped(call.file.skip_reason, is_filtered=call.file.is_filtered)
            members = self._plan_members(called_file.skipped(callee_condition.skip_reason))
        call_checks.check_deployments(call.report, source, members)

        direct = _direct_members(call.name, members)
        outputs = exports_of({key: [output.name for output in member.outputs] for key, member in direct.items()})
        artifacts = exports_of({key: _artifact_names(member) for key, member in direct.items()})
        declared = {(key, output.name): output for key, member in direct.items() for output in member.outputs}
        has_paths = bool(call.inherited.paths)
        task = Task(
            name=call.name,
            body=SequenceBlock(children=()),
            contexts=(),
            needs=(*call.inherited.needs, *(member.name for member in direct.values())),
            when=task_condition.when or call.file.when or When.SUCCESS,
            skip_reason=call.file.skip_reason or _common_skip(members, call.name),
            outputs=tuple(replace(declared[origin], name=export) for export, origin in outputs.items()),
            late=call.with_outer_call(_late_conditions(task_condition, callee_condition)),
            may_fail=source.may_fail,
            call=Call(pipeline=pipeline, values=values, has_paths=has_paths, outputs=outputs, artifacts=artifacts),
            called_by=called_by or None,
            is_template=call.inherited.is_template,
        )
        return [task, *members]

    def _decide_when(self, call: _CallingTask) -> ConditionResult:
        return decide_when(call.source.when, call.file.scope, self.expander.renderer, call.report, may_be_list=True)

    def _scope_of_callee(self, call: _CallingTask, callee: Definition | None) -> Scope | None:
        """Return the parameters of the called pipeline, or None if it could not be loaded."""
        file = call.file
        step = call.source.call  # the keys `call` and `with`
        assert step is not None, "the task has no call"
        # In a template item, the runtime expressions in `with` get the matrix values of each copy. That does not apply
        # to a call further inside a template.
        is_template_item = call.inherited.is_template and not file.call.is_template
        arguments = {}
        for key, argument in self.expander.arguments(file, step, file.scope, "with of the call").items():
            value = argument.value
            if isinstance(value, RuntimeString):
                value = RuntimeString(written_in(call.outer_call, value.late, reads_item=is_template_item))
            arguments[key] = replace(argument, value=value, is_binding=False)  # a nested `with` may override it
        if callee is None:
            return None
        scope = self.expander.scope_of_callee(file, step, file.scope, callee, arguments)
        # Unlike an action, a called pipeline may have runtime expressions, so `late` is empty rather than None.
        # `has_given_text` says whether this run received free text as an input, so it holds in every file of the run.
        return replace(scope, late=RuntimeNames(), has_given_text=file.scope.has_given_text)

    def _plan_members(self, site: CallSite) -> list[Task]:
        """Plan the called pipeline, and record an `ActionUse` for each of its tasks.

        A secret can be bound to the called pipeline. The record says whether the caller passes in anything with which
        it could get at such a secret. A task's `variants` are what its matrix jobs run, and each gets its own record.
        """
        injected = self.expander.renderer.scripts.injected
        injected_before = len(injected)
        action = site.chain[-1]
        tasks = self.plan_file(self, site) if site.definition.groups else self._plan_json(site)
        # Planning has appended the values from the caller that became code in the called pipeline.
        newly_injected = injected[injected_before:]
        # Describe what the caller passes in, or use "" if the called pipeline is isolated from it.
        if site.call.files:
            passed_in = "'files'"
        elif newly_injected:
            passed_in = f"shell syntax or an image in '{shortened(newly_injected[0].name, 40)}'"
        else:
            passed_in = shared_with_caller(and_variants(tasks), action)
        for task in tasks:
            all_steps = range(1, len([*task.steps()]) + 1)  # steps are numbered from 1
            action_use = ActionUse(action=action, task=task.name, steps=all_steps, given=passed_in)
            if task.variants:
                self.graph.action_uses += [replace(action_use, variant=index) for index in range(len(task.variants))]
            else:
                self.graph.action_uses += [action_use]
        return tasks

    def _plan_json(self, site: CallSite) -> list[Task]:
        """Plan a called file that is in the pipeline JSON dialect. Such a file has no `groups` (parsed tasks)."""
        definition = site.definition
        scope = replace(site.scope, late=None)  # its templates can read no task outputs or matrix variables
        parts = plan_pipeline(
            definition.node,
            definition.report,
            scope,
            self.expander.renderer,
            self.expander.budget,
            gets_files=bool(site.call.files),
        )
        if parts is None:
            raise StopError
        start = parts.start_node.text if parts.start_node else ""
        before_start = upstream_of(start, parts.needs) if start in parts.needs else ()
        reason = f"the pipeline starts at '{start}', which comes after it"
        tasks = tuple(replace(one, skip_reason=reason) if one.name in before_start else one for one in parts.tasks)
        paths = dict.fromkeys(parts.needs, site.call.paths) if site.call.paths else {}
        return self.graph.add(site, replace(parts, tasks=tasks, paths=paths))


def exports_of(names: Mapping[str, Iterable[str]]) -> Exports:
    """Export the names that the members declare. A name that several of them declare becomes `TASK/NAME`.

    For example, `{"a": ["x", "y"], "b": ["y"]}` gives `{"x": ("a", "x"), "a/y": ("a", "y"), "b/y": ("b", "y")}`.
    """
    pairs = [(task, name) for task, own in names.items() for name in own]
    counts = Counter(name for _, name in pairs)
    exported_as = dict[tuple[str, str], str]()
    taken: set[str] = set()
    # A member that is itself a call may declare a name of the form `TASK/NAME`. Names with fewer slashes go first, so
    # that such a name is found in `taken` if it clashes, and gets a prefix too.
    for task, name in sorted(pairs, key=lambda pair: pair[1].count("/")):
        exported_as[task, name] = name if counts[name] == 1 and name not in taken else f"{task}/{name}"
        taken.add(exported_as[task, name])
    return {exported_as[pair]: pair for pair in pairs}


def _as_calling_task(
    draft: Task, call: _CallingTask, inner_tasks: Sequence[Task], *, computed: tuple[str, ...]
) -> Task:
    """Turn `draft`, a copy of a matrix call's first item, into the calling task."""
    assert draft.call is not None, "an item is a call"
    source = call.source
    matrix_call = replace(draft.call, has_items=True, values="", has_paths=False, computed=computed)
    item_names = [task.name for task in inner_tasks if task.called_by == call.name]
    return replace(
        draft,
        name=call.name,
        needs=(*call.inherited.needs, *item_names),
        may_fail=source.may_fail,
        call=replace(matrix_call, max_parallel=source.max_parallel, fail_fast=source.fail_fast),
        called_by=call.outer_call or None,
        is_template=call.file.call.is_template,
    )


def _direct_members(call: str, members: Sequence[Task]) -> dict[str, Task]:
    """Return the members of `call`, without those of nested calls, by short name: `ci/test` has the key `test`."""
    return {one.name[len(call) + 1 :]: one for one in members if one.called_by == call}


def _late_conditions(*conditions: ConditionResult) -> list[LateValue]:
    """Return those of `conditions` that can be evaluated only during the run."""
    expressions = [condition.late for condition in conditions if condition.late is not None]
    return [LateValue(kind=LateKind.WHEN, text=expression.late) for expression in expressions]


def _common_skip(tasks: Sequence[Task], call: str) -> str | None:
    """Return a reason to skip `call` if all of its members are skipped."""
    reasons = [one.skip_reason for one in tasks if one.called_by == call]
    return reasons[0] if reasons and None not in reasons else None


def _artifact_names(task: Task) -> Iterable[str]:
    return task.call.artifacts if task.call else [one.name for one in task.artifacts]


def _paths_of_item(call: _CallingTask, combination: LegValues) -> NameFilter | None:
    """Return the call's `paths` filter, with one item's matrix values filled in."""
    if call.source.paths is None:
        return call.inherited.paths
    try:
        patterns = call.source.paths.patterns
        return NameFilter(tuple(pattern_for_job(pattern, texts_of(combination.values)) for pattern in patterns))
    except PathPatternError as error:
        call.report.error(call.source.node, "bad-path", f"a pattern of 'paths' {error}", error.hint)
        return None
