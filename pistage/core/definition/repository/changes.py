"""The `changed` key, which runs a task or a file only if a push or pull request changes certain files.

The key `paths` is different: it compares the files with those of the last run that passed.

A "slip" is a probable mistake, such as a misspelled key. It is an error in a new file. It is only a warning in a file
that is already stored and in an action, and `report.forgives_slips` is true for exactly those.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import check_keys
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.repository.filters import ChangedFiles, NameFilter, paths_field, patterns_schema
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Task, When
from pistage.core.repositories.commits import Commit
from pistage.core.values.nodes import MapNode, Node
from pistage.value import Frozen, replace

_EVENTS: Final = (GitEvent.PUSH, GitEvent.PULL_REQUEST)
CHANGED: Final = level_of(
    "changed",
    KeySpec(
        "files", "Patterns of the files, one of which must have changed.", patterns_schema(), example=["migrations"]
    ),
    KeySpec(
        "unless",
        "A condition under which the task runs although no such file has changed.",
        schemas.word(),
        example=".git.event == 'tag'",
    ),
)
CHANGED_BY_EVENT: Final = level_of(
    "on.changed",
    KeySpec(
        "push", "The patterns for pushes. Without them, pushes are not filtered.", patterns_schema(), example=["server"]
    ),
    KeySpec("pull_request", "The patterns for pull requests.", patterns_schema(), example=["server"]),
)
UNKNOWN_CHANGES: Final = (
    f"'changed' cannot tell which files changed: there is no commit to compare with, over {limits.CHANGED_PATHS_MAX:,}"
    " files differ, or matching takes too long; a manual run ignores 'changed'"
)


class ChangeCondition(Frozen):
    """A task's `changed` key. `unless` is a condition that has not been evaluated yet."""

    files: NameFilter
    unless: Node | None = None


class PushMatcher:
    """Applies `changed` filters to the event of a commit. All filters share one limit on the matching work."""

    def __init__(self, commit: Commit) -> None:
        self._commit = commit
        self._pushed = ChangedFiles(replace(commit, changed=commit.pushed.paths))
        # The files that were changed by earlier pushes for which no run was started.
        self._missed = ChangedFiles(replace(commit, changed=commit.pushed.missed))

    def matches(self, files: NameFilter | None) -> bool | None:
        """Return whether the event passes the filter, or None if that is unknown.

        Pushes and pull requests are filtered. So is a working tree that `pistage run --remote` has uploaded, if its
        changed paths are known. All other events pass.
        """
        commit = self._commit
        is_upload_with_known_changes = commit.git.remote is not None and commit.pushed.paths is not None
        if files is None or not (is_upload_with_known_changes or has_changes(commit.git)):
            return True
        return self._pushed.matches(files)

    def reason_to_skip(self, files: NameFilter) -> str:
        """Return the message for a task or file whose filter the event does not pass."""
        git = self._commit.git
        subject = git.event.replace("_", " ") if git.remote is None else "working tree"
        return f"the {subject} changes no file that matches {files}"

    def guarded(self, task: Task, files: NameFilter) -> Task:
        """Check that it is safe to skip `task`, whose `changed` filter `files` does not match this push.

        Skipping is unsafe in two cases:

        - An earlier push that started no run may have changed a matching file. The task has never run on that change.
        - The task did not pass in its last run on the branch. Skipping it would hide that failure.

        The task then gets a `refusal`, which is a failure message, instead of its `skip_reason`. Its steps still never
        run. The leader skips the task if it has meanwhile passed at the commit `unchanged_since` or at the run's
        commit. Otherwise the leader fails the task.
        """
        may_have_missed_change = self._missed.matches(files) is not False  # None means unknown
        unpassed_commit = self._commit.pushed.unpassed.get(task.name, "")
        if may_have_missed_change:
            since = self._commit.git.commit
            problem = "an earlier push may have changed one without running the task; start a manual run, then retry"
        elif unpassed_commit:
            since = unpassed_commit
            problem = f"the task has not passed since {since[:10]}; retry that commit's run, then this one"
        else:
            return task
        refusal = f"{task.skip_reason}, but {problem}"
        return replace(task, skip_reason=None, refusal=refusal, unchanged_since=since, when=When.SUCCESS, reuse=None)


def has_changes(git: GitFacts) -> bool:
    """Return whether `changed` applies: the event is a push or pull request, and is not simulated by a local run."""
    return git.event in _EVENTS and not git.directory and git.remote is None


def changed_schema(*, is_by_event: bool = False) -> Schema:
    mapping = schemas.mapping(CHANGED_BY_EVENT) if is_by_event else schemas.mapping(CHANGED, "files")
    return schemas.any_of(patterns_schema(), mapping)


def changed_field(report: DocumentReport, node: Node | None) -> ChangeCondition | None:
    """Read a task's `changed`. Return None if it is absent or invalid."""
    # Ignore the key in a stored file or an action. These have no commit, and an earlier release may have stored them
    # with any value for the key.
    if report.forgives_slips:
        if node is not None and report.is_of_action:
            report.slip(
                node, "no-effect", "'changed' has no effect in an action", "move it to the calling task", effect=""
            )
        return None
    patterns = node  # in the short form, `changed: [db/**]`
    unless = None
    if isinstance(node, MapNode):
        check_keys(report, node, CHANGED)
        if node.get("files") is None:
            report.error(node, "no-files", "changed has no 'files'", "write changed: [db/**]")
        unless = node.get("unless")
        patterns = node.get("files")
    files = paths_field(report, patterns, "changed")
    return None if files is None else ChangeCondition(files=files, unless=unless)


def changed_by_event_field(report: DocumentReport, node: Node | None) -> Mapping[GitEvent, NameFilter]:
    """Read `on.changed`, and return the filter of each event that has one."""
    if not isinstance(node, MapNode):
        files = paths_field(report, node, "on.changed")
        return {} if files is None else dict.fromkeys(_EVENTS, files)
    for key in node.entries.keys() - CHANGED_BY_EVENT.keys:  # an ignored key would leave its event unfiltered
        report.slip(node.keys[key], "unknown-key", "on.changed takes only 'push' and 'pull_request'", "correct the key")
    found = {event: paths_field(report, node.get(event), f"on.changed.{event}") for event in _EVENTS}
    return {event: files for event, files in found.items() if files is not None}
