"""Detection of the key that holds the tasks of a pipeline file: `tasks`, or its older name `uses`."""

from __future__ import annotations

from typing import Final

from pistage.core.values.nodes import MapNode

TASKS_KEYS: Final = ("tasks", "uses")
#: The other keys that define what a file runs.
_OTHER_WORK: Final = ("run", "script", "command", "entrypoint", "dep", "settings", "pipelineTasks", "pipeline")


def tasks_key_of(root: MapNode) -> str | None:
    """Return the key that holds a file's tasks (`tasks` or `uses`), or None if the file has neither.

    The result is None for a single-step file and for pipeline JSON. `tasks` is ignored if another key, such as `run`,
    defines what to run. This matches releases before 0.4.0, which ignore `tasks` in such a file and reject a file that
    has only `tasks`. A stored file therefore never runs differently depending on the leader's release.
    """
    has_script = bool(root.entries.keys() & {"run", "script"})
    # `get` returns None for a key with a null value too. An empty `uses:` counts only if there is no script.
    if root.get("uses") is not None or ("uses" in root.entries and not has_script):
        return "uses"
    if "tasks" in root.entries and all(root.get(key) is None for key in _OTHER_WORK):
        return "tasks"
    return None
