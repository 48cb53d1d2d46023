"""Collects the annotations that steps print, and finds the files of annotations and failed tests in the workspace."""

from __future__ import annotations

import asyncio
import glob
import json
import posixpath
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.logs.workflow_commands import SEVERITIES, CommandLine, parse_command
from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.core import limits
from pistage.core.paths.selection import Selection, leaves
from pistage.core.plans.plan import Step, Task
from pistage.core.reports.failure_places import PATH_CHARS_MAX, FailurePlace
from pistage.core.reports.junit import FailedTest
from pistage.core.values.plaintext import to_plain_text
from pistage.core.values.text import truncate_end
from pistage.value import replace
from pistage.wire.bundles import FileKind

_NOTE: Final = "annotations:"  # journal key prefix, plus a step id
_MESSAGE_CHARS_MAX: Final = 2_000
_TITLE_CHARS_MAX: Final = 200
_LINE_NUMBER: Final = re.compile(r"[1-9][0-9]{0,8}")
_WITHIN_S: Final = 10.0  # time limit for a search of the workspace, which delays the attempt's result
_NOT_SOURCES: Final = ("**/.git", "**/node_modules", "**/site-packages")

_Annotation = dict[str, Any]


class StepAnnotations:
    """The annotations of a step's latest try. Identical lines count once."""

    def __init__(self, entry: JournalEntry, step: Step) -> None:
        self._entry, self._step = entry, step
        self._items: list[_Annotation] = []
        self._counts: Counter[str] = Counter()
        self._seen: set[str] = set()
        # A restarted agent reads the output of all tries again, unless the step was paused for debugging.
        if note := entry.read(_NOTE + step.id):
            self._items, self._counts = list(note["items"]), Counter(note["counts"])

    def clear(self) -> None:
        self._items, self._counts, self._seen = [], Counter(), set()

    def add(self, line: CommandLine, masks: Masks) -> None:
        if line.text in self._seen:
            return
        self._counts[line.name] += 1
        if self._counts[line.name] > limits.ANNOTATIONS_MAX:
            return
        self._seen.add(line.text)
        # Masked before parsing too, because a secret may contain a separator or an escape.
        text = masks.in_text(line.text.encode(errors="surrogateescape").decode(errors="replace"), is_cut=line.is_cut)
        if (command := parse_command(text)) is None:
            return

        def shown(value: str, chars_max: int) -> str:
            return truncate_end(to_plain_text(masks.in_text(value)).strip(), chars_max)

        number = command.properties.get("line", "").strip()
        self._items.append(
            {
                "step": self._step.id,
                "severity": line.name,
                "message": shown(command.message, _MESSAGE_CHARS_MAX),
                "title": shown(command.properties.get("title", ""), _TITLE_CHARS_MAX),
                "file": shown(command.properties.get("file", ""), PATH_CHARS_MAX),
                "line": int(number) if _LINE_NUMBER.fullmatch(number) else None,
            }
        )

    def save(self) -> None:
        """Write the annotations to the journal. Call this after each command."""
        if self._counts or self._entry.read(_NOTE + self._step.id):
            self._entry.write(_NOTE + self._step.id, {"items": _fitted(self._items), "counts": dict(self._counts)})


async def with_annotations(report: str, entry: JournalEntry, executor: Executor) -> str:
    """Add the annotations of all steps to the attempt's `report`, which is a JSON object or ""."""
    notes = [note for _, note in entry.notes(_NOTE)]
    if not (count := sum(sum(note["counts"].values()) for note in notes)):
        return report
    items = _fitted(item for note in notes for item in note["items"])
    workdirs = {step.id: step.workdir for step in entry.assign.task.steps()}
    # A relative path may start at the step's working directory or, as on GitHub, at the root of the repository.
    has_files = entry.assign.task.shares_workspace and any(item["file"] for item in items)
    roots = await _workspace_paths(executor) if has_files else (WORKSPACE,)
    paths = [
        (_relative(one["file"], roots), _relative(posixpath.join(workdirs[one["step"]], one["file"]), roots))
        for one in items
    ]
    doubtful = {near for one, (plain, near) in zip(items, paths, strict=True) if one["file"] and near != plain}
    found = await _files(executor, [glob.escape(path) for path in doubtful if has_files and not leaves(path)]) or ()
    items = [
        one | {"file": one["file"] and (near if near in found else plain)}
        for one, (plain, near) in zip(items, paths, strict=True)
    ]
    annotations = {"annotations": {"items": items, "count": count}}
    return json.dumps(json.loads(report or "{}") | annotations, ensure_ascii=False)


async def locate_failures(
    failures: Sequence[FailedTest], task: Task, executor: Executor, warn: Callable[[str], None]
) -> list[FailedTest]:
    """Make the places of failed tests relative to the workspace, and remove those that are ambiguous."""
    places = {one.place for one in failures if one.place is not None}
    roots = await _workspace_paths(executor) if places else ()
    relative = {_relative(place.file, ()) for place in places}
    found = await _files(executor, [f"**/{glob.escape(path)}" for path in relative if not leaves(path)])
    if found is None:
        warn(f"failed tests may lack their file: searching the workspace failed or took over {_WITHIN_S:g} s")
    workdirs = {_relative(step.workdir, roots) for step in task.steps()} - {"."}

    def located(place: FailurePlace) -> FailurePlace | None:
        if leaves(place.file):
            return replace(place, file=_relative(place.file, roots))
        file = None if found is None else _file_of(place, found, workdirs)
        return None if file is None else replace(place, file=file)

    return [replace(one, place=one.place and located(one.place)) for one in failures]


def _file_of(place: FailurePlace, files: Iterable[str], workdirs: set[str]) -> str | None:
    """Choose the file that a relative path means. The step may have run its tests in any directory."""
    path = posixpath.normpath(place.file)
    matches = [file for file in files if f"/{file}".endswith(f"/{path}")]
    if not matches:
        return path if place.package is None else None
    if len(matches) > 1 and place.package is not None:
        matches = [file for file in matches if f"/{place.package}".endswith(f"/{posixpath.dirname(file)}")]
    elif len(matches) > 1:
        matches = [file for file in matches if file.removesuffix(f"/{path}") in workdirs]
    return matches[0] if len(matches) == 1 else None


def _fitted(items: Iterable[_Annotation]) -> list[_Annotation]:
    """Return the annotations that fit the limits, the most severe first."""
    kept, size = [], 0
    for item in sorted(items, key=lambda one: SEVERITIES.index(one["severity"]))[: limits.ANNOTATIONS_MAX]:
        if (size := size + len(json.dumps(item, ensure_ascii=False).encode())) <= limits.ANNOTATIONS_BYTES_MAX:
            kept.append(item)
    return kept


def _relative(path: str, roots: Sequence[str]) -> str:
    """Normalize `path`, and make it relative if it is inside one of `roots`."""
    path = posixpath.normpath(path)
    return next((posixpath.relpath(path, root) for root in roots if f"{path}/".startswith(f"{root}/")), path)


async def _workspace_paths(executor: Executor) -> Sequence[str]:
    """Return the absolute paths under which steps see the workspace, longest first."""
    with suppress(ExecutionError, TimeoutError):
        async with asyncio.timeout(_WITHIN_S):
            return sorted((await executor.workspace()).names, key=len, reverse=True)
    return (WORKSPACE,)


async def _files(executor: Executor, patterns: Sequence[str]) -> set[str] | None:
    """Return the workspace's files that match `patterns`, or None if the search fails."""
    if not patterns:
        return set()
    with suppress(ExecutionError, TimeoutError):
        async with asyncio.timeout(_WITHIN_S):
            found = await (await executor.workspace()).find(Selection(patterns, _NOT_SOURCES))
            return {entry.path for entry in found.entries if entry.kind is FileKind.FILE}
    return None
