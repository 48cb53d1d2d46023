"""Warnings for keys whose meaning changes when `dep` turns the tasks of an action into steps of one task.

An action is a reusable pipeline. With `call`, its tasks stay separate tasks. With `dep`, they become steps of the
calling task, so keys such as `retry` and `timeout` work differently. The functions use these names:

- `use` is one use of the action. Its `caller` is the report of the calling file together with the position of the `dep`
  step in it, or None for the root file itself.
- `group` is one task of the action as written, and `own` has its parsed settings.
- `task` is the calling task. `outer` has its parsed settings, and `retry` is its retry policy.

A `retry` key, such as `own.retry`, is parsed for two uses. For a whole task, `.task` is the policy, whose `limits` has
the number of retries for each kind of failure. For a single step, `.limit` is the number of retries, and `.in_place`
lists the kinds of failure after which the step runs again in its container.

The helpers yield pairs of a change and its remedy. The remedy is "" if only `call` can avoid the change. In their
texts, "this task" is the calling task, and "its" refers to the action.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from itertools import pairwise
from typing import Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.keys.levels import OF_WHOLE_RUNS
from pistage.core.definition.keys.settings import SharedSettings
from pistage.core.definition.keys.table import KEYS
from pistage.core.definition.planner.call_sites import CallSite
from pistage.core.definition.planner.graph import layers_of, needs_of
from pistage.core.definition.planner.isolation import Storage
from pistage.core.definition.planner.task_builder import TaskBuilder
from pistage.core.definition.source.parsing import Definition, TaskSource
from pistage.core.plans.plan import FailureClass, Retry, Task
from pistage.core.values.nodes import SourcePosition, shortened
from pistage.value import Mutable, field

USE_CALL: Final = "use 'call' instead of 'dep', in a task of its own"
#: Maps a field of the plan, as (class, field name), to the pipeline key that sets it. `docker` is left out, because
#: `dep` passes it on to the calling task.
_KEY_OF_FIELD: Final = {key.sets: key.name for key in KEYS if key.sets and key.name != "docker"}
#: The keys that set a field of the whole task, by that field.
_OF_TASKS: Final = {(owner, name): key for (owner, name), key in _KEY_OF_FIELD.items() if owner is Task}


def check_meaning(use: CallSite, group: TaskSource, own: SharedSettings, task: TaskBuilder) -> None:
    """Warn about what the task `group` of an action, with the settings `own`, would do differently on its own."""
    if use.caller is None or use.skip_reason is not None:
        return
    report, at = use.caller
    outer = task.settings
    retry = outer.retry.task if outer.retry else task.retry
    changes = [
        *_changed_retries(group, own, retry),
        *_changed_timeouts(group, own, outer),
        *_ignored_keys(use.definition, group, own, task),
    ]
    if len(use.definition.groups) > 1:
        changes += _keys_shared_by_all_tasks(group, own)
        if group.name == use.definition.groups[0].name:  # what concerns the whole action is reported only once
            changes += _changed_failures(use.definition, retry)
    for change, remedy in changes:
        message = f"'dep' changes the action '{shortened(use.title or '', 40)}': {change}"
        report.warn(at, "changed-meaning", message, f"{USE_CALL}; or {remedy}" if remedy else USE_CALL)


def _changed_retries(group: TaskSource, own: SharedSettings, retry: Retry) -> Iterator[tuple[str, str]]:
    if own.retry is None:
        return
    # The action's `retry` becomes a retry of single steps. A step can be retried only after some kinds of failure, such
    # as a non-zero exit code. After the other kinds, such as a lost agent, the calling task's limits apply instead.
    action_retry = own.retry.task
    step_kinds = own.retry.in_place
    other_kinds = (kind for kind in FailureClass if kind not in step_kinds)
    has_other_limits = any(retry.limits.get(kind, 0) != action_retry.limits.get(kind, 0) for kind in other_kinds)
    is_retried_twice = any(retry.limits.get(kind) for kind in step_kinds)  # as a step, and again as a task
    if has_other_limits or is_retried_twice:
        remedy = "" if has_other_limits else "write retry: 0 in this task"
        yield "this task's retries apply on top of its 'retry'", remedy
    has_more_than_limits = action_retry != Retry(limits=action_retry.limits)  # for example, a backoff
    if own.retry.limit and (len(group.steps) > 1 or has_more_than_limits):
        yield "its 'retry' repeats a single step, without 'backoff' or 'memory'", "move 'retry' to its steps"


def _changed_timeouts(group: TaskSource, own: SharedSettings, outer: SharedSettings) -> Iterator[tuple[str, str]]:
    if own.timeout_s and outer.timeout_s and outer.timeout_s < own.timeout_s:
        yield "this task's 'timeout' is shorter than its own", "raise this task's 'timeout'"
    if own.timeout_s and len(group.steps) > 1:
        yield "its 'timeout' starts again with each step", "move 'timeout' to its steps"


def _ignored_keys(
    definition: Definition, group: TaskSource, own: SharedSettings, task: TaskBuilder
) -> Iterator[tuple[str, str]]:
    """Report the action's keys that apply to a whole task or run, such as `may_fail`, because `dep` ignores them.

    A key is not reported if the caller makes up for it.
    """
    # `fields` has parsed values by (class, field name). For a key such as `queue_timeout`, the caller needs the same
    # value.
    keys = [
        _OF_TASKS[plan_field]
        for plan_field, value in own.fields.items()
        if plan_field in _OF_TASKS and task.settings.fields.get(plan_field) != value
    ]
    # For the remaining keys, it is enough that the caller has the key, with any value.
    in_action: dict[str, object] = {key: definition.node.get(key) for key in OF_WHOLE_RUNS}
    in_action |= {"may_fail": group.may_fail, "paths": group.paths}
    if task.checkout:  # checkout options matter only if the calling task checks out a commit
        in_action["checkout"] = group.checkout or definition.node.get("checkout")
    keys += [key for key, value in in_action.items() if value and key not in task.written_keys]
    for key in keys:
        yield f"its '{key}' is ignored", f"write '{key}' in this {'pipeline' if key in OF_WHOLE_RUNS else 'task'}"


def _keys_shared_by_all_tasks(group: TaskSource, own: SharedSettings) -> Iterator[tuple[str, str]]:
    """Report the keys of one task of the action that affect its other tasks too, once they are merged into one."""
    shared = {"approve": group.approve, "deploys": group.deploys, "retires": group.retires, "services": own.services}
    for key, value in {**shared, "agent": group.settings.get("agent")}.items():
        if value:
            yield f"all its tasks share the '{key}' of each", ""


def _changed_failures(definition: Definition, retry: Retry) -> Iterator[tuple[str, str]]:
    """Report how a failure of one task of the action affects its other tasks, once they are merged into one."""
    if retry.limits.get(FailureClass.FAILURE):
        yield "if one of its tasks fails, the others run again too", "write retry: 0 in this task"
    needs = needs_of(definition.groups, definition.report, definition.invalid_tasks)
    layers = layers_of(needs)
    # `dep` sorts the tasks into layers by their `needs`, and runs the layers in sequence. Each task therefore depends
    # on the whole layer before it, whatever it declares.
    needs_whole_layer = (set(before).issubset(needs[name]) for before, layer in pairwise(layers) for name in layer)
    if not all(needs_whole_layer):
        yield "a failed task also stops tasks that do not need it", ""


class StorageUsers(Mutable):
    """Finds the volumes and networks that several `dep` steps share by accident.

    For example, two tasks both use an action that mounts the volume `data`, and the pipeline itself never mentions it.
    """

    # For each volume or network: the distinct calls that use it, each with the place at which to warn.
    _calls: dict[Storage, dict[object, tuple[DocumentReport, SourcePosition]]] = field(default_factory=dict)
    _of_caller: set[Storage] = field(default_factory=set)  # used by the calling pipeline itself

    def add(self, use: CallSite, settings: SharedSettings, task: TaskBuilder) -> None:
        """Record the volumes and networks in `settings`, which belong to a task or step in the file of `use`."""
        used = [("volume", one.source) for one in settings.mounts if one.kind == "volume"]
        used += [("network", one.network) for one in settings.networks]
        if use.caller is None:
            self._of_caller.update(used)
        elif use.skip_reason is None:
            # A matrix makes the same call several times. Two are enough, since `check` only looks for a second call.
            jobs = 2 if "matrix" in task.written_keys else 1
            _report, dep_step = use.caller
            # This method runs for each task and step of the action. The key makes them all count as the same call.
            calls = [(task.name, id(dep_step), job) for job in range(jobs)]
            for one in used:
                self._calls.setdefault(one, {}).update(dict.fromkeys(calls, use.caller))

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
