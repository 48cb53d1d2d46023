"""Which actions that no admin has accepted can change what a task runs or reads.

An action reaches the whole task that uses it, and each task that gets artifacts or outputs of a task that it reaches.
It can also declare any volume or network of the run, so it reaches every task that has one.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, Final

# Of the versions with one text the newest counts, so nobody but an admin goes back to a text that was replaced.
_PINS: Final = """
FROM json_each(IIF(json_valid(run.plan), run.plan, '{}'), '$.pins') AS pin
WHERE NOT json_extract(pin.value, '$.is_predefined') AND NOT COALESCE((
  SELECT is_accepted FROM action WHERE action.project = run.project AND action.name = json_extract(pin.value, '$.name')
  AND action.sha256 = json_extract(pin.value, '$.sha256') ORDER BY action.version DESC LIMIT 1), 0)
"""
#: The JSON for `reaching`, NULL if all actions of the run are accepted; for queries of `run`.
UNACCEPTED: Final = f"""
IIF(EXISTS (SELECT 1 {_PINS}), json_array(
  json((SELECT json_group_object(json_extract(pin.value, '$.name'), json_extract(pin.value, '$.sha256')) {_PINS})),
  json((SELECT json_group_object(one.name, json(one.spec)) FROM task AS one
        WHERE one.run_id = run.id AND json_valid(one.spec)))), NULL)
"""


def reaching(unaccepted: str | None, task: str, *, is_isolated: bool = False) -> dict[str, str]:
    """The SHA-256 of each such action, by name, for a task or a matrix of a run.

    With `is_isolated`, for an action in it that shares nothing with its caller: other tasks give it only parameters.
    """
    if unaccepted is None:
        return {}
    pins, tasks = json.loads(unaccepted)
    sources = {task} if is_isolated else _with_sources(tasks, task)
    if not sources <= tasks.keys() or (not is_isolated and any(_has_storage(tasks[name]) for name in sources)):
        return dict(sorted(pins.items()))
    actions = {name: set(_actions_in(one["body"])) for name, one in tasks.items()}
    near = set().union(*(actions[name] for name in sources))
    if near:  # no step names an action that consists of `dep` alone, so that may be around any other
        near |= pins.keys() - set().union(*actions.values())
    return {name: pins[name] for name in sorted(near & pins.keys())}


def _with_sources(tasks: Mapping[str, Any], name: str) -> set[str]:
    """The task, and all whose artifacts or outputs may get into it."""
    found, waiting = {name}, [name]
    while waiting:
        if (task := tasks.get(waiting.pop())) is not None:
            sources = {one["task"] for one in task.get("files") or ()}
            sources |= {need for need in task["needs"] if task.get("late") and tasks.get(need, {}).get("outputs")}
            waiting += sources - found
            found |= sources
    return found


def _has_storage(task: Mapping[str, Any]) -> bool:
    return any(one.get("mounts") or one.get("networks") for one in (*task["contexts"], *(task.get("services") or ())))


def _actions_in(node: Mapping[str, Any]) -> Iterator[str]:
    if node.get("action"):
        yield node["action"]
    for child in node.get("children") or ():
        yield from _actions_in(child)
