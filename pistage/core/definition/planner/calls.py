"""Planner for tasks with `call`: plans the called pipeline as if it ran alone, and adds its tasks to the run.

The tasks of the called pipeline become the call's "members": in a call `ci`, the task `test` is named `ci/test`. The
members of a call with a matrix are "items", such as `ci:linux`, each of which is a call without a matrix. If the items
are known only during the run, or are too many, the plan has one "template" item, `ci:*`, which is copied for each.

Throughout, `use` is the calling file, `group` is the calling task as it is written there, and `inner` is what the
call's members inherit. `inner.name` is the name of the call being planned, whereas `use.call.name` is that of the call
around the calling file, or "" in the root file. A "late" value is an expression that is evaluated during the run. A
call's "exports" are the outputs and artifacts of its members, under the names by which the caller reads them.

- `use.chain` lists the names in each `call` or `dep` that leads to the calling file, outermost first.
- `use.skipped(reason)` returns a copy of `use` in which everything is skipped, or `use` itself if `reason` is None.
- `use.when` is the keyword at the top of the calling file, such as `failure`, if it has one.
- `site` is the called file, and so becomes the `use` of the calls in that file.
- `written_in(call, text)` records in a late expression the call in whose pipeline it was written.

The attribute `late` has a different meaning on each class:

- `Task.late` lists the task's late values.
- `ConditionResult.late` is a `RuntimeString` if the condition is late, and `RuntimeString.late` is its text.
- `Scope.late` has the names that late values may read, or is None if late values are not allowed.

`Task.is_template` refers to the template item, whereas the function `is_template` tests a string for `{{ … }}`.
`Task.deploys` names an environment, and is set by the key `deploys` or `retires`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.findings import StopError
from pistage.core.definition.keys.levels import OF_WHOLE_RUNS
from pistage.core.definition.planner.call_sites import CallSite, EnclosingCall
from pistage.core.definition.planner.expansion import Expander, matrix_of
from pistage.core.definition.planner.graph import upstream_of
from pistage.core.definition.planner.isolation import ActionUse, shared_with_caller
from pistage.core.definition.planner.joined_pipelines import JoinedPipelines
from pistage.core.definition.planner.pipeline_json import plan_pipeline
from pistage.core.definition.planner.plan_size import PlanSizeCounter
from pistage.core.definition.readers.conditions import ConditionResult, decide_when
from pistage.core.definition.readers.matrix import LegValues, legs_of, merged_items, names_in_matrix
from pistage.core.definition.repository.filters import NameFilter
from pistage.core.definition.repository.remote_files import is_commit_id
from pistage.core.definition.source.parsing import Definition, TaskSource
from pistage.core.definition.templates.runtime_expressions import MATRIX, RuntimeNames, RuntimeString
from pistage.core.definition.templates.scope import Scope
from pistage.core.definition.templates.template import is_template
from pistage.core.paths.matrix_values import pattern_for_job
from pistage.core.paths.patterns import PathPatternError
from pistage.core.plans.called_tasks import TEMPLATE_LABEL, written_in
from pistage.core.plans.calls import Call, Exports, free_name, tasks_within
from pistage.core.plans.plan import SequenceBlock, Task, When
from pistage.core.plans.resolved_tasks import texts_of
from pistage.core.plans.runtime_expressions import LateKind, LateValue
from pistage.core.plans.variants import and_variants
from pistage.core.values.json_writer import dumps
from pistage.core.values.nodes import MapNode, ScalarNode, shortened, walk_nodes
from pistage.core.values.parameters import loads
from pistage.value import Frozen, replace

_PER_ITEM_HINT: Final = f"write at most {limits.PLANNED_ITEMS_MAX} items in the file, or pass them as a parameter"


class CallPlanner(Frozen, kw_only=False):
    """Plans the calls of a run. Each method returns a call, followed by all the tasks within it.

    `plan_file` plans the tasks of one pipeline, and returns here for the calls among them. `graph` collects what all
    pipelines of the run declare. For example, `graph.with_changed` names the tasks that have the key `changed`.
    """

    expander: Expander
    sizes: PlanSizeCounter
    graph: JoinedPipelines
    plan_file: Callable[[CallPlanner, CallSite], list[Task]]

    def plan(self, use: CallSite, group: TaskSource, inner: EnclosingCall) -> list[Task]:
        """Plan the task `group` of the file `use`. `inner` is what its members inherit."""
        tasks = (
            self._plan_matrix(use, group, inner)
            if group.matrix
            else self._plan_single(use, group, inner, called_by=use.call.name)
        )
        self._check_may_fail(use, group, tasks)
        return tasks

    def _check_may_fail(self, use: CallSite, group: TaskSource, tasks: Sequence[Task]) -> None:
        """Report each task with `approve`, `deploys` or `changed` that is within a call that may fail."""
        calling_task = tasks[0]
        # The calling task keeps its matrix only if its items are copied from a template during the run. If any row of
        # the matrix's `include` sets `may_fail`, any of those copies might get it.
        rows = loads(calling_task.matrix.include) if calling_task.matrix else []
        row_may_fail = any("may_fail" in row for row in rows)
        calls = (one for one in tasks if one.call)
        calls_that_may_fail = {one.name for one in calls if one.may_fail or row_may_fail}
        within = tasks_within(calls_that_may_fail, {one.name: one.called_by for one in tasks})
        for task in tasks:
            if task.name not in within or task.skip_reason is not None:
                continue
            if task.approval or task.deploys or task.name in self.graph.with_changed:
                message = f"'may_fail' would bypass the 'approve', 'deploys' or 'changed' of '{shortened(task.name)}'"
                use.definition.report.error(group.node, "conflicting-keys", message, "move it to the called tasks")

    def _plan_matrix(self, use: CallSite, group: TaskSource, inner: EnclosingCall) -> list[Task]:
        """Plan a call with a matrix. The calling task is derived from its first item, which has the same exports.

        `within` holds each item, followed by the tasks in that item.
        """
        report = use.definition.report
        renderer = self.expander.renderer
        # A skipped call must not evaluate its lists, so decide `when` first. That is impossible if it reads `.matrix`.
        if not renderer.reads(MATRIX, group.when):
            use = use.skipped(self._decide_when(use, group).skip_reason)
        matrix, late_lists = matrix_of(group, use.scope, report, renderer)
        legs, count = legs_of(matrix, late={}) if matrix and not late_lists else ([], 0)
        self._check_values_are_passed(use, group)
        if not late_lists and count <= limits.PLANNED_ITEMS_MAX:
            # Plan every item now. Each evaluates its own conditions, so the calling task has no late values.
            if matrix and legs:
                for message in merged_items(matrix, late={}):
                    report.warn(group.node, "merged-items", message, "add a field that tells them apart, such as an id")
            within = self._items(use, group, inner, legs)
            first_item = replace(within[0], late=(), skip_reason=_common_skip(within, inner.name))
        else:
            # Plan one template. The calling task keeps the matrix and the condition, to evaluate them during the run.
            verdict = self._decide_when(use, group)
            within = self._templates(use, group, inner)
            expressions = (*late_lists, *_conditions(verdict))
            late = (replace(one, text=written_in(use.call.name, one.text)) for one in expressions)
            first_item = replace(within[0], matrix=matrix, late=tuple(late), when=verdict.when or within[0].when)
        computed = matrix.computed if matrix else ()  # the lists that count as varying even if they have one value
        task = _as_calling_task(first_item, use, group, inner, within, computed=computed)
        # The calling task now has the `when`, so its items get the default.
        within = [replace(one, when=When.SUCCESS) if one.called_by == task.name else one for one in within]
        return [task, *within]

    def _check_values_are_passed(self, use: CallSite, group: TaskSource) -> None:
        """Warn about a matrix whose items would all be equal, because a called pipeline does not see `.matrix`."""
        assert group.call is not None and group.matrix is not None, "the task is a call with a matrix"
        nodes = walk_nodes(group.call.with_) if group.call.with_ else ()
        templates = [one.text for one in nodes if isinstance(one, ScalarNode) and is_template(one.text)]
        names = sorted(names_in_matrix(group.matrix))
        if names and not any(MATRIX in self.expander.renderer.names_in(text) for text in templates):
            message = "this call passes no value of its matrix, so all of its items do the same"
            passed = ", ".join(f"{name}: '{{{{ .matrix.{name} }}}}'" for name in names)
            use.definition.report.warn(group.matrix, "unused-matrix", message, f"add with: {{{passed}}}")

    def _items(self, use: CallSite, group: TaskSource, inner: EnclosingCall, legs: Sequence[LegValues]) -> list[Task]:
        """Plan one item for each of `legs`, which are the matrix's combinations, such as `{os: linux, python: 3.12}`.

        Each item gets its values as the parameter `.matrix`. The parameter is a copy of `entry`, the rendered `matrix`
        key, so that the values count as untrusted if the key reads untrusted text.

        If `legs` is empty, one placeholder item with unknown values is planned. Tasks that depend on the call need the
        placeholder to know which outputs and artifacts the call exports.
        """
        assert group.matrix is not None, "only a matrix has items"
        renderer = self.expander.renderer
        written = MapNode(entries={MATRIX: group.matrix}, keys={})
        entry = renderer.entries(written, use.scope, use.definition.report, "the matrix")[MATRIX]
        is_placeholder = not legs
        if is_placeholder and not entry.is_unknown:
            use = use.skipped("its matrix has no items")
        tasks: list[Task] = []
        for leg in legs or [LegValues(values={})]:
            label = TEMPLATE_LABEL if is_placeholder else leg.label
            name = free_name(f"{inner.name}:{label}", {one.name for one in tasks})
            item_entry = replace(entry, value=leg.values, is_unknown=entry.is_unknown or is_placeholder)
            paths = None if item_entry.is_unknown else _paths_of(use, group, inner, leg)
            item = replace(inner, name=name, paths=paths)
            with_values = replace(use, scope=replace(use.scope, entries={MATRIX: item_entry, **use.scope.entries}))
            item_source = replace(group, may_fail=leg.may_fail)
            tasks += self._plan_single(with_values, item_source, item, called_by=inner.name, values=dumps(leg.values))
        return tasks

    def _templates(self, use: CallSite, group: TaskSource, inner: EnclosingCall) -> list[Task]:
        """Plan the item that the state machine copies once the values of the matrix are known."""
        item = replace(inner, name=f"{inner.name}:{TEMPLATE_LABEL}", is_template=True)
        tasks = self._plan_single(use, replace(group, when=None, may_fail=False), item, called_by=inner.name)
        for task in tasks:
            if task.skip_reason is not None:
                continue
            refused = {
                "'deploys' or 'retires'": task.deploys,
                "'paths' or 'changed'": task.name in self.graph.paths or task.name in self.graph.with_changed,
                "such items too": task.call and task.matrix,  # a nested call whose items are made during the run
            }
            for what, is_used in refused.items():
                if is_used:
                    message = f"the items of this call are made during the run, so '{shortened(task.name)}' cannot have"
                    use.definition.report.error(group.node, "late-value", f"{message} {what}", _PER_ITEM_HINT)
        return tasks

    def _plan_single(
        self, use: CallSite, group: TaskSource, inner: EnclosingCall, called_by: str, values: str = ""
    ) -> list[Task]:
        """Plan a call without a matrix, or one item.

        `called_by` names the call that it is a member of, or is "" in the root file. `values` is an item's matrix
        values as JSON.
        """
        assert group.call is not None and group.call.dep is not None, "the task has no call"
        report = use.definition.report
        name = group.call.dep.text
        of_caller = self._decide_when(use, group)  # the `when` of the calling task
        use = use.skipped(of_caller.skip_reason)
        definition = self.expander.library.pipeline_of(group.call.dep, report, use.chain, group.call.remote)
        self.sizes.add_call(definition, (*use.chain, name), report, group.node)
        # The `when` at the top of the called file. Its keyword goes to the members, and not to the calling task.
        of_callee = ConditionResult()
        members = []
        is_template_item = inner.is_template and not use.call.is_template  # as opposed to a call within a template
        if scope := self._scope(use, group, definition, reads_item=is_template_item):
            assert definition is not None, "a missing pipeline has no scope"
            _check_keys_of_runs(definition, use, group)
            of_callee = decide_when(definition.when, scope, self.expander.renderer, definition.report)
            is_file = self.expander.library.is_file(name)
            chain = (*use.chain, name)
            site = CallSite(
                definition=definition, scope=scope, chain=chain, when=of_callee.when, is_file=is_file, call=inner
            )
            members = self._members(site.skipped(use.skip_reason or of_callee.skip_reason))
        _check_deployments(use, group, members)
        direct = _direct_members(inner.name, members)
        outputs = exports_of({key: [output.name for output in member.outputs] for key, member in direct.items()})
        artifacts = exports_of({key: _artifact_names(member) for key, member in direct.items()})
        declared = {(key, output.name): output for key, member in direct.items() for output in member.outputs}
        late = (replace(one, text=written_in(use.call.name, one.text)) for one in _conditions(of_caller, of_callee))
        task = Task(
            name=inner.name,
            body=SequenceBlock(children=()),
            contexts=(),
            needs=(*inner.needs, *(one.name for one in direct.values())),
            when=of_caller.when or use.when or When.SUCCESS,
            skip_reason=use.skip_reason or _common_skip(members, inner.name),
            outputs=tuple(replace(declared[source], name=export) for export, source in outputs.items()),
            late=tuple(late),
            may_fail=group.may_fail,
            call=Call(pipeline=name, values=values, has_paths=bool(inner.paths), outputs=outputs, artifacts=artifacts),
            called_by=called_by or None,
            is_template=inner.is_template,
        )
        return [task, *members]

    def _decide_when(self, use: CallSite, group: TaskSource) -> ConditionResult:
        return decide_when(group.when, use.scope, self.expander.renderer, use.definition.report, may_be_list=True)

    def _scope(
        self, use: CallSite, group: TaskSource, definition: Definition | None, *, reads_item: bool
    ) -> Scope | None:
        """Return the parameters of the called pipeline, or None if it cannot be loaded.

        With `reads_item`, the runtime expressions in `with` get the matrix values of the item that is being called.
        """
        assert group.call is not None, "the task has no call"
        given = {}
        for key, entry in self.expander.arguments(use, group.call, use.scope, "with of the call").items():
            value = entry.value
            if isinstance(value, RuntimeString):
                value = RuntimeString(written_in(use.call.name, value.late, reads_item=reads_item))
            given[key] = replace(entry, value=value, is_binding=False)  # a nested `with` may override it
        if definition is None:
            return None
        scope = self.expander.scope_of_callee(use, group.call, use.scope, definition, given)
        # Unlike an action, a called pipeline may have runtime expressions, so `late` is empty rather than None.
        # `has_given_text` says whether this run received free text as an input, so it holds in every file of the run.
        return replace(scope, late=RuntimeNames(), has_given_text=use.scope.has_given_text)

    def _members(self, site: CallSite) -> list[Task]:
        """Plan the called pipeline, and record an `ActionUse` for each of its tasks.

        A secret can be bound to the called pipeline. The record says whether the caller passes in anything with which
        it could get at such a secret. A task's `variants` are what its matrix jobs run, and each gets its own record.
        """
        injected = self.expander.renderer.scripts.injected
        earlier_count = len(injected)
        action = site.chain[-1]
        tasks = self.plan_file(self, site) if site.definition.groups else self._plan_json(site)
        # Planning has appended the values from the caller that became code in the called pipeline.
        newly_injected = injected[earlier_count:]
        # Describe what the caller passes in, or use "" if the called pipeline is isolated from it.
        if site.call.files:
            given = "'files'"
        elif newly_injected:
            given = f"shell syntax or an image in '{shortened(newly_injected[0].name, 40)}'"
        else:
            given = shared_with_caller(and_variants(tasks), action)
        for task in tasks:
            all_steps = range(1, len([*task.steps()]) + 1)  # steps are numbered from 1
            action_use = ActionUse(action=action, task=task.name, steps=all_steps, given=given)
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
        before = upstream_of(start, parts.needs) if start in parts.needs else ()
        reason = f"the pipeline starts at '{start}', which comes after it"
        tasks = tuple(replace(one, skip_reason=reason) if one.name in before else one for one in parts.tasks)
        paths = dict.fromkeys(parts.needs, site.call.paths) if site.call.paths else {}
        return self.graph.add(site, replace(parts, tasks=tasks, paths=paths))


def _as_calling_task(
    first_item: Task,
    use: CallSite,
    group: TaskSource,
    inner: EnclosingCall,
    members: Sequence[Task],
    *,
    computed: tuple[str, ...],
) -> Task:
    """Turn a copy of a matrix call's first item into the calling task, by replacing what is specific to that item."""
    assert first_item.call is not None, "an item is a call"
    call = replace(first_item.call, has_items=True, values="", has_paths=False, computed=computed)
    return replace(
        first_item,
        name=inner.name,
        needs=(*inner.needs, *(one.name for one in members if one.called_by == inner.name)),
        may_fail=group.may_fail,
        call=replace(call, max_parallel=group.max_parallel, fail_fast=group.fail_fast),
        called_by=use.call.name or None,
        is_template=use.call.is_template,
    )


def _direct_members(call: str, members: Sequence[Task]) -> dict[str, Task]:
    """Return the members of `call`, without those of nested calls, by short name: `ci/test` has the key `test`."""
    return {one.name[len(call) + 1 :]: one for one in members if one.called_by == call}


def _conditions(*verdicts: ConditionResult) -> list[LateValue]:
    return [LateValue(kind=LateKind.WHEN, text=one.late.late) for one in verdicts if one.late is not None]


def _common_skip(tasks: Sequence[Task], call: str) -> str | None:
    """Return a reason to skip `call` if all of its members are skipped."""
    reasons = [one.skip_reason for one in tasks if one.called_by == call]
    return reasons[0] if reasons and None not in reasons else None


def _artifact_names(task: Task) -> Iterable[str]:
    return task.call.artifacts if task.call else [one.name for one in task.artifacts]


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


def _paths_of(use: CallSite, group: TaskSource, inner: EnclosingCall, leg: LegValues) -> NameFilter | None:
    if group.paths is None:
        return inner.paths
    try:
        return NameFilter(tuple(pattern_for_job(one, texts_of(leg.values)) for one in group.paths.patterns))
    except PathPatternError as error:
        use.definition.report.error(group.node, "bad-path", f"a pattern of 'paths' {error}", error.hint)
        return None


def _check_deployments(use: CallSite, group: TaskSource, members: Sequence[Task]) -> None:
    """Reject a deployment in a file of another repository, unless the call names a full commit ID.

    Otherwise anyone who can move that branch or tag could deploy with the rights of this run's ref.
    """
    remote = group.call.remote if group.call else None
    if not remote or is_commit_id(remote.ref):
        return
    if any(one.deploys and one.skip_reason is None for one in members):
        message = f"'{remote.name}' has 'deploys' or 'retires', so it cannot be called by a branch or tag"
        use.definition.report.error(group.node, "bad-value", message, "write the full commit ID in 'ref'")


def _check_keys_of_runs(callee: Definition, use: CallSite, group: TaskSource) -> None:
    """Report the keys of a called pipeline that apply only to a whole run, and so have no effect in a call."""
    report = use.definition.report
    name = shortened(callee.name, 40)
    for key in OF_WHOLE_RUNS:
        if callee.node.get(key) is None:
            continue
        if key == "concurrency":
            message = f"'{name}' limits its runs with 'concurrency', but a call starts no run"
            report.error(
                group.node, "no-effect", message, "move 'concurrency' to its tasks, or to the calling pipeline"
            )
        elif use.definition.node.get(key) is None:
            message = f"the '{key}' of '{name}' applies only to its own runs"
            report.warn(group.node, "no-effect", message, f"write '{key}' in the calling pipeline too")
