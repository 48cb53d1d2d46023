"""Converts the jobs of a GitHub Actions workflow to tasks, in dependency order.

A job with `steps` becomes a task with steps. A job with `uses` becomes a task that calls the converted workflow. A job
that can never run, or has no work left, is dropped. A "gate" is a task that does no work, so that others can depend on
its condition.

A task is built as a `Draft`, a dict with the keys of the generated file. What cannot be converted raises
`NotConvertedError`. `with conversion.attempt(draft, ...)` catches that, records it under the draft's key `todo`, and
continues after the block. `conversion.drop` and `conversion.change` only add a remark for the user. `conversion.spend`
charges work to a budget, which stops the conversion of a file that expands without limit.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from graphlib import CycleError, TopologicalSorter
from itertools import count, groupby
from typing import Any, Final

from pistage.core.values.nodes import ListNode, MapNode, Node, shortened, text_values
from pistage.importers.conversion import (
    Conversion,
    Draft,
    KeyRule,
    NotConvertedError,
    as_items,
    as_mapping,
    as_text,
    as_texts,
    both,
    health_of,
)
from pistage.importers.github.calls import (
    OUTER,
    WorkflowCall,
    WorkflowConverter,
    converted_callee,
    outputs_of,
    todos_in,
    uploads_of,
)
from pistage.importers.github.checkout import with_checkout_paths
from pistage.importers.github.contexts import EVENT_NAMES, WorkflowContexts
from pistage.importers.github.drafts import JobDraft, UploadedArtifact
from pistage.importers.github.expressions import ExpressionScope, Term, VariesError, planned_condition
from pistage.importers.github.gates import gate_steps
from pistage.importers.github.inlining import PROBLEM, composite_steps, inlined_job, with_outcomes
from pistage.importers.github.job_outputs import add_outputs, constant_outputs, output_name
from pistage.importers.github.matrix import legs_in, row_of
from pistage.importers.github.results import (
    ConvertedJob,
    JobCondition,
    condition_of,
    converted_call,
    converted_task,
    dropped_job,
    task_reference,
)
from pistage.importers.github.runs_on import runners_of
from pistage.importers.github.secrets import make_secrets_optional, needs_its_secrets, note_shared_secrets
from pistage.importers.github.service_options import service_keys_of
from pistage.importers.github.steps import add_steps, minutes_in
from pistage.importers.github.syntax import has_status_function
from pistage.importers.github.tokens import request_tokens
from pistage.importers.github.toolchains import finish_task
from pistage.importers.matrix_rows import MatrixRows
from pistage.importers.skipped_gates import has_condition, pass_skipped_gates
from pistage.importers.writer import ORIGINAL
from pistage.value import Frozen, Mutable, field, replace

# The keys of every gate. Its step is skipped, so that it does not count as the work of a local run.
_GATE: Final = {"image": "alpine:3", "checkout": False, "steps": [{"when": False, "run": "true"}]}
_CALL_KEYS: Final = ("name", "needs", "if", "uses", "with", "secrets", "strategy", "permissions", "concurrency")


class _Job(Frozen):
    """A job of the workflow, with what is needed to convert it."""

    name: str
    node: MapNode
    scope: ExpressionScope  # evaluates the job's expressions
    contexts: WorkflowContexts  # what those expressions can read, such as `matrix` and `needs`
    condition: JobCondition  # when the job runs, and which tasks come before it

    @property
    def task(self) -> Draft:
        """Return the task that is being built. A scope calls the draft that it fills its `step`."""
        return self.scope.step


class WorkflowJobs(Mutable):
    """Converts the jobs of one GitHub Actions workflow.

    `contexts` and `defaults` come from its top level. `workflow` supplies the `env` and `permissions` of each job.
    """

    conversion: Conversion
    contexts: WorkflowContexts
    defaults: dict[str, str]
    convert_called: WorkflowConverter
    call: WorkflowCall | None = None  # if this workflow is called
    workflow: MapNode = field(default_factory=lambda: as_mapping(None))
    taken: set[str] = field(default_factory=set)  # the task names that are in use
    tasks: dict[str, Draft] = field(default_factory=dict)
    uploads: list[UploadedArtifact] = field(default_factory=list)
    needed: set[str] = field(default_factory=set)  # the tasks that another task may need
    _job_by_task: dict[str, _Job] = field(default_factory=dict)
    _tests_statuses: bool = False  # the `if` of some job has a status function, such as `!failure()`

    def convert(self, jobs: MapNode, start: JobCondition) -> dict[str, ConvertedJob]:
        """Convert `jobs`, which run only if `start` holds, and add them to `tasks`."""
        needs = {name: as_texts(as_mapping(job).get("needs")) for name, job in jobs.entries.items()}
        conditions = (getattr(as_mapping(job).get("if"), "text", "") for job in jobs.entries.values())
        self._tests_statuses = any(map(has_status_function, conditions))
        converted: dict[str, ConvertedJob] = {}
        ancestors: dict[str, dict[str, None]] = {}  # each job's direct and indirect dependencies, as an ordered set
        for name in _in_dependency_order(needs):
            ancestors[name] = {}
            for need in needs[name]:
                ancestors[name].update(ancestors[need])
                ancestors[name][need] = None
            self.conversion.spend(sum(len(ancestors[need]) + 1 for need in needs[name]))
            node = as_mapping(jobs.entries[name])
            task = dict[str, Any]()
            contexts = replace(self.contexts, at=node, steps={}, ports={})
            scope = ExpressionScope(conversion=self.conversion, look_up=contexts.look_up, step=task)
            direct = {need: converted[need] for need in needs[name]}
            earlier = [converted[ancestor] for ancestor in ancestors[name]]
            convert_if = partial(
                condition_of, scope=scope, contexts=contexts, needs=direct, earlier=earlier, caller=start
            )
            condition = convert_if("")  # as if the job had no `if`: the fallback if its `if` cannot be converted
            with self.conversion.attempt(task, node.keys.get("if", node), "if"):
                condition = convert_if(as_text(node.get("if")))
            is_call_needed = self.call and self.call.is_needed  # a job of the calling workflow needs this whole one
            if is_call_needed or any(name in names for names in needs.values()):
                self.needed.add(name)
            # A task that runs only after a failure would block its dependents when it is skipped.
            if condition.keyword == "failure" and name in self.needed:
                condition = replace(condition, keyword="always")
            contexts.values = {**contexts.values, **condition.values}
            converted[name] = self._add_job(
                _Job(name=name, node=node, scope=scope, contexts=contexts, condition=condition)
            )
        for name, job in self._job_by_task.items():
            self._pass_skipped_jobs(job, name)
        return converted

    def add_gate(self, name: str, keys: Draft) -> str:
        """Add a task that does no work, but decides whether others run. Return its name."""
        name = self._reserve_name(name)
        self.tasks[name] = _GATE | keys
        return name

    def _reserve_name(self, name: str) -> str:
        """Reserve and return a valid task name: at most the last 55 characters of `name`, plus a number if needed."""
        stem = re.sub(r"[^\w-]+", "-", name, flags=re.ASCII)[-55:].strip("-")
        name = stem
        numbers = count(2)
        while name in self.taken:
            name = f"{stem}-{next(numbers)}"
        self.taken.add(name)
        return name

    def _add_job(self, job: _Job) -> ConvertedJob:
        """Convert one job and add its task, unless the job can never run or has no work left."""
        task = job.task
        if_text = shortened(getattr(job.node.get("if"), "text", ""))
        if job.condition.is_impossible and "todo" not in task:
            why = "the condition of an earlier job"
            if if_text:
                why = f"'if: {if_text}' or {why}"
            message = f"the job '{shortened(job.name)}' can never run: {why} is false for these events"
            self.conversion.drop(job.node, message)
            self.conversion.has_idle_jobs = True  # a job with work was dropped for lack of an event or an agent
            return dropped_job(job.condition)
        if job.condition.keyword != "success" and "cancelled" in if_text:
            self.conversion.change(job.node, f"'{if_text}': cancelled() is true only if an earlier task was cancelled")
        with self.conversion.attempt(task, job.node, job.name), self.conversion.keeping_reader():
            if "uses" in job.node.entries:
                return self._add_calling_job(job)
            job = self._inline_actions(job)
            outputs_without_task = self._fill_task(job)
            if outputs_without_task is not None and "todo" not in task:
                if self.call and self.call.is_needed:  # a call whose tasks are all skipped would count as skipped
                    self.tasks[job.name] = _with_condition(dict(_GATE), job.condition)
                return dropped_job(job.condition, outputs_without_task)
        if "todo" in task:
            _keep_original(task, job.node)
        self.tasks[job.name] = _with_condition(task, job.condition)
        self._job_by_task[job.name] = job
        # `_with_condition` has searched the text of the task once for each earlier task. Charge for that work.
        self.conversion.spend(len(repr(task)) * len(job.condition.earlier) // 10_000)
        outputs = () if task.get("matrix") else task.get("outputs", ())
        return converted_task(job.name, job.condition, may_fail=bool(task.get("may_fail")), outputs=outputs)

    def _pass_skipped_jobs(self, job: _Job, name: str) -> None:
        """If the task `name` deploys, let it run after the skipped approvals and deployments that GitHub passes over.

        The approval of a release is skipped for other events. Any other skip also skips the job, unless its `if` has a
        status function.
        """
        if not _deploys(self.conversion, self.tasks, name):
            return
        has_status = has_status_function(getattr(job.node.get("if"), "text", ""))
        has_other_events = job.condition.events != {"release"}
        gates = []
        for earlier in (one for one in job.condition.earlier if one in self.tasks):
            task = self.tasks[earlier]
            may_be_skipped = has_condition(task) or earlier in self.conversion.called
            is_passed_over = has_status and may_be_skipped and _deploys(self.conversion, self.tasks, earlier)
            if is_passed_over or ("approve" in task and has_other_events):
                gates.append(earlier)
        pass_skipped_gates(name, gates, self.tasks, self.conversion, job.node)

    def _artifact_sources(self, condition: JobCondition) -> list[str]:
        """Return the tasks whose artifacts a job can download, including those of a caller."""
        # In a called workflow, the caller's job `build` is named `caller.build`. `OUTER` is that prefix.
        of_caller = [one.job for one in self.uploads if one.job.startswith(OUTER)]
        return [*condition.earlier, *of_caller]

    # --- jobs with `steps` ---

    def _inline_actions(self, job: _Job) -> _Job:
        """Inline the composite actions of a job, and add a task for each of its path filters."""
        condition = job.condition
        filters: dict[str, Draft] = {}  # `gate_steps` fills this with the value of `changed` for each filter
        enclosing_actions = ()  # these steps belong to the job itself, and not to a composite action
        with self.conversion.keeping_reader():
            self.conversion.read = with_checkout_paths(self.conversion.read, as_items(job.node.get("steps")))
            node = inlined_job(job.node, partial(composite_steps, self.conversion, enclosing_actions))
        node = inlined_job(node, partial(gate_steps, self.conversion, as_texts(node.get("needs")), filters))
        defaults = self.defaults | defaults_in(as_mapping(node.get("defaults")))
        node = with_outcomes(node, defaults.get("shell", ""))  # makes `steps.ID.outcome` read an output of that step
        gates = {
            key: self.add_gate(f"changed-{key}", _with_condition({"changed": one}, condition))
            for key, one in filters.items()
        }
        states = {f"filters.{key}": f"{task_reference(one)}.state == 'succeeded'" for key, one in gates.items()}
        job.contexts.values = {**job.contexts.values, **{key: planned_condition(one) for key, one in states.items()}}
        names = tuple(gates.values())
        # `waits` are the tasks that `needs` must list, and `earlier` are all tasks before the job.
        condition = replace(condition, waits=condition.waits + names, earlier=condition.earlier + names)
        return replace(job, node=node, condition=condition)

    def _fill_task(self, job: _Job) -> dict[str, Term] | None:
        """Convert a job with `steps` into `job.task`, and return None.

        A job without any work on Linux needs no task. For such a job, return the values of its outputs by name.
        """
        task = job.task
        node = job.node
        scope = job.scope
        contexts = job.contexts
        strategy = as_mapping(node.get("strategy"), "matrix", "fail-fast", "max-parallel")
        if env := self.workflow.get("env"):
            set_variables(env, scope, contexts)
        contexts.legs = legs_in(strategy.get("matrix"), scope)
        contexts.positions = range(len(contexts.legs))
        runners = runners_of(self.conversion, job.name, node, replace(scope, jobs=range(len(contexts.legs))))
        if not runners:  # nothing runs on Linux, so the job has neither a task nor outputs
            self.conversion.has_idle_jobs = True
            return {}
        # Keep only the matrix jobs that run on Linux. Of `os: [windows-latest, ubuntu-latest]`, that is the second. Its
        # values are then the only item of `legs`, `positions` is [1] as on GitHub, and `scope.jobs` is [0].
        contexts.legs = [contexts.legs[number] for number in runners]
        contexts.positions = list(runners)
        scope = replace(scope, rows=MatrixRows([row_of(leg) for leg in contexts.legs]), jobs=range(len(runners)))
        draft = JobDraft(
            name=job.name,
            conversion=self.conversion,
            contexts=contexts,
            scope=scope,
            task=task,
            uploads=self.uploads,
            earlier=dict.fromkeys(self._artifact_sources(job.condition)),
            defaults=dict(self.defaults),
            is_needed=job.name in self.needed,
            may_lack_uploads=self._may_lack_uploads(job),
        )
        task["needs"] = []
        task["steps"] = []
        task["matrix"] = scope.rows.written()
        self.conversion.apply(node, _rules_for(draft, node, strategy), task, hints={})
        if (outputs := constant_outputs(draft, node, job.condition)) is not None:
            self.conversion.drop(node, f"the job '{shortened(job.name)}': none of its steps remains after conversion")
            return outputs
        add_outputs(draft, as_mapping(node.get("outputs")))
        finish_task(draft, [runner.image for runner in runners.values()], node)
        architectures = [runner.architecture for runner in runners.values()]
        if "arm64" in architectures:
            task["agent"] = f"arch={scope.rows.template(dict(enumerate(architectures)))}"
        self._set_tokens_and_secrets(task, node)
        # As on GitHub, the task gets a checkout only if a step asks for one. That step's conversion has set the key.
        if not draft.needs_checkout:
            task["checkout"] = False
        task["steps"] = task["steps"] or [{"run": "ls"}]  # a harmless placeholder if no step remains
        return None

    def _may_lack_uploads(self, job: _Job) -> bool:
        """Return whether a later job may run although `job` has failed or was skipped."""
        may_be_skipped = job.condition.when is not None
        may_be_passed_over = self._tests_statuses or self.call is not None  # a caller's conditions are unknown here
        return "continue-on-error" in job.node.entries or (may_be_skipped and may_be_passed_over)

    def _set_tokens_and_secrets(self, task: Draft, node: MapNode) -> None:
        """Convert the `permissions` of the job `node`, and make its secrets optional if it can run without them."""
        permissions = node.get("permissions") or self.workflow.get("permissions")
        request_tokens(task, permissions, node, self.conversion)
        drop_permissions(permissions or as_mapping(None), self.conversion)
        if not needs_its_secrets(task):
            make_secrets_optional(task)
        note_shared_secrets(task, node, self.conversion)

    # --- jobs with `uses` ---

    def _add_calling_job(self, job: _Job) -> ConvertedJob:
        """Convert a job that calls a local workflow.

        The workflow is first converted once for all matrix jobs (`shared`), with its inputs as parameters. If that
        fails or leaves todos, the workflow is converted again for each matrix job (`separate`), with the job's values
        written into the file (`is_fixed`). The separate calls are used if `shared` failed, or if each of them has fewer
        todos than `shared`.
        """
        if "todo" in job.task:
            raise NotConvertedError("its workflow is converted only if its condition is: change that, and import again")
        call_keys = as_mapping(job.node, *_CALL_KEYS)
        strategy = as_mapping(call_keys.get("strategy"), "matrix", "fail-fast", "max-parallel")
        legs = job.contexts.legs = legs_in(strategy.get("matrix"), job.scope)
        job.contexts.positions = range(len(legs))
        matrix_scope = replace(job.scope, rows=MatrixRows([row_of(leg) for leg in legs]), jobs=range(len(legs)))
        drop_concurrency(self.conversion, job.node, has_environment=False)
        call = self._new_call(job)
        convert = partial(converted_callee, job.node, convert=self.convert_called)
        shared = None
        with suppress(VariesError):
            shared = convert(matrix_scope, call, is_fixed=False)
        if shared is None or todos_in(shared.conversion):
            # Unlike the shared conversion, the separate ones allow only the calling job's events.
            call.events = job.condition.events
            separate = [
                convert(replace(matrix_scope, jobs=[number]), call, is_fixed=True) for number in matrix_scope.jobs
            ]
            if shared is None or max(map(_todo_count, separate)) < _todo_count(shared):
                return self._add_separate_calls(job, separate, rows=matrix_scope.rows)
        shared.task["matrix"] = matrix_scope.rows.written()
        _set_limits(shared.task, matrix_scope, strategy)
        return self._add_call(job, job.name, shared)

    def _new_call(self, job: _Job) -> WorkflowCall:
        """Collect what a called workflow gets from the job that calls it."""
        # The called workflow sees the caller's `github` context, except for `github.event.inputs`.
        of_event = {key: one for key, one in job.contexts.values.items() if re.match(r"github\.(?!event\.inputs)", key)}
        return WorkflowCall(
            contexts=WorkflowContexts(at=job.node, workflow=job.contexts.workflow, values=of_event),
            events=job.condition.events.union(EVENT_NAMES),  # the shared conversion allows every event
            permissions=job.node.get("permissions") or self.workflow.get("permissions"),
            uploads=[one for one in self.uploads if one.job in self._artifact_sources(job.condition)],
            chain=self.call.chain if self.call else (),
            is_needed=job.name in self.needed,
        )

    def _add_separate_calls(self, job: _Job, calls: list[WorkflowCall], *, rows: MatrixRows) -> ConvertedJob:
        """Add one calling task for each matrix job. Several tasks are named after their values, as in `test-linux`."""
        if len(calls) == 1:
            return self._add_call(job, job.name, calls[0])
        self.conversion.change(job.node, f"'{shortened(job.name)}': each matrix job is a call, without 'strategy'")
        task_names = [self._reserve_name("-".join([job.name, *row.values()])) for row in rows.rows]
        added = [self._add_call(job, task_name, call) for task_name, call in zip(task_names, calls, strict=True)]
        return converted_call(job.condition, added)

    def _add_call(self, job: _Job, name: str, call: WorkflowCall) -> ConvertedJob:
        """Add `call.task` as `name`, unless the converted workflow that it calls, `call.draft`, is empty."""
        condition = job.condition
        is_matrix = bool(call.task.get("matrix"))
        if not call.draft.get("tasks") and "todo" not in call.draft:
            self.conversion.drop(
                job.node, f"the job '{shortened(name)}': no job of its workflow remains after conversion"
            )
            self.conversion.has_idle_jobs |= call.conversion.has_idle_jobs
            return dropped_job(replace(condition, exact="false"))
        if call.task["files"] and len(call.draft["tasks"]) > 1:
            self.conversion.change(job.node, f"'{shortened(name)}': all called tasks get the artifacts, in _downloads/")
        self.tasks[name] = _with_condition(call.task, condition)
        self.conversion.called[name] = (call.draft, call.conversion)
        self._job_by_task[name] = job
        self.uploads += uploads_of(name, call, is_matrix=is_matrix)
        # If every called job has a condition, the whole call may be skipped, and later jobs must check for that.
        # `if_green` lists what must hold for a job to run while no job has failed. `both` joins that list with `and`,
        # and gives "true" if there is no condition.
        if all(both(called.condition.if_green) != "true" for called in call.jobs.values()):
            condition = replace(condition, if_green=(*condition.if_green, f"{task_reference(name)}.state != 'skipped'"))
        converted = converted_task(name, condition, may_fail=False, outputs=())
        return converted if is_matrix else replace(converted, outputs=outputs_of(name, call, job.scope))


def drop_concurrency(conversion: Conversion, node: MapNode, *, has_environment: bool) -> None:
    """Drop the `concurrency` of a job or a called workflow, unless it is the only lock of a deployment."""
    if (group := node.get("concurrency")) is None:
        return
    # A group that does not cancel runs is a lock. With an environment, `deploys` takes over that role.
    settings = getattr(group, "entries", {})  # empty if `concurrency` is only the group's name
    if not has_environment and as_text(settings.get("cancel-in-progress")) in {"", "false"}:
        raise NotConvertedError("write 'concurrency' with this group in the task or the pipeline, or 'deploys'")
    conversion.drop(group, "'concurrency' of a job: its tasks can overlap, unless they deploy to one environment")


def set_variables(node: Node, scope: ExpressionScope, contexts: WorkflowContexts) -> None:
    """Convert the `env` of a workflow or a job."""
    env = {name: as_text(value) for name, value in as_mapping(node).entries.items()}
    outer_env = dict(contexts.env)  # the values in this block can read only the variables of enclosing blocks
    contexts.env = {**contexts.env, **{name.lower(): (name, text) for name, text in env.items()}}
    for name, text in env.items():
        with scope.conversion.attempt(scope.step, node, f"env.{name}"):
            for key in scope.step.keys() & {"env", "secrets"}:
                scope.step[key].pop(name, None)  # this block overrides an earlier variable or secret
            outer_scope = replace(scope, look_up=replace(contexts, env=outer_env).look_up)
            shell_assignment = outer_scope.set_variable(name, text)
            if shell_assignment:
                raise NotConvertedError("only a script can build this value: export it there")


def defaults_in(node: Node) -> dict[str, str]:
    """Return the `shell` and `working-directory` settings in a `defaults` block."""
    run = as_mapping(as_mapping(node, "run").get("run"), "shell", "working-directory")
    return {name: as_text(value) for name, value in run.entries.items()}


def drop_permissions(node: Node, conversion: Conversion) -> None:
    """Report `id-token: write` as dropped. In Pistage, a step asks for an OIDC token with its own key instead."""
    if isinstance(node, MapNode) and as_text(node.get("id-token")) == "write":
        conversion.drop(node, "'id-token': for an OIDC token write 'id_tokens', and let its audience trust Pistage")


def _in_dependency_order(needs: Mapping[str, list[str]]) -> Iterator[str]:
    """Yield the jobs in the order of the file, except that each job follows its dependencies."""
    for names in needs.values():
        for name in names:
            if name not in needs:
                raise NotConvertedError(f"there is no job '{shortened(name)}'")
    sorter = TopologicalSorter(needs)
    positions = {name: at for at, name in enumerate(needs)}
    ready = list[str]()
    try:
        sorter.prepare()
    except CycleError:
        raise NotConvertedError("the jobs have a circular dependency") from None
    while ready := sorted([*ready, *sorter.get_ready()], key=positions.__getitem__):
        name = ready.pop(0)
        yield name
        sorter.done(name)


def _keep_original(task: Draft, node: MapNode) -> None:
    """Copy a job's source into a task that has todos, for the user to finish.

    The job's outputs are declared too, so that later tasks can still refer to them.
    """
    task[ORIGINAL] = text_values(node.without("steps") if task.get("steps") else node)
    output_names = getattr(node.get("outputs"), "entries", ())
    task["outputs"] = {output_name(one): {"default": ""} for one in output_names}


def _deploys(conversion: Conversion, tasks: Mapping[str, Draft], name: str) -> bool:
    """Return whether the task `name`, or a task of the workflow that it calls, is a deployment."""
    if name not in conversion.called:
        return bool(tasks[name].get("deploys"))
    draft, of_called = conversion.called[name]
    return any(_deploys(of_called, draft["tasks"], member) for member in draft.get("tasks", ()))


def _todo_count(call: WorkflowCall) -> int:
    return len(todos_in(call.conversion))


def _with_condition(task: Draft, condition: JobCondition) -> Draft:
    """Set the `when` and `needs` of a task, which must list every task that its templates read."""
    task["when"] = condition.when
    own = task.get("needs", ())
    text = repr(task)
    read = (one for one in condition.earlier if _reads_task(text, one))
    task["needs"] = list(dict.fromkeys([*condition.waits, *own, *read]))
    return task


def _reads_task(text: str, name: str) -> bool:
    """Return whether `text`, the `repr` of a task, has `.needs.NAME.` or `needs['NAME']`."""
    return f".needs.{name}." in text or re.search(rf"needs\[\\?'{name}\\?'", text) is not None


# --- the keys of a job with `steps` ---


def _rules_for(job: JobDraft, keys: MapNode, strategy: MapNode) -> Mapping[str, KeyRule]:
    """Return the rule for each key of a job. The rule is None for the keys that `WorkflowJobs` converts itself."""
    task = job.task
    scope = job.scope
    return {
        **dict.fromkeys(("needs", "if", "runs-on", "permissions", "outputs")),
        "name": partial(_set_description, job),
        "concurrency": lambda _: drop_concurrency(job.conversion, keys, has_environment="environment" in keys.entries),
        "strategy": lambda _: _set_limits(task, scope, strategy),
        "continue-on-error": partial(_allow_failures, job),
        "timeout-minutes": lambda node: task.update(timeout=minutes_in(node, scope)),
        "environment": partial(_set_environment, job),
        "env": lambda node: set_variables(node, scope, job.contexts),
        "defaults": lambda node: job.defaults.update(defaults_in(node)),
        "container": partial(_set_container, job),
        "services": partial(_add_services, job),
        "steps": partial(_add_steps, job),
    }


def _add_steps(job: JobDraft, node: Node) -> None:
    """Convert the steps of a job. A step that could not be inlined becomes a `todo`."""
    job.later = tuple(as_items(node))
    for has_problem, group in groupby(as_items(node), lambda one: PROBLEM in getattr(one, "entries", ())):
        steps = tuple(group)
        job.later = job.later[len(steps) :]  # the steps after this group, which can change how its steps are converted
        if not has_problem:
            add_steps(job, ListNode(items=steps))
            continue
        for step in steps:
            keys = text_values(step)  # {"step": the original step, PROBLEM: why it could not be inlined}
            todo = {ORIGINAL: keys["step"]}
            label = keys["step"].get("uses") if isinstance(keys["step"], dict) else "step"
            job.conversion.todo(todo, step, f"'{shortened(str(label).partition('@')[0])}': {keys[PROBLEM]}")
            job.task["steps"].append(todo)


def _set_description(job: JobDraft, node: Node) -> None:
    if "${{" in as_text(node):
        job.conversion.drop(node, "'name' with an expression: a task is named by its key and its matrix values")
    elif as_text(node).lower() != job.name.lower():
        job.task["description"] = as_text(node)


def _set_limits(task: Draft, scope: ExpressionScope, strategy: MapNode) -> None:
    """Convert `fail-fast` and `max-parallel`, if the task has a matrix."""
    if task["matrix"]:
        limit = scope.text(as_text(strategy.get("max-parallel")))
        fails_fast = scope.text(as_text(strategy.get("fail-fast"))) != "false"
        task["fail_fast"] = True if fails_fast else None  # None leaves the key out
        task["max_parallel"] = int(limit) if re.fullmatch("[0-9]{1,3}", limit) else (limit or None)


def _allow_failures(job: JobDraft, node: Node) -> None:
    """Convert `continue-on-error`, which may be true for all matrix jobs or only for some of them."""
    allowed = [number for number, text in job.scope.texts(as_text(node)).items() if text == "true"]
    if len(allowed) == len(job.scope.jobs):
        job.task["may_fail"] = True
    elif len({tuple(row.values()) for row in job.scope.rows.rows}) < len(job.scope.jobs):
        raise NotConvertedError("it differs between matrix jobs that have the same values")
    else:
        job.task["matrix"] = job.scope.rows.written(may_fail=allowed)


def _set_environment(job: JobDraft, node: Node) -> None:
    name = as_mapping(node, "name", "url").get("name") if isinstance(node, MapNode) else node
    job.task["deploys"] = job.scope.template(as_text(name))
    job.conversion.note_environment(node, as_text(name), "GitHub")


def _set_container(job: JobDraft, node: Node) -> None:
    container = as_mapping(node, "image", "env") if isinstance(node, MapNode) else None
    job.images = dict(job.scope.texts(as_text(container.get("image") if container else node)))
    if not all(job.images.values()):
        raise NotConvertedError("some matrix jobs have no container: write a task for them")
    job.language = "container"
    job.task["shell"] = "sh"
    if container and (env := container.get("env")):
        own = {key: dict(job.task.get(key, {})) for key in ("env", "secrets")}  # the job's variables take precedence
        set_variables(env, job.scope, replace(job.contexts))  # a copy, so that the job's `env` context is unchanged
        for key, values in own.items():
            job.task.get(key, {}).update(values)


def _add_services(job: JobDraft, node: Node) -> None:
    for name, value in as_mapping(node).entries.items():
        written = as_mapping(value, "image", "env", "ports", "options")
        service: Draft = {"image": job.scope.template(as_text(written.get("image")))}
        set_variables(as_mapping(written.get("env")), replace(job.scope, step=service), replace(job.contexts))
        for todo in service.pop("todo", ()):
            job.task.setdefault("todo", []).append(todo)
        if ports := [job.scope.text(one).removesuffix("/tcp") for one in as_texts(written.get("ports"))]:
            service["ports"] = ports
        for port in ports:
            host_port = port.partition(":")[0]  # a port is HOST:CONTAINER, or one number for both
            container_port = port.rpartition(":")[2]
            job.contexts.ports[f"job.services.{name.lower()}.ports.{container_port}"] = host_port
        options = job.scope.text(as_text(written.get("options")))
        service |= service_keys_of(options, health_of(service["image"]), job, written)
        # A host name cannot contain `_`. Renaming the service is safe only for a job without a container, which reaches
        # its services on localhost instead of by name.
        host = name.lower().replace("_", "-")
        if host in job.task.get("services", ()) or ("_" in name and job.language == "container"):
            raise NotConvertedError(f"'{shortened(name)}' is not a host name: rename the service, and import again")
        job.task.setdefault("services", {})[host] = service
