"""Recognizes a pipeline file that borrows only its layout from another tool: `jobs`, or tasks at the top level.

Such a file is checked as the pipeline file that it is meant to be, so that its valid keys are not reported.
"""

from __future__ import annotations

import re
from typing import Final

from pistage.core.definition.document.declaration import NOTE
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.keys.levels import COMMANDS, DEFINITION, LEAF, SHORT_GROUP
from pistage.core.definition.other_tools.documents import OtherTool, tool_of, work_key_of
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, shortened
from pistage.value import replace

# `DEFINITION` describes the top level of a pipeline file, `LEAF` a file that consists of a single step, and
# `SHORT_GROUP` a task that consists of a single step. The `keys` of each are the keys that are valid there.

#: Top-level keys that are never taken for a misplaced task. `build` and `publish` are keys too, but also common names.
_NO_TASK_NAMES: Final = LEAF.keys - {"build", "publish"}
_TASK_KEYS: Final = SHORT_GROUP.keys | {"steps"}
#: Keys of pipeline files that GitHub Actions does not allow at the same level.
_OWN_AT_THE_TOP: Final = DEFINITION.keys - {"name", "on", "env", "concurrency", "description"}
_OWN_IN_A_JOB: Final = _TASK_KEYS - {"needs", "steps", "env", "concurrency", "outputs", "services", "with", "secrets"}


def with_tasks_key(root: MapNode, report: DocumentReport, *, is_of_commit: bool) -> MapNode:
    """Report tasks that are not under `tasks`, and return the file with them there. Return any other file unchanged.

    `is_of_commit` is true for a file in a repository's pipeline directory.
    """
    if report.forgives_slips:  # a file that was already accepted, or a called action, must not get these errors
        return root
    jobs = root.get("jobs")
    if isinstance(jobs, MapNode) and _has_tasks_as_jobs(root, jobs, is_of_commit=is_of_commit):
        hint = "rename it, as in tasks: {build: […]}"
        report.error(root.keys["jobs"], "unknown-key", "'jobs' is called 'tasks' here", hint)
        return _with_tasks(root.without("jobs"), jobs, root.keys["jobs"])
    names = _tasks_at_the_top(root)
    if not names:
        return root
    for name in names:
        message = f"the task '{shortened(name)}' is outside of 'tasks'"
        report.error(root.keys[name], "misplaced-key", message, "write 'tasks:' above the tasks, and indent them")
    entries = {name: root.entries[name] for name in names}
    tasks = replace(root, entries=entries, keys={name: root.keys[name] for name in names})
    return _with_tasks(root.without(*names), tasks, root.keys[names[0]])


def _has_tasks_as_jobs(root: MapNode, jobs: MapNode, *, is_of_commit: bool) -> bool:
    """Return whether `jobs` holds Pistage tasks, so that the file is not really another tool's.

    There are two kinds of evidence: the file uses Pistage's keys, or it is in a repository's pipeline directory
    (`is_of_commit`). Either is normally enough. A file that could be a valid GitHub workflow needs both.
    """
    tool = tool_of(root)
    keys = {key for job in jobs.entries.values() if isinstance(job, MapNode) for key in job.entries}
    if tool is OtherTool.UNKNOWN:  # the file looks like another tool's, but not like that of a specific one
        has_only_task_keys = keys <= _TASK_KEYS - {"docker"}  # CircleCI's jobs have `docker` too
        has_only_pipeline_keys = root.entries.keys() <= {*DEFINITION.keys, "jobs"}
        return is_of_commit or (has_only_task_keys and has_only_pipeline_keys)
    if tool is not OtherTool.GITHUB:
        return False
    has_own_keys = bool(root.entries.keys() & _OWN_AT_THE_TOP or keys & _OWN_IN_A_JOB)
    is_valid_on_github = bool(keys & {"runs-on", "uses"})  # each job of a workflow needs one of them
    if is_valid_on_github:
        return is_of_commit and has_own_keys
    return is_of_commit or has_own_keys


def _tasks_at_the_top(root: MapNode) -> list[str]:
    """Return the top-level keys that hold tasks, such as `test` in `test: {run: make}`.

    Return none if the file is for GitLab CI, or if it also defines jobs, tasks or commands in another way.
    """
    if work_key_of(root) is not None:
        return []
    # After the check above, `tool_of` returns either GitLab or None. A file with the key `on` is not really GitLab's.
    if tool_of(root) is not None and "on" not in root.entries:
        return []
    # Skip keys that start with a dot, as GitLab's job templates do, and the keys that Pistage ignores.
    others = (key for key in root.entries if key not in _NO_TASK_NAMES and not re.match(rf"\.|{NOTE}", key))
    names = [key for key in others if _is_task(root.entries[key])]
    has_other_work = (root.entries.keys() - names) & {*COMMANDS, "uses", "tasks", "pipelineTasks"}
    return [] if has_other_work else names


def _is_task(node: Node) -> bool:
    if not isinstance(node, MapNode):
        return False
    return any(isinstance(node.get(key), ScalarNode | ListNode) for key in ("run", "script", "steps", "dep"))


def _with_tasks(root: MapNode, tasks: MapNode, at: ScalarNode) -> MapNode:
    """Return `root` with the key `tasks` added. The new key gets the source position of `at`."""
    keys = {key: root.keys[key] for key in root.entries} | {"tasks": replace(at, text="tasks")}
    return replace(root, entries={**root.entries, "tasks": tasks}, keys=keys)
