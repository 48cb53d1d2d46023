"""Decides what `paths` skips: only what has passed, in its last run, with the same definition and the same files."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from typing import Final

from pistage.core import codec
from pistage.core.definition.planner.graph import all_upstream_of, with_needs_past_skipped
from pistage.core.definition.repository.filters import ChangedFiles, NameFilter
from pistage.core.definition.templates.late_templates import NEEDS, paths_read_by
from pistage.core.machine.runs.dependencies import dependents_of
from pistage.core.plans.fingerprints import WHOLE_FILE, Fingerprint
from pistage.core.plans.late_values import LateKind, LateValue
from pistage.core.plans.plan import Network, Plan, Task, Volume, When
from pistage.core.repositories.commits import Commit

_SHORT_COMMIT_CHARS: Final = 7
_DIGEST_BYTES: Final = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class LastResult:
    """The last run in which a task, or a whole file, was to run on a ref. Its files are the same in `commit`."""

    run_id: str
    title: str  # of the run
    commit: str
    definitions: Set[str]
    has_passed: bool  # it has succeeded, and nobody had a shell in the run
    was_not_needed: bool = False  # its condition was false, and nobody had a shell in the run


def fingerprints_of(plan: Plan, paths: Mapping[str, NameFilter]) -> tuple[Fingerprint, ...]:
    """The fingerprints of the plan of a commit. `paths` are by task, and by `WHOLE_FILE`."""
    tasks = [task for task in plan.tasks if task.skip_reason is None] if paths else []
    wanted = {task.name: task for task in tasks if task.name in paths or _read_by(task.late)}
    digests = {
        task.name: _digest(plan, task, paths.get(task.name), paths.get(WHOLE_FILE))
        for task in (tasks if WHOLE_FILE in paths else wanted.values())
    }
    found = [
        Fingerprint(task=name, definitions=(digests[name],), paths=paths[name].patterns if name in paths else ())
        for name in wanted
    ]
    if WHOLE_FILE in paths:
        found.append(Fingerprint(task=WHOLE_FILE, definitions=(*digests.values(),), paths=paths[WHOLE_FILE].patterns))
    return tuple(found)


def commits_to_compare(plan: Plan, results: Mapping[str, LastResult]) -> list[str]:
    """The commits whose differences from that of the plan `with_skips` needs."""
    passed = (one for one in plan.fingerprints if one.paths and (last := _same(one, results)) and last.has_passed)
    return sorted({results[one.task].commit for one in passed})


def with_skips(plan: Plan, results: Mapping[str, LastResult], since: Mapping[str, Commit]) -> Plan:
    """The plan with its tasks skipped, and its fingerprints marked, where a last result holds for its commit.

    `since` has the commit of the plan for each of `commits_to_compare`, with the files that differ between the two.
    """
    changes = {commit: ChangedFiles(one) for commit, one in since.items()}
    unchanged = {
        one.task: last
        for one in plan.fingerprints
        if one.paths and (last := _same(one, results)) and last.has_passed
        if changes[last.commit].reason_to_skip(NameFilter(one.paths)) is not None
    }
    changed = {one.task for one in plan.fingerprints if one.paths and one.task not in unchanged}
    for name in _needed_for_data(plan, changed - {WHOLE_FILE}, results):
        unchanged.pop(name, None)
    reasons = {one.task: skip_reason_of(one, unchanged[one.task]) for one in plan.fingerprints if one.task in unchanged}
    tasks = [replace(one, skip_reason=reasons[one.name], late=()) if one.name in reasons else one for one in plan.tasks]
    marked = (
        replace(one, relies_on=unchanged[one.task].run_id) if one.task in unchanged else one
        for one in plan.fingerprints
    )
    return replace(plan, tasks=with_needs_past_skipped(tasks), fingerprints=tuple(marked))


def skip_reason_of(fingerprint: Fingerprint, last: LastResult) -> str:
    """Why something is skipped, with the run that this relies on."""
    return f"no changed file fits {NameFilter(fingerprint.paths)} since it passed in {last.title}"


def _same(fingerprint: Fingerprint, results: Mapping[str, LastResult]) -> LastResult | None:
    """The last result, if it is of the same definition. That of a file may have had further tasks."""
    last = results.get(fingerprint.task)
    return last if last is not None and last.definitions >= set(fingerprint.definitions) else None


def _digest(plan: Plan, task: Task, *paths: NameFilter | None) -> str:
    """The id of the commit is left out: a task that names an image after it would otherwise never be skipped."""
    assert plan.git is not None, "only the plan of a commit has paths"
    commit = plan.git.commit
    definition = (
        codec.to_json(Task, replace(task, gang=None)),
        *(codec.to_json(Volume, one) for one in plan.volumes if one.name in _volumes_of(task)),
        *(codec.to_json(Network, one) for one in plan.networks if _joins(task, one.name)),
        codec.canonical_json([one and one.patterns for one in paths]),
    )
    text = re.sub(
        f"{re.escape(commit[:_SHORT_COMMIT_CHARS])}[0-9a-f]*",
        lambda found: f"\0{len(found[0])}\0" if commit.startswith(found[0]) else found[0],
        "\n".join(definition),
    )
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=_DIGEST_BYTES).hexdigest()


def _joins(task: Task, network: str) -> bool:
    return any(one.network == network for context in task.contexts for one in context.networks)


def _needed_for_data(plan: Plan, changed: Set[str], results: Mapping[str, LastResult]) -> set[str]:
    """The tasks that must run although their own files are unchanged, since a skipped task leaves nothing.

    Those that get data from a changed task run. So do those that hand files to a task that runs. Outputs have defaults
    for a skipped task; these stand in only for a reader without `paths` that had no failure with the same definition.
    """
    tasks = {task.name: task for task in plan.tasks if task.skip_reason is None}
    files = {name: tuple(_files_from(task, tasks, plan.volumes)) for name, task in tasks.items()}
    outputs = {name: tuple(_read_by(task.late) & tasks.keys()) for name, task in tasks.items()}
    with_paths = {one.task for one in plan.fingerprints if one.paths}
    failing = {
        one.task
        for one in plan.fingerprints
        if not one.paths and not ((last := _same(one, results)) and (last.has_passed or last.was_not_needed))
    }
    sources = {name: (*files[name], *outputs[name]) for name in tasks}
    unproven = {*changed, *dependents_of(changed, sources) & with_paths, *failing}
    for name in tasks.keys() - with_paths:
        unproven |= with_paths.intersection(files[name])
    return unproven | all_upstream_of(unproven, sources)


def _files_from(task: Task, tasks: Mapping[str, Task], volumes: Sequence[Volume]) -> Iterator[str]:
    """The tasks whose artifacts it begins with, or whose volumes it goes on with, whenever its run reaches it."""
    names = {one.task for one in task.files}
    for volume in _volumes_of(task) - {one.name for one in volumes if one.is_external}:
        names.update(_last_with(volume, task, tasks))
    asked = _read_by([one for one in task.late if one.kind is LateKind.WHEN and not one.at])  # it asks whether they ran
    yield from () if task.when is When.FAILURE else (names - asked) & tasks.keys()


def _last_with(volume: str, task: Task, tasks: Mapping[str, Task]) -> Iterator[str]:
    """The nearest tasks before this one that mount the volume."""
    seen, waiting = set(task.needs), list(task.needs)
    while waiting:
        before = tasks.get(waiting.pop())
        if before is not None and volume in _volumes_of(before):
            yield before.name
        elif before is not None:
            waiting += (new := set(before.needs) - seen)
            seen |= new


def _volumes_of(task: Task) -> set[str]:
    return {mount.source for context in task.contexts for mount in context.mounts if mount.kind == "volume"}


def _read_by(late: Sequence[LateValue]) -> set[str]:
    return {path[1] for one in late for path in paths_read_by(one.text) if path[0] == NEEDS}
