"""Converts the jobs of a GitHub Actions workflow to tasks, in dependency order.

A task is built as a `Draft`, a dict with the keys of the generated file. `scope.step` is the draft being filled,
which at this level is the task. A "gate" is a task that does no work, so that others can depend on its condition.

`with conversion.attempt(draft, ...)` catches a `NotConvertedError`, and records it under the draft's key `todo`. The
code then continues after the block. `conversion.drop` and `conversion.change` only add a remark for the user.
`conversion.has_idle_jobs` notes that a job was dropped for lack of an agent or an event, although it has work.

Of the matrix `os: [windows-latest, ubuntu-latest]`, only the second matrix job is kept. Then:

- `contexts.legs` has one "leg", which holds that job's values on GitHub.
- `contexts.positions` is [1], the job's index on GitHub.
- `scope.jobs` is [0], its index after conversion.
- `scope.rows` has its values for the task, and `scope.rows.written()` gives the task's `matrix`.

A `WorkflowCall` is one conversion of a called workflow. It starts with what the caller provides. The conversion adds
`draft`, the new pipeline file, and `task`, the calling task with its parameters (`with`) and artifacts (`files`).

A `JobCondition` says when a job runs. For a job with `needs: test`, where `test` in turn needs `build`:

- `events` holds the GitHub events in which the job may run.
- `keyword` is the keyword of the task's `when`: "success", "failure" or "always".
- `exact` is a Pistage expression for whether the job runs, given any states of the earlier tasks. The constants are
  "true" and "false".
- `waits` holds the tasks that `needs` must list, normally just `test`. `earlier` has all before it, so `build` too.
- `values` is GitHub's `needs` context, for the job's expressions.

A `Term` is the value of a GitHub expression. Only a running script knows the value of a `RunningTerm`. Any other term
can be "planned", which means written as a Pistage expression.

`conversion.spend` charges work to a budget, which stops the conversion of a file that expands without limit.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from graphlib import CycleError, TopologicalSorter
from itertools import count, groupby
from typing import Any, Final, NamedTuple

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
    atom,
    both,
    escaped,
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
from pistage.importers.github.contexts import EVENT_NAMES, WorkflowContexts
from pistage.importers.github.drafts import JobDraft, UploadedArtifact
from pistage.importers.github.expressions import (
    ExpressionScope,
    RunningTerm,
    Term,
    VariesError,
    planned_condition,
    planned_text,
)
from pistage.importers.github.gates import gate_steps
from pistage.importers.github.images import image_of_runner
from pistage.importers.github.inlining import PROBLEM, composite_steps, inlined_job, with_outcomes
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
from pistage.importers.github.secrets import make_secrets_optional, needs_its_secrets, note_shared_secrets
from pistage.importers.github.steps import add_steps, minutes_in
from pistage.importers.github.tokens import request_tokens
from pistage.importers.github.toolchains import finish_task
from pistage.importers.matrix_rows import MatrixRows
from pistage.importers.writer import ORIGINAL
from pistage.value import Mutable, field, replace

# The keys of every gate. Its step is skipped, so that it does not count as the work of a local run.
_GATE: Final = {"image": "alpine:3", "checkout": False, "steps": [{"when": False, "run": "true"}]}
_CALL_KEYS: Final = ("name", "needs", "if", "uses", "with", "secrets", "strategy", "permissions", "concurrency")
_SERVICE_KEY_BY_OPTION: Final = {"--user": "user", "--shm-size": "shm_size"}


class _Runner(NamedTuple):
    """What replaces the `runs-on` runner of one matrix job."""

    image: str
    architecture: str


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

    def convert(self, jobs: MapNode, start: JobCondition) -> dict[str, ConvertedJob]:
        """Convert `jobs`, which run only if `start` holds, and add them to `tasks`."""
        needs = {name: as_texts(as_mapping(job).get("needs")) for name, job in jobs.entries.items()}
        done: dict[str, ConvertedJob] = {}
        ancestors: dict[str, dict[str, None]] = {}  # each job's direct and indirect dependencies, as an ordered set
        for name in _in_order(needs):
            ancestors[name] = {}
            for need in needs[name]:
                ancestors[name].update(ancestors[need])
                ancestors[name][need] = None
            self.conversion.spend(sum(len(ancestors[need]) + 1 for need in needs[name]))
            node = as_mapping(jobs.entries[name])
            task = dict[str, Any]()
            contexts = replace(self.contexts, at=node, steps={}, ports={})
            scope = ExpressionScope(conversion=self.conversion, look_up=contexts.look_up, step=task)
            direct = {one: done[one] for one in needs[name]}
            earlier = [done[one] for one in ancestors[name]]
            convert_if = partial(
                condition_of, scope=scope, contexts=contexts, needs=direct, earlier=earlier, caller=start
            )
            condition = convert_if("")  # as if the job had no `if`: the fallback if its `if` cannot be converted
            with self.conversion.attempt(task, node.keys.get("if", node), "if"):
                condition = convert_if(as_text(node.get("if")))
            is_call_needed = self.call and self.call.is_needed  # a job of the calling workflow needs this whole one
            if is_call_needed or any(name in some for some in needs.values()):
                self.needed.add(name)
            # A task that runs only after a failure would block its dependents when it is skipped.
            if condition.keyword == "failure" and name in self.needed:
                condition = replace(condition, keyword="always")
            contexts.values = {**contexts.values, **condition.values}
            done[name] = self._add(name, node, scope, contexts, condition)
        return done

    def add_gate(self, name: str, keys: Draft) -> str:
        """Add a task that does no work, but decides whether others run. Return its name."""
        name = self._unique(name)
        self.tasks[name] = _GATE | keys
        return name

    def _unique(self, name: str) -> str:
        """Reserve and return a valid task name: at most the last 55 characters of `name`, plus a number if needed."""
        stem = re.sub(r"[^\w-]+", "-", name, flags=re.ASCII)[-55:].strip("-")
        name = stem
        numbers = count(2)
        while name in self.taken:
            name = f"{stem}-{next(numbers)}"
        self.taken.add(name)
        return name

    def _add(
        self, name: str, node: MapNode, scope: ExpressionScope, contexts: WorkflowContexts, condition: JobCondition
    ) -> ConvertedJob:
        """Convert one job and add its task, unless the job can never run or has no work left."""
        task = scope.step
        source = shortened(getattr(node.get("if"), "text", ""))
        if condition.is_impossible and "todo" not in task:
            why = f"'if: {source}' or the condition of an earlier job" if source else "the condition of an earlier job"
            self.conversion.drop(node, f"the job '{shortened(name)}' can never run: {why} is false for these events")
            self.conversion.has_idle_jobs = True
            return dropped_job(condition)
        if condition.keyword != "success" and "cancelled" in source:
            self.conversion.change(node, f"'{source}': cancelled() is true only if an earlier task was cancelled")
        with self.conversion.attempt(task, node, name):
            if "uses" in node.entries:
                return self._call(name, node, scope, contexts, condition)
            node, condition = self._inlined(node, contexts, condition)
            outputs_without_task = self._convert(name, node, scope, contexts, condition)
            if outputs_without_task is not None and "todo" not in task:
                if self.call and self.call.is_needed:  # a call whose tasks are all skipped would count as skipped
                    self.tasks[name] = _with_condition(dict(_GATE), condition)
                return dropped_job(condition, outputs_without_task)
        if "todo" in task:
            _keep_original(task, node)
        self.tasks[name] = _with_condition(task, condition)
        # `_with_condition` has searched the text of the task once for each earlier task. Charge for that work.
        self.conversion.spend(len(repr(task)) * len(condition.earlier) // 10_000)
        declared = () if task.get("matrix") else task.get("outputs", ())
        return converted_task(name, condition, may_fail=bool(task.get("may_fail")), outputs=declared)

    def _sources(self, condition: JobCondition) -> list[str]:
        """Return the tasks whose artifacts a job can download, including those of a caller."""
        # In a called workflow, the caller's job `build` is named `caller.build`. `OUTER` is that prefix.
        of_caller = [one.job for one in self.uploads if one.job.startswith(OUTER)]
        return [*condition.earlier, *of_caller]

    def _call(
        self, name: str, node: MapNode, scope: ExpressionScope, contexts: WorkflowContexts, condition: JobCondition
    ) -> ConvertedJob:
        """Convert a job that calls a local workflow.

        The workflow is first converted once for all matrix jobs (`shared`), with its inputs as parameters. If that
        fails or leaves todos, the workflow is converted again for each matrix job (`separate`), with the job's values
        written into the file (`is_fixed`). The separate calls are used if `shared` failed, or if each of them has fewer
        todos than `shared`.
        """
        if "todo" in scope.step:
            raise NotConvertedError("its workflow is converted only if its condition is: change that, and import again")
        call_keys = as_mapping(node, *_CALL_KEYS)
        strategy = as_mapping(call_keys.get("strategy"), "matrix", "fail-fast", "max-parallel")
        legs = contexts.legs = legs_in(strategy.get("matrix"), scope)
        contexts.positions = range(len(legs))
        matrix_scope = replace(scope, rows=MatrixRows([row_of(leg) for leg in legs]), jobs=range(len(legs)))
        drop_concurrency(self.conversion, node, has_environment=False)
        given = self._given_to_callee(name, node, contexts, condition)
        convert = partial(converted_callee, node, convert=self.convert_called)
        shared = None
        with suppress(VariesError):
            shared = convert(matrix_scope, given, is_fixed=False)
        if shared is None or todos_in(shared.conversion):
            given.events = condition.events  # unlike the shared conversion, these allow only the calling job's events
            separate = [convert(replace(matrix_scope, jobs=[job]), given, is_fixed=True) for job in matrix_scope.jobs]
            if shared is None or max(map(_todo_count, separate)) < _todo_count(shared):
                return self._add_separate_calls(name, separate, node, scope, condition, rows=matrix_scope.rows)
        shared.task["matrix"] = matrix_scope.rows.written()
        _set_limits(shared.task, matrix_scope, strategy)
        return self._add_call(name, shared, node, scope, condition)

    def _given_to_callee(
        self, name: str, node: MapNode, contexts: WorkflowContexts, condition: JobCondition
    ) -> WorkflowCall:
        """Collect what a called workflow gets from the job `name` that calls it."""
        # The called workflow sees the caller's `github` context, except for `github.event.inputs`.
        of_event = {key: one for key, one in contexts.values.items() if re.match(r"github\.(?!event\.inputs)", key)}
        return WorkflowCall(
            contexts=WorkflowContexts(at=node, workflow=contexts.workflow, values=of_event),
            events=condition.events.union(EVENT_NAMES),  # the shared conversion allows every event
            permissions=node.get("permissions") or self.workflow.get("permissions"),
            uploads=[one for one in self.uploads if one.job in self._sources(condition)],
            chain=self.call.chain if self.call else (),
            is_needed=name in self.needed,
        )

    def _add_separate_calls(
        self,
        name: str,
        calls: list[WorkflowCall],
        node: MapNode,
        scope: ExpressionScope,
        condition: JobCondition,
        *,
        rows: MatrixRows,
    ) -> ConvertedJob:
        """Add one calling task for each matrix job. Several tasks are named after their values, as in `test-linux`."""
        if len(calls) == 1:
            return self._add_call(name, calls[0], node, scope, condition)
        self.conversion.change(node, f"'{shortened(name)}': each matrix job is a call, without 'strategy'")
        task_names = [self._unique("-".join([name, *row.values()])) for row in rows.rows]
        added = [
            self._add_call(task_name, call, node, scope, condition)
            for task_name, call in zip(task_names, calls, strict=True)
        ]
        return converted_call(condition, added)

    def _add_call(
        self, name: str, call: WorkflowCall, at: Node, scope: ExpressionScope, condition: JobCondition
    ) -> ConvertedJob:
        """Add `call.task`, the task that calls the converted workflow `call.draft`, unless that workflow is empty."""
        is_matrix = bool(call.task.get("matrix"))
        if not call.draft.get("tasks") and "todo" not in call.draft:
            self.conversion.drop(at, f"the job '{shortened(name)}': no job of its workflow remains after conversion")
            self.conversion.has_idle_jobs |= call.conversion.has_idle_jobs
            return dropped_job(replace(condition, exact="false"))
        if call.task["files"] and len(call.draft["tasks"]) > 1:
            self.conversion.change(at, f"'{shortened(name)}': all called tasks get the artifacts, in _downloads/")
        self.tasks[name] = _with_condition(call.task, condition)
        self.conversion.called[name] = (call.draft, call.conversion)
        self.uploads += uploads_of(name, call, is_matrix=is_matrix)
        # If every called job has a condition, the whole call may be skipped, and later jobs must check for that.
        # `if_green` lists what must hold for a job to run while no job has failed. `both` joins that list with `and`,
        # and gives "true" if there is no condition.
        if all(both(job.condition.if_green) != "true" for job in call.jobs.values()):
            condition = replace(condition, if_green=(*condition.if_green, f"{task_reference(name)}.state != 'skipped'"))
        made = converted_task(name, condition, may_fail=False, outputs=())
        return made if is_matrix else replace(made, outputs=outputs_of(name, call, scope))

    def _inlined(
        self, node: MapNode, contexts: WorkflowContexts, condition: JobCondition
    ) -> tuple[MapNode, JobCondition]:
        """Inline the composite actions of a job, and add a task for each of its path filters."""
        filters: dict[str, Draft] = {}  # `gate_steps` fills this with the value of `changed` for each filter
        enclosing_actions = ()  # these steps belong to the job itself, and not to a composite action
        node = inlined_job(node, partial(composite_steps, self.conversion, enclosing_actions))
        node = inlined_job(node, partial(gate_steps, self.conversion, as_texts(node.get("needs")), filters))
        defaults = self.defaults | defaults_in(as_mapping(node.get("defaults")))
        node = with_outcomes(node, defaults.get("shell", ""))  # makes `steps.ID.outcome` read an output of that step
        gates = {
            key: self.add_gate(f"changed-{key}", _with_condition({"changed": one}, condition))
            for key, one in filters.items()
        }
        states = {f"filters.{key}": f"{task_reference(one)}.state == 'succeeded'" for key, one in gates.items()}
        contexts.values = {**contexts.values, **{key: planned_condition(one) for key, one in states.items()}}
        names = tuple(gates.values())
        return node, replace(condition, waits=condition.waits + names, earlier=condition.earlier + names)

    def _convert(
        self, name: str, node: MapNode, scope: ExpressionScope, contexts: WorkflowContexts, condition: JobCondition
    ) -> dict[str, Term] | None:
        """Convert one job into the task `scope.step`, and return None.

        A job without any work on Linux needs no task. For such a job, return the values of its outputs by name.
        """
        task = scope.step
        strategy = as_mapping(node.get("strategy"), "matrix", "fail-fast", "max-parallel")
        if env := self.workflow.get("env"):
            set_variables(env, scope, contexts)
        contexts.legs = legs_in(strategy.get("matrix"), scope)
        contexts.positions = range(len(contexts.legs))
        runners = self._runners(name, node, replace(scope, jobs=range(len(contexts.legs))))
        if not runners:  # nothing runs on Linux, so the job has neither a task nor outputs
            self.conversion.has_idle_jobs = True
            return {}
        # Keep only the matrix jobs that run on Linux. `positions` remembers their indexes on GitHub.
        contexts.legs = [contexts.legs[job] for job in runners]
        contexts.positions = list(runners)
        scope = replace(scope, rows=MatrixRows([row_of(leg) for leg in contexts.legs]), jobs=range(len(runners)))
        job = JobDraft(
            name=name,
            conversion=self.conversion,
            contexts=contexts,
            scope=scope,
            task=task,
            uploads=self.uploads,
            earlier=dict.fromkeys(self._sources(condition)),
            defaults=dict(self.defaults),
            is_needed=name in self.needed,
        )
        task["needs"] = []
        task["steps"] = []
        task["matrix"] = scope.rows.written()
        self.conversion.apply(node, _rules_for(job, node, strategy), task, hints={})
        if (outputs := _constant_outputs(job, node, condition)) is not None:
            self.conversion.drop(node, f"the job '{shortened(name)}': none of its steps remains after conversion")
            return outputs
        _add_outputs(job, as_mapping(node.get("outputs")))
        finish_task(job, [runner.image for runner in runners.values()], node)
        architectures = [runner.architecture for runner in runners.values()]
        if "arm64" in architectures:
            task["agent"] = f"arch={scope.rows.template(dict(enumerate(architectures)))}"
        self._set_tokens_and_secrets(task, node)
        # As on GitHub, the task gets a checkout only if a step asks for one. That step's conversion has set the key.
        if not job.has_checkout:
            task["checkout"] = False
        task["steps"] = task["steps"] or [{"run": "ls"}]  # a harmless placeholder if no step remains
        return None

    def _set_tokens_and_secrets(self, task: Draft, node: MapNode) -> None:
        """Convert the `permissions` of the job `node`, and make its secrets optional if it can run without them."""
        permissions = node.get("permissions") or self.workflow.get("permissions")
        request_tokens(task, permissions, node, self.conversion)
        drop_permissions(permissions or as_mapping(None), self.conversion)
        if not needs_its_secrets(task):
            make_secrets_optional(task)
        note_shared_secrets(task, node, self.conversion)

    def _runners(self, name: str, node: MapNode, scope: ExpressionScope) -> dict[int, _Runner]:
        """Choose the container image and the architecture that match the `runs-on` runner of each GitHub matrix job.

        Jobs that do not run on Linux are omitted from the result.
        """
        at = node.keys.get("runs-on", node)
        # A job keeps this default if its `runs-on` cannot be converted. "" will mark a job that does not run on Linux.
        images = dict.fromkeys(scope.jobs, "buildpack-deps:noble")
        labels = dict.fromkeys(scope.jobs, "")
        with self.conversion.attempt(scope.step, at, "runs-on"):
            # `runs-on` may list several labels. Each item of `written` has one label's text for every matrix job.
            written = [scope.texts(one) for one in as_texts(node.get("runs-on"))]
            labels = {job: ", ".join(one[job] for one in written) for job in scope.jobs}
            for job, label in labels.items():
                with self.conversion.attempt(scope.step, at, "runs-on"):
                    images[job] = image_of_runner(self._standard_runner(label, at)) or ""
            dropped = dict.fromkeys(labels[job] for job in labels if not images[job])
            if dropped:
                self.conversion.drop(at, f"'{shortened(name)}' with runs-on {', '.join(dropped)}: agents run on Linux")
        runners = {}
        for job, image in images.items():
            if image:
                is_arm = re.search(r"(?i)\b(?:arm|arm64)\b", labels[job])
                runners[job] = _Runner(image, "arm64" if is_arm else "amd64")
        return runners

    def _standard_runner(self, label: str, at: Node) -> str:
        """Return the standard label for an ARM runner or a larger runner with Ubuntu, and any other label unchanged."""
        # Examples: `ubuntu-22.04-arm`, `ubuntu-latest-8-cores`, `blacksmith-4vcpu-ubuntu-2204`.
        size = r"(?:-(?:arm|arm64|x64|\d+(?:-?cores?)?|[sml]|x?large))*"
        found = re.fullmatch(
            rf"(?:(?:blacksmith|buildjet)-\d+vcpu-|depot-)?ubuntu-(latest|\d\d\.?04){size}", label.lower()
        )
        if not found:
            return label
        version = re.sub(r"[.]?04$", ".04", found[1])  # `2204` becomes `22.04`
        standard = f"ubuntu-{version}"
        if standard != label.lower():
            self.conversion.change(at, f"'{label}' became any agent, or for ARM an agent with the label arch=arm64")
        return standard


def _in_order(needs: Mapping[str, list[str]]) -> Iterator[str]:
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
    task["outputs"] = {_output_name(one): {"default": ""} for one in output_names}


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


def _rules_for(job: JobDraft, keys: MapNode, strategy: MapNode) -> Mapping[str, KeyRule]:
    """Return the rule for each key of a job. The rule is None for the keys that `WorkflowJobs` converts itself."""
    task = job.task
    scope = job.scope
    return {
        **dict.fromkeys(("needs", "if", "runs-on", "permissions", "outputs")),
        "name": partial(_describe, job),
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


def _describe(job: JobDraft, node: Node) -> None:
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
        service |= _options(options, health_of(service["image"]), job, written)
        # A host name cannot contain `_`. Renaming the service is safe only for a job without a container, which reaches
        # its services on localhost instead of by name.
        host = name.lower().replace("_", "-")
        if host in job.task.get("services", ()) or ("_" in name and job.language == "container"):
            raise NotConvertedError(f"'{shortened(name)}' is not a host name: rename the service, and import again")
        job.task.setdefault("services", {})[host] = service


def _options(text: str, health: str | None, job: JobDraft, at: Node) -> Draft:
    """Convert the `docker create` options of a GitHub service to the keys of a Pistage service."""
    words = _option_words(text)
    made: Draft = {"health": health} if health else {}
    # Options and values alternate. A last option without a value gets "".
    for option, value in zip(words[::2], [*words[1::2], ""], strict=False):
        if option == "--health-cmd":
            # Without a host, these clients would reach the temporary server that the image runs while it initializes
            # its data.
            command = re.sub(r"^(pg_isready|mysqladmin)\b(?!.*(?: -h| --host))", r"\1 -h 127.0.0.1", value)
            made["health"] = escaped(command)
        elif option.startswith("--health-"):
            job.conversion.drop(at, "health check timings: a service has 120 s to become healthy")
        elif option in {"--name", "--label"}:
            job.conversion.drop(at, f"{option} of a service: a service is named by its key")
        elif option == "--tmpfs":
            job.conversion.drop(at, "--tmpfs of a service: it only saves time")
        elif option in _SERVICE_KEY_BY_OPTION:
            made[_SERVICE_KEY_BY_OPTION[option]] = value
        elif option:
            raise NotConvertedError(f"the option {shortened(option)} of a service is not converted")
    return made


def _option_words(text: str) -> list[str]:
    """Split a command line into words, and `--option=value` into two. Unbalanced quotes leave it as one word."""
    try:
        written = shlex.split(text[:5_000])
    except ValueError:
        return [text]
    words = []
    for word in written:
        words += word.split("=", 1) if word.startswith("--") else [word]
    return words


def _constant_outputs(job: JobDraft, node: MapNode, condition: JobCondition) -> dict[str, Term] | None:
    """Return the outputs of a job that has no work left, so that later tasks can use them directly. Otherwise None."""
    if job.task["steps"] or job.task.keys() & {"todo", "artifacts", "deploys"}:
        return None
    texts = {_output_name(name).lower(): as_text(one) for name, one in as_mapping(node.get("outputs")).entries.items()}
    terms = {name: job.scope.joined(job.scope.terms(text)) for name, text in texts.items()}
    needs_script = any(isinstance(one, RunningTerm) for one in terms.values())  # only a running step knows the value
    if needs_script or (terms and job.task["matrix"]):
        return None
    planned = {name: job.scope.planned(one) for name, one in terms.items()}
    if condition.exact == "true":  # the job always runs
        return dict(planned)
    # The job has a condition, so its outputs are empty whenever it would have been skipped. `atom` adds parentheses.
    return {name: planned_text(f"{atom(one.expression)} if {condition.exact} else ''") for name, one in planned.items()}


def _add_outputs(job: JobDraft, node: MapNode) -> None:
    """Declare the outputs of a job, and add a last step that writes each of them to its file."""
    scope = replace(job.scope, step={"name": "Set outputs", "when": "always"})
    words: dict[str, str] = {}  # for each output, the shell word that expands to its value
    for name, value in node.entries.items():
        with job.conversion.attempt(job.task, value, f"outputs.{name}"):
            term = scope.term(as_text(value))
            if isinstance(term, RunningTerm) and term.is_boolean:
                scope.step["shell"] = "bash"
                term = replace(term, word=f"$(shopt -s nocasematch; {term.test} && echo true || echo false)")
            words[_output_name(name)] = scope.word(term)
    lines = (f'printf \'%s\\n\' "{word}" >"$PISTAGE_OUTPUTS/{name}"\n' for name, word in words.items())
    if words:
        job.task["steps"].append(scope.step | {"run": escaped("".join(lines))})
    job.task["outputs"] = {name: {"default": ""} for name in words}


def _output_name(name: str) -> str:
    return re.sub(r"\W", "_", name, flags=re.ASCII)
