"""Warnings for keys whose meaning changes when `dep` turns the tasks of an action into steps of one task.

An action is a reusable pipeline. With `call`, its tasks stay separate tasks. With `dep`, they become steps of the
calling task, so keys such as `retry` and `timeout` work differently. For example, an action's `timeout: 10m` then
applies to each of its steps, and gives this warning:

    'dep' changes the action 'build': its 'timeout' starts again with each step

In the messages, "this task" is the calling task, and "its" refers to the action.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from itertools import pairwise
from typing import Final, NamedTuple

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.keys.levels import OF_WHOLE_RUNS
from pistage.core.definition.keys.settings import SharedSettings
from pistage.core.definition.keys.table import KEYS
from pistage.core.definition.planner.call_sites import CallSite
from pistage.core.definition.planner.graph import layers_of, needs_of
from pistage.core.definition.planner.isolation import Storage
from pistage.core.definition.planner.task_builder import TaskBuilder
from pistage.core.definition.readers.concurrency import written_group_of
from pistage.core.definition.source.parsing import Definition, TaskSource
from pistage.core.definition.templates.template import is_template
from pistage.core.plans.plan import RETRIED_DEFAULT, FailureClass, Retry, Task
from pistage.core.values.nodes import SourcePosition, shortened
from pistage.value import Frozen, Mutable, field

USE_CALL: Final = "use 'call' instead of 'dep', in a task of its own"
#: Maps a field of the plan, as (class, field name), to the pipeline key that sets it. `docker` is left out, because
#: `dep` passes it on to the calling task.
_KEY_OF_FIELD: Final = {key.sets: key.name for key in KEYS if key.sets and key.name != "docker"}
#: The keys that set a field of the whole task, by that field.
_KEY_OF_TASK_FIELD: Final = {(owner, name): key for (owner, name), key in _KEY_OF_FIELD.items() if owner is Task}


def check_meaning(use: CallSite, group: TaskSource, own: SharedSettings, task: TaskBuilder) -> None:
    """Warn about what the task `group` of an action, with the settings `own`, would do differently on its own.

    `use` is the use of the action with `dep`, and `task` is the calling task.
    """
    if use.caller is None or use.skip_reason is not None:  # the root file has no caller
        return
    report, dep_step = use.caller
    inlined = _InlinedTask(action=use.definition, source=group, settings=own, caller=task)
    for change in inlined.changes():
        message = f"'dep' changes the action '{shortened(use.title or '', 40)}': {change.effect}"
        if change.drops_a_guard:
            report.slip(dep_step, "changed-meaning", message, change.remedy, effect="")
        else:
            hint = f"{USE_CALL}; or {change.remedy}" if change.remedy else USE_CALL
            report.warn(dep_step, "changed-meaning", message, hint)


class StorageUsers(Mutable):
    """Finds the volumes and networks that several `dep` steps share by accident.

    For example, two tasks both use an action that mounts the volume `data`, and the pipeline itself never mentions it.
    """

    # For each volume or network: the distinct calls that use it, each with the place at which to warn.
    _calls: dict[Storage, dict[_DepCall, tuple[DocumentReport, SourcePosition]]] = field(default_factory=dict)
    _of_caller: set[Storage] = field(default_factory=set)  # used by the calling pipeline itself

    def add(self, use: CallSite, settings: SharedSettings, task: TaskBuilder) -> None:
        """Record the volumes and networks in `settings`, which belong to a task or step in the file of `use`."""
        used = [("volume", mount.source) for mount in settings.mounts if mount.kind == "volume"]
        used += [("network", joined.network) for joined in settings.networks]
        if use.caller is None:
            self._of_caller.update(used)
        elif use.skip_reason is None:
            # A matrix makes the same call several times. Two are enough, since `check` only looks for a second call.
            jobs = 2 if "matrix" in task.written_keys else 1
            _report, dep_step = use.caller
            calls = [_DepCall(task.name, id(dep_step), job) for job in range(jobs)]
            for storage in used:
                self._calls.setdefault(storage, {}).update(dict.fromkeys(calls, use.caller))

    def check(self, meant: Container[Storage]) -> None:
        """Warn about each volume or network that several calls share.

        `meant` has those that are shared on purpose: they are external, or the calling pipeline declares them.
        """
        for (kind, name), calls in self._calls.items():
            if len(calls) > 1 and (kind, name) not in meant and (kind, name) not in self._of_caller:
                report, at = [*calls.values()][1]  # warn at the second call
                message = f"several calls with 'dep' share the {kind} '{shortened(name, 40)}'"
                hint = f"{USE_CALL}; or, to share it, declare it under '{kind}s' in this pipeline"
                report.warn(at, "changed-meaning", message, hint)


class _DepCall(NamedTuple):
    """Identifies one call of an action, so that all tasks and steps of that action count as the same user."""

    task_name: str
    dep_step: int  # the `id()` of the step's node
    matrix_job: int


class _Change(NamedTuple):
    effect: str
    remedy: str = ""  # "" if only `call` can avoid the change
    drops_a_guard: bool = False  # the result could be wrong without anything failing, so this is an error


class _InlinedTask(Frozen):
    """One task of an action, whose steps `dep` inserts into the task `caller`."""

    action: Definition
    source: TaskSource  # the task as it is written in the action
    settings: SharedSettings  # its parsed settings
    caller: TaskBuilder

    def changes(self) -> list[_Change]:
        """Return everything that works differently because of `dep`."""
        written_retry = self.caller.settings.retry
        caller_retry = written_retry.task if written_retry else self.caller.retry
        if self.caller.retried_once_begun(self.caller.settings) == ():  # a failed step does not repeat the task
            caller_retry = Retry(limits={**caller_retry.limits, **dict.fromkeys(RETRIED_DEFAULT, 0)})
        changes = [*self._changed_retries(caller_retry), *self._changed_timeouts(), *self._ignored_keys()]
        changes += self._dropped_limit()
        action_tasks = self.action.groups
        if len(action_tasks) > 1:
            changes += self._keys_shared_by_all_tasks()
            if self.source.name == action_tasks[0].name:  # what concerns the whole action is reported only once
                changes += self._changed_failures(caller_retry)
        return changes

    def _changed_retries(self, caller_retry: Retry) -> Iterator[_Change]:
        """Report how the action's `retry` changes, because it becomes a retry of single steps.

        A step can be retried only after some kinds of failure, such as a non-zero exit code. After the other kinds,
        such as a lost agent, the calling task's limits apply instead.
        """
        retry = self.settings.retry
        if retry is None:
            return
        action_limits = retry.task.limits  # the number of retries of the whole task, by kind of failure
        caller_limits = caller_retry.limits
        step_kinds = retry.in_place
        other_kinds = (kind for kind in FailureClass if kind not in step_kinds)
        if any(caller_limits.get(kind, 0) != action_limits.get(kind, 0) for kind in other_kinds):
            yield _Change("this task's retries apply on top of its 'retry'")
        elif any(caller_limits.get(kind) for kind in step_kinds):  # retried as a step, and again as a task
            yield _Change("this task's retries apply on top of its 'retry'", "write retry: 0 in this task")
        has_more_than_limits = retry.task != Retry(limits=action_limits)  # for example, a backoff
        step_retries = retry.limit
        if step_retries and (len(self.source.steps) > 1 or has_more_than_limits):
            effect = "its 'retry' repeats a single step, without 'backoff' or 'memory'"
            yield _Change(effect, "move 'retry' to its steps")

    def _changed_timeouts(self) -> Iterator[_Change]:
        action_timeout_s = self.settings.timeout_s
        caller_timeout_s = self.caller.settings.timeout_s
        if action_timeout_s and caller_timeout_s and caller_timeout_s < action_timeout_s:
            yield _Change("this task's 'timeout' is shorter than its own", "raise this task's 'timeout'")
        if action_timeout_s and len(self.source.steps) > 1:
            yield _Change("its 'timeout' starts again with each step", "move 'timeout' to its steps")

    def _ignored_keys(self) -> Iterator[_Change]:
        """Report the action's keys that apply to a whole task or run, such as `may_fail`, because `dep` ignores them.

        A key is not reported if the caller makes up for it.
        """
        # For a key that sets a field of the plan's task, such as `queue_timeout`, the caller needs the same value.
        keys = [
            _KEY_OF_TASK_FIELD[plan_field]
            for plan_field, value in self.settings.fields.items()
            if plan_field in _KEY_OF_TASK_FIELD and self.caller.settings.fields.get(plan_field) != value
        ]
        # For the remaining keys, it is enough that the caller has the key, with any value.
        in_action: dict[str, object] = {key: self.action.node.get(key) for key in OF_WHOLE_RUNS if key != "concurrency"}
        in_action |= {"may_fail": self.source.may_fail, "paths": self.source.paths}
        if self.caller.checkout:  # checkout options matter only if the calling task checks out a commit
            in_action["checkout"] = self.source.checkout or self.action.node.get("checkout")
        keys += [key for key, value in in_action.items() if value and key not in self.caller.written_keys]
        for key in keys:
            remedy = f"write '{key}' in this {'pipeline' if key in OF_WHOLE_RUNS else 'task'}"
            yield _Change(f"its '{key}' is ignored", remedy)

    def _dropped_limit(self) -> Iterator[_Change]:
        """Report the action's `concurrency`, unless the caller has that key too, with the group that the action names.

        A group with a template reads the action's own parameters, so the caller may spell it differently.
        """
        if self.action.node.get("concurrency") is None:
            return
        group = written_group_of(self.action.node)
        has_group = not group or is_template(group) or group in self.caller.written_groups
        if "concurrency" not in self.caller.written_keys or not has_group:
            remedy = "write the same 'concurrency' in this task or pipeline"
            yield _Change("its 'concurrency' is ignored", remedy, drops_a_guard=True)

    def _keys_shared_by_all_tasks(self) -> Iterator[_Change]:
        """Report the keys of this task that affect the action's other tasks too, once they are merged into one."""
        values = {
            "approve": self.source.approve,
            "deploys": self.source.deploys,
            "retires": self.source.retires,
            "services": self.settings.services,
            "agent": self.source.settings.get("agent"),
        }
        for key, value in values.items():
            if value:
                yield _Change(f"all its tasks share the '{key}' of each")

    def _changed_failures(self, caller_retry: Retry) -> Iterator[_Change]:
        """Report how a failure of one task of the action affects its other tasks, once they are merged into one."""
        if caller_retry.limits.get(FailureClass.FAILURE):
            yield _Change("if one of its tasks fails, the others run again too", "write retry: 0 in this task")
        needs = needs_of(self.action.groups, self.action.report, self.action.invalid_tasks)
        # `dep` sorts the tasks into layers by their `needs`, and runs the layers in sequence. Each task therefore
        # depends on the whole layer before it, whatever it declares.
        layers = layers_of(needs)
        needs_whole_layer = (set(before).issubset(needs[name]) for before, layer in pairwise(layers) for name in layer)
        if not all(needs_whole_layer):
            yield _Change("a failed task also stops tasks that do not need it")
