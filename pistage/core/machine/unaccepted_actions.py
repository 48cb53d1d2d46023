"""Finds the registered actions that no admin has accepted and that can influence what a task runs or reads.

An admin "accepts" a version of an action after reviewing its text. A task that an unaccepted action can influence gets
no bound secrets.

An action influences the whole task that uses it and, transitively, every task that receives that task's artifacts or
outputs. It can also declare any volume or network of the run, so it influences every task that uses one.

A file that is called by a branch or tag of another repository counts as such an action, and cannot be accepted.

A task's "spec" is its plan as JSON. These of its keys are read here:

- `body` is the tree of its steps. A node that came from an action names it in `action`.
- `contexts` and `services` are its containers.
- `files` lists the artifacts that it downloads, and `late` its runtime expressions.
- `call` is set if it runs another pipeline. That pipeline's tasks are added to the run, and name it in `called_by`. A
  call with a matrix adds several copies of them, called "items".
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, Final

from pistage.core.plans.calls import calls_around

#: For a file of another repository, this prefix and the commit take the place of the SHA-256.
AT_COMMIT: Final = "commit "
# All SQL below is part of `UNACCEPTED`, and `run` is the row of the query that contains that expression. A `pin` is the
# plan's record of an action that it uses, with the action's name and the SHA-256 of its text.
#
# 1 if the action of `pin` is accepted, and otherwise 0. If several versions of an action have the same text, the latest
# one decides. Reverting to an earlier text therefore needs an admin.
_IS_ACCEPTED: Final = """COALESCE((
  SELECT is_accepted FROM action WHERE action.project = run.project AND action.name = json_extract(pin.value, '$.name')
  AND action.sha256 = json_extract(pin.value, '$.sha256') ORDER BY action.version DESC LIMIT 1), 0)"""
# The FROM and WHERE clauses for a run's unaccepted pins. They leave out three kinds: a predefined action, a file that
# is called at an exact commit (`is_fixed`), and an accepted action.
_PINS: Final = f"""
FROM json_each(IIF(json_valid(run.plan), run.plan, '{{}}'), '$.pins') AS pin
WHERE NOT json_extract(pin.value, '$.is_predefined') AND json_extract(pin.value, '$.is_fixed') IS NOT 1
AND NOT {_IS_ACCEPTED}
"""
# The version of a pin: `AT_COMMIT` and its commit if it has one, or else its SHA-256.
_VERSION: Final = f"""COALESCE(
    '{AT_COMMIT}' || NULLIF(json_extract(pin.value, '$.commit'), ''), json_extract(pin.value, '$.sha256'))"""
# A JSON object that maps the name of each unaccepted action to its version.
_VERSIONS_BY_ACTION: Final = f"SELECT json_group_object(json_extract(pin.value, '$.name'), {_VERSION}) {_PINS}"
# Nonzero if the run has a call with items. A run's tasks are rows of the table `task`, so `tasks` is normally empty in
# the stored plan. It holds only the tasks from which the copies for each item are made.
_HAS_ITEMS: Final = "json_array_length(run.plan, '$.tasks')"
# A JSON object that maps the name of each task to its spec. A run with items may have too many tasks to list, so its
# object is empty: NULL matches no `run_id`. Every action then counts as influencing every task.
_SPECS_BY_TASK: Final = f"""SELECT json_group_object(one.name, json(one.spec)) FROM task AS one
        WHERE one.run_id = IIF({_HAS_ITEMS}, NULL, run.id) AND json_valid(one.spec)"""
#: SQL expression for queries on `run`: the JSON input for `influencing_actions`, or NULL if all of the run's actions
#: are accepted. The JSON is a pair of the two objects above, as in `[{"Deploy": "9f86…"}, {"build": {…}}]`.
UNACCEPTED: Final = f"""
IIF(EXISTS (SELECT 1 {_PINS}), json_array(
  json(({_VERSIONS_BY_ACTION})),
  json(({_SPECS_BY_TASK}))), NULL)
"""


def influencing_actions(unaccepted: str | None, task: str, *, is_isolated: bool = False) -> dict[str, str]:
    """Return the actions (reusable pipelines) that can influence `task` but that no admin has accepted.

    The result maps each action's name to its version: its SHA-256, or `AT_COMMIT` and a commit. `task` is the name of a
    task or matrix. `unaccepted` is the value of the SQL expression `UNACCEPTED`.

    Set `is_isolated` to ask about an action that runs inside the task but shares nothing with its caller. Other tasks
    are then ignored, because they can only pass parameters to that action. If `task` belongs to a called pipeline,
    `is_isolated` has no effect, because the other tasks of that pipeline can pass files to it.
    """
    if unaccepted is None:
        return {}
    versions, tasks = json.loads(unaccepted)  # the version of each unaccepted action, and the spec of each task
    callers = {name: one.get("called_by") for name, one in tasks.items()}
    ignores_other_tasks = is_isolated and callers.get(task) is None
    sources = {task} if ignores_other_tasks else _with_sources(tasks, task)
    if not sources <= tasks.keys():  # the run does not list these tasks, so any action may influence them
        return dict(sorted(versions.items()))
    if not ignores_other_tasks and any(_uses_volume_or_network(tasks[name]) for name in sources):
        return dict(sorted(versions.items()))  # any action may have declared that volume or network
    actions_by_task = {name: set(_actions_in(one["body"])) for name, one in tasks.items()}
    influencing: set[str] = set()
    for source in sources:
        influencing |= actions_by_task[source]  # the actions whose steps it runs
        for call in calls_around(source, callers):  # the called pipelines that it is part of
            influencing.add(tasks[call]["call"]["pipeline"])
    if influencing:
        influencing |= _possible_wrappers(versions, actions_by_task)
    return {name: versions[name] for name in sorted(influencing & versions.keys())}


def _possible_wrappers(versions: Mapping[str, str], actions_by_task: Mapping[str, set[str]]) -> set[str]:
    """Return the unaccepted registered actions that appear in no task.

    An action that only calls other actions with `dep` has no steps of its own. It is unknown which actions it calls, so
    it may be the caller of any action that influences a task.
    """
    registered = {name for name in versions if not versions[name].startswith(AT_COMMIT)}
    with_steps = set[str]().union(*actions_by_task.values())
    return registered - with_steps


def _with_sources(tasks: Mapping[str, Any], name: str) -> set[str]:
    """Return the task `name` and all tasks from which it can receive artifacts or outputs, directly or indirectly."""
    found = {name}
    waiting = [name]
    while waiting:
        task = tasks.get(waiting.pop())
        if task is not None:
            sources = _direct_sources(tasks, task)
            waiting += sources - found
            found |= sources
    return found


def _direct_sources(tasks: Mapping[str, Any], task: Mapping[str, Any]) -> set[str]:
    sources = {one["task"] for one in task.get("files") or ()}
    if task.get("late"):  # runtime expressions can read the outputs of the tasks that it needs
        sources |= {need for need in task["needs"] if tasks.get(need, {}).get("outputs")}
    if task.get("call"):  # a call passes on the results of the called pipeline's tasks
        sources |= {name for name, one in tasks.items() if one.get("called_by") == task["name"]}
    return sources


def _uses_volume_or_network(task: Mapping[str, Any]) -> bool:
    containers = (*task["contexts"], *(task.get("services") or ()))
    return any(one.get("mounts") or one.get("networks") for one in containers)


def _actions_in(node: Mapping[str, Any]) -> Iterator[str]:
    if node.get("action"):
        yield node["action"]
    for child in node.get("children") or ():
        yield from _actions_in(child)
