"""Warnings for keys whose meaning changes when `dep` turns the tasks of an action into steps of one task.

`group` is a task of the action, and `own` has its settings. `task` is the calling task, which `outer` and `retry`
describe. The helpers yield pairs of a change and its remedy. The remedy is "" if only `call` can avoid the change.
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
    changes = [*_retries_and_timeouts(group, own, outer, retry), *_ignored_keys(use.definition, group, own, task)]
    if len(use.definition.groups) > 1:
        changes += _merged_tasks(use.definition, group, own, retry)
    for change, remedy in changes:
        message = f"'dep' changes the action '{shortened(use.title or '', 40)}': {change}"
        report.warn(at, "changed-meaning", message, f"{USE_CALL}; or {remedy}" if remedy else USE_CALL)


def _retries_and_timeouts(
    group: TaskSource, own: SharedSettings, outer: SharedSettings, retry: Retry
) -> Iterator[tuple[str, str]]:
    if own.retry is not None:
        # The action's `retry` becomes a retry of its steps, which covers only the failures in `in_place`. For all other
        # failures, the calling task's limits replace those of the action.
        others = (kind for kind in FailureClass if kind not in own.retry.in_place)
        has_other_limits = any(retry.limits.get(kind, 0) != own.retry.task.limits.get(kind, 0) for kind in others)
        is_retried_twice = any(retry.limits.get(kind) for kind in own.retry.in_place)
        if has_other_limits or is_retried_twice:
            remedy = "" if has_other_limits else "write retry: 0 in this task"
            yield "this task's retries apply on top of its 'retry'", remedy
        has_more_than_limits = own.retry.task != Retry(limits=own.retry.task.limits)
        if own.retry.limit and (len(group.steps) > 1 or has_more_than_limits):
            yield "its 'retry' repeats a single step, without 'backoff' or 'memory'", "move 'retry' to its steps"
    if own.timeout_s and outer.timeout_s and outer.timeout_s < own.timeout_s:
        yield "this task's 'timeout' is shorter than its own", "raise this task's 'timeout'"
    if own.timeout_s and len(group.steps) > 1:
        yield "its 'timeout' starts again with each step", "move 'timeout' to its steps"


def _ignored_keys(
    definition: Definition, group: TaskSource, own: SharedSettings, task: TaskBuilder
) -> Iterator[tuple[str, str]]:
    """Yield the action's keys for a whole task or run, which `dep` ignores, unless the caller has them too."""
    keys = [
        _OF_TASKS[key]
        for key, value in own.fields.items()
        if key in _OF_TASKS and task.settings.fields.get(key) != value
    ]
    written: dict[str, object] = {key: definition.node.get(key) for key in OF_WHOLE_RUNS}
    written |= {"may_fail": group.may_fail, "paths": group.paths}
    if task.checkout:
        written["checkout"] = group.checkout or definition.node.get("checkout")
    keys += [key for key, value in written.items() if value and key not in task.written_keys]
    for key in keys:
        yield f"its '{key}' is ignored", f"write '{key}' in this {'pipeline' if key in OF_WHOLE_RUNS else 'task'}"


def _merged_tasks(
    definition: Definition, group: TaskSource, own: SharedSettings, retry: Retry
) -> Iterator[tuple[str, str]]:
    shared = {"approve": group.approve, "deploys": group.deploys, "retires": group.retires, "services": own.services}
    for key, value in {**shared, "agent": group.settings.get("agent")}.items():
        if value:
            yield f"all its tasks share the '{key}' of each", ""
    if group.name != definition.groups[0].name:  # the rest concerns the whole action, and is reported only once
        return
    if retry.limits.get(FailureClass.FAILURE):
        yield "if one of its tasks fails, the others run again too", "write retry: 0 in this task"
    needs = needs_of(definition.groups, definition.report, definition.invalid_tasks)
    layers = layers_of(needs)
    # The layers run in sequence, so each task depends on the whole layer before it, whatever it declares.
    needs_whole_layer = (set(before).issubset(needs[name]) for before, layer in pairwise(layers) for name in layer)
    if not all(needs_whole_layer):
        yield "a failed task also stops tasks that do not need it", ""


class StorageUsers(Mutable):
    """Finds the volumes and networks that several calls with `dep` share, although their caller does not name them."""

    # For each volume or network: the distinct calls that use it, each with the place at which to warn.
    _calls: dict[Storage, dict[object, tuple[DocumentReport, SourcePosition]]] = field(default_factory=dict)
    _of_caller: set[Storage] = field(default_factory=set)

    def add(self, use: CallSite, settings: SharedSettings, task: TaskBuilder) -> None:
        used = [("volume", one.source) for one in settings.mounts if one.kind == "volume"]
        used += [("network", one.network) for one in settings.networks]
        if use.caller is None:
            self._of_caller.update(used)
        elif use.skip_reason is None:
            jobs = 2 if "matrix" in task.written_keys else 1  # a matrix makes the same call several times
            calls = [(task.name, id(use.caller[1]), job) for job in range(jobs)]
            for one in used:
                self._calls.setdefault(one, {}).update(dict.fromkeys(calls, use.caller))

    def check(self, meant: Container[Storage]) -> None:
        """Warn about each of them, except those that are `meant` to be shared."""
        for (kind, name), calls in self._calls.items():
            if len(calls) > 1 and (kind, name) not in meant and (kind, name) not in self._of_caller:
                report, at = [*calls.values()][1]  # warn at the second call
                message = f"several calls with 'dep' share the {kind} '{shortened(name, 40)}'"
                hint = f"{USE_CALL}; or, to share it, declare it under '{kind}s' in this pipeline"
                report.warn(at, "changed-meaning", message, hint)
