"""The key under which a pipeline file has its tasks: `tasks`, or its older name `uses`."""

from __future__ import annotations

from typing import Final

from pistage.core.values.nodes import MapNode

TASKS_KEYS: Final = ("tasks", "uses")
#: The other keys that say what a document runs.
_OTHER_WORK: Final = ("run", "script", "command", "entrypoint", "dep", "settings", "pipelineTasks", "pipeline")


def tasks_key_of(root: MapNode) -> str | None:
    """The key that has the tasks, as it is written; None for a document that is one step, or pipeline JSON.

    `tasks` counts only if nothing else says what to run. Releases before 0.4.0 refuse such a document, whereas they
    ignore `tasks` beside other work in a stored one. So no stored text runs differently under leaders of two releases.
    """
    if root.get("uses") is not None or ("uses" in root.entries and not root.entries.keys() & {"run", "script"}):
        return "uses"
    return "tasks" if "tasks" in root.entries and all(root.get(key) is None for key in _OTHER_WORK) else None
