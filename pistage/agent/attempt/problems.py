"""Collects the annotations that steps print, and finds the files of annotations and failed tests in the workspace.

An annotation is a line of output such as `::error file=a.py,line=3::message`. The journal is the agent's record of an
attempt on disk. It has one "note" for each step with annotations: `{"items": [...], "counts": {"error": 2}}`.
"""

from __future__ import annotations

import glob
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from pistage.agent.attempt.source_paths import SEARCH_S, patterns_for, search_sources
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.logs.workflow_commands import SEVERITIES, CommandLine, parse_command
from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import Executor
from pistage.core import limits
from pistage.core.paths.selection import leaves
from pistage.core.plans.plan import Step, Task
from pistage.core.reports.failure_places import PATH_CHARS_MAX
from pistage.core.reports.junit import FailedTest
from pistage.core.reports.source_paths import SourcePaths, ToolPath
from pistage.core.values.plaintext import to_plain_text
from pistage.core.values.text import truncate_end
from pistage.value import replace

_JOURNAL_PREFIX: Final = "annotations:"  # journal key prefix, plus a step id
_MESSAGE_CHARS_MAX: Final = 2_000
_TITLE_CHARS_MAX: Final = 200
_LINE_NUMBER: Final = re.compile(r"[1-9][0-9]{0,8}")

_Annotation = dict[str, Any]


class StepAnnotations:
    """The annotations of a step's latest try. Identical lines count once."""

    def __init__(self, entry: JournalEntry, step: Step) -> None:
        self._entry = entry
        self._step = step
        self._items: list[_Annotation] = []
        self._counts: Counter[str] = Counter()
        self._seen: set[str] = set()
        # A restarted agent normally reads the output of all tries again. It does not if the step was paused for
        # debugging, so start with the annotations in the journal.
        if note := entry.read(_JOURNAL_PREFIX + step.id):
            self._items = list(note["items"])
            self._counts = Counter(note["counts"])

    def clear(self) -> None:
        self._items = []
        self._counts = Counter()
        self._seen = set()

    def add(self, line: CommandLine, masks: Masks) -> None:
        """Record a line such as `::error file=a.py::message`. Lines over their severity's limit are only counted."""
        if line.text in self._seen:
            return
        self._counts[line.name] += 1
        if self._counts[line.name] > limits.ANNOTATIONS_MAX:
            return
        self._seen.add(line.text)
        # Mask secrets both before and after parsing. Parsing would split or change a secret that contains a separator
        # such as "," or an escape such as "%0A", and the secret would then no longer be recognized.
        valid_utf8 = line.text.encode(errors="surrogateescape").decode(errors="replace")
        text = masks.in_text(valid_utf8, is_cut=line.is_cut)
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
        if self._counts or self._entry.read(_JOURNAL_PREFIX + self._step.id):
            self._entry.write(
                _JOURNAL_PREFIX + self._step.id, {"items": _within_limits(self._items), "counts": dict(self._counts)}
            )


async def with_annotations(report: str, entry: JournalEntry, executor: Executor) -> str:
    """Add the annotations of all steps to the attempt's `report`, which is a JSON object or ""."""
    notes = [note for _, note in entry.notes(_JOURNAL_PREFIX)]
    count = sum(sum(note["counts"].values()) for note in notes)
    if not count:
        return report
    items = _within_limits(item for note in notes for item in note["items"])
    workdirs = {step.id: step.workdir for step in entry.assign.task.steps()}
    sources = await _search_workdirs(items, workdirs, entry.assign.task, executor)
    resolved = []
    for item in items:
        file = item["file"]
        if file:
            file = sources.in_directory(workdirs[item["step"]], file)
        resolved.append(item | {"file": file})
    annotations = {"annotations": {"items": resolved, "count": count}}
    return json.dumps(json.loads(report or "{}") | annotations, ensure_ascii=False)


async def locate_failures(
    failures: Sequence[FailedTest], task: Task, executor: Executor, warn: Callable[[str], None]
) -> list[FailedTest]:
    """Return `failures` with the file in each test's `place` (its source location) made relative to the workspace.

    If it is unclear which file of the workspace is meant, the test is kept but loses its `place`.
    """
    paths = [ToolPath(one.place.file, one.report, package=one.place.package) if one.place else None for one in failures]
    if not any(paths):
        return list(failures)
    sources = await search_sources(executor, patterns_for(filter(None, paths)), [one.workdir for one in task.steps()])
    if sources is None:
        warn(f"failed tests may lack their file: searching the workspace failed or took over {SEARCH_S:g} s")
    located = []
    for failure, path in zip(failures, paths, strict=True):
        file = sources.resolve(path) if sources and path else None
        place = replace(failure.place, file=file) if failure.place and file else None
        located.append(replace(failure, place=place))
    return located


async def _search_workdirs(
    items: Sequence[_Annotation], workdirs: Mapping[str, str], task: Task, executor: Executor
) -> SourcePaths:
    """Return a path resolver that knows which annotated files exist below their steps' working directories.

    A relative path may start at the step's working directory or, as on GitHub, at the root of the repository. If a step
    in `web` names `a.js`, the resolver returns `web/a.js` if that file exists, and otherwise `a.js`.
    """
    without_files = SourcePaths([WORKSPACE])  # resolves every path from the root
    with_file = [item for item in items if item["file"]]
    if not task.shares_workspace or not with_file:
        return without_files
    in_other_workdir = (item for item in with_file if workdirs[item["step"]] != WORKSPACE)
    candidates = {without_files.relative(workdirs[item["step"]], item["file"]) for item in in_other_workdir}
    patterns = [glob.escape(path) for path in candidates if not leaves(path)]  # only paths inside the workspace
    return await search_sources(executor, patterns) or without_files


def _within_limits(items: Iterable[_Annotation]) -> list[_Annotation]:
    """Return the annotations that fit the limits, the most severe first."""
    kept = []
    size = 0
    by_severity = sorted(items, key=lambda one: SEVERITIES.index(one["severity"]))
    for item in by_severity[: limits.ANNOTATIONS_MAX]:
        size += len(json.dumps(item, ensure_ascii=False).encode())
        if size <= limits.ANNOTATIONS_BYTES_MAX:
            kept.append(item)
    return kept
