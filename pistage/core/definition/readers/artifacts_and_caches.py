"""Readers for the keys that transfer files: `artifacts` (including checkpoints), `files`, `reports` and `cache`.

In identifiers, a "late" value is a runtime expression: a template that can be evaluated only during the run. A "group"
is a task, as it is written in the pipeline file.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import (
    boolean_field,
    check_keys,
    choice_field,
    map_field,
    measure_field,
    scalar_field,
    text_field,
    wrong_kind,
)
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.names import normalised_reference, problem_of_name, with_plain_spaces
from pistage.core.definition.templates.rendering import Renderer, SpecialValues
from pistage.core.definition.templates.runtime_expressions import RuntimeString
from pistage.core.definition.templates.scope import Scope
from pistage.core.paths.patterns import PathPatternError, clean_pattern
from pistage.core.plans.artifacts_and_caches import Artifact, Cache, FilesFrom, KeepWhen, ReportPaths
from pistage.core.plans.plan import Step, Workspace
from pistage.core.plans.runtime_expressions import LateKind, LateValue
from pistage.core.values.durations import seconds_of
from pistage.core.values.nodes import (
    NOT_IN_THE_DOCUMENT,
    ListNode,
    MapNode,
    Node,
    ScalarNode,
    SourcePosition,
    is_null,
    shortened,
)
from pistage.core.values.scalars import ScalarKind
from pistage.value import Frozen, replace

FOREVER: Final = "forever"
#: Keys whose values may be runtime expressions. `key` is the key of a `cache`.
_KEYS_WITH_RUNTIME_VALUES: Final = ("paths", "exclude", "files", "key")
_SOURCE_HINT: Final = "write it as TASK.ARTIFACT, for example dist/: build.dist"


class CacheSpan(StrEnum):
    """The values of `cache.save`."""

    STEP = "step"
    TASK = "task"


class MissingFilesPolicy(StrEnum):
    """The policy for an artifact that matches no file: fail the task or ignore it."""

    FAIL = "fail"
    IGNORE = "ignore"


def _paths_schema(one: Schema) -> Schema:
    return schemas.any_of(one, schemas.list_of(one, least=1, most=limits.ARTIFACT_PATTERNS_MAX))


#: Relative paths: the first character is neither `/` nor `!`. After leading whitespace, any text passes.
_PATHS: Final = _paths_schema(schemas.text(r"^[^/!\s]|^\s+\S"))
_PATHS_ANYWHERE: Final = _paths_schema(schemas.text())
ARTIFACT: Final = level_of(
    "an artifact",
    KeySpec(
        "paths", "Paths below /workspace; `*`, `?`, `[ab]` and `**` match names.", _PATHS, example=["logs/**/*.txt"]
    ),
    KeySpec("exclude", "Paths that are left out.", _PATHS, example=["logs/debug/"]),
    KeySpec("when", "When to upload the artifact.", schemas.choice(KeepWhen), default="success", example="always"),
    KeySpec(
        "keep",
        "How long to keep the artifact: a duration, or forever.",
        schemas.lasting(),
        default_text="as long as the run's logs",
        example="30d",
    ),
    KeySpec("every", "The interval between checkpoints while steps run.", schemas.duration(), example="10m"),
    KeySpec(
        "resume",
        "Whether the next attempt starts with the latest checkpoint.",
        schemas.boolean(),
        default=False,
        example=True,
    ),
    KeySpec(
        "missing",
        "Whether no file, or a missing path without a wildcard, fails this task and those that name it in `files`.",
        schemas.choice(MissingFilesPolicy),
        default="fail",
        example="ignore",
    ),
    KeySpec(
        "step",
        "The name of the step at whose end the files are uploaded. `when` then refers to that step's result.",
        schemas.text(),
        default_text="the end of the task",
        example="make",
    ),
    KeySpec(
        "touch",
        "Whether later tasks get the files with the current time. `false` keeps their times, so they can be mounted.",
        schemas.boolean(),
        default=True,
        example=False,
    ),
)
REPORTS: Final = level_of(
    "reports",
    KeySpec("junit", "JUnit XML files.", _PATHS, example="junit.xml"),
    KeySpec(
        "coverage",
        "Cobertura, JaCoCo, Clover or lcov reports, or Go coverage profiles.",
        _PATHS,
        example="coverage.xml",
    ),
    KeySpec(
        "strict",
        "Whether the task fails if its reports contradict its success, or a test report is missing.",
        schemas.boolean(),
        default_text="it fails, unless a step with `may_fail` failed or a skipped step explains the missing report",
        example=True,
    ),
)
CACHE: Final = level_of(
    "a cache",
    KeySpec(
        "paths",
        "Paths to cache: absolute, in the home directory (`~/`), or relative to the working directory.",
        _PATHS_ANYWHERE,
        example=["~/.npm/_cacache"],
    ),
    KeySpec("key", "The name of the cache.", schemas.word(), example="npm"),
    KeySpec("files", "Files whose contents select the cache.", _PATHS_ANYWHERE, example=["package-lock.json"]),
    KeySpec(
        "fallback",
        "Whether to restore the newest cache with the same key if none matches `files`.",
        schemas.boolean(),
        default_text="only a cache that matches is restored",
        example=True,
    ),
    KeySpec(
        "save",
        "When to save the cache: after the step or the task.",
        schemas.choice(CacheSpan),
        default="step",
        example="task",
    ),
    KeySpec(
        "step",
        "The name of a later step in the same container. The cache is saved only when that step has succeeded.",
        schemas.text(),
        default_text="as `save` says",
        example="make",
    ),
)
#: The names that other tools have for `keep`.
_RETENTION_KEYS: Final = frozenset({"retention-days", "expire_in"})
#: If `artifacts` has one of these keys next to `paths`, it is a single unnamed artifact in another tool's syntax, not a
#: mapping of artifact names.
_OPTIONS_OF_ONE_ARTIFACT: Final = (ARTIFACT.keys | {"expire_in", "name", "untracked", "expose_as"}) - {
    "paths",
    "touch",
    "step",
}


def artifact_schema() -> Schema:
    return schemas.any_of(_PATHS, schemas.mapping(ARTIFACT, "paths"))


class TaskFileSettings(Frozen):
    """The parsed `artifacts`, `files` and `reports` keys of a task.

    A file pattern that can be evaluated only during the run is stored as its template text, and is also listed in
    `late`.
    """

    artifacts: tuple[Artifact, ...] = ()
    files: tuple[FilesFrom, ...] = ()
    reports: ReportPaths | None = None
    late: tuple[LateValue, ...] = ()


def names_of_artifacts(node: Node | None) -> frozenset[str]:
    """Return the names that a task declares in `artifacts`."""
    return frozenset(map(with_plain_spaces, node.entries)) if isinstance(node, MapNode) else frozenset()


def workspace_with_files(
    asked: Workspace | None, keys: Mapping[str, Node | None], report: DocumentReport
) -> Workspace | None:
    """Return the task's workspace mode, which is forced to shared if the task transfers files.

    `keys` holds the task's file transfer keys, such as `artifacts`. If any is set, all containers of the task must
    share one workspace, and `workspace: own` is reported as an error. Otherwise the result is `asked`, the mode that
    the file requests.
    """
    present = [key for key, node in keys.items() if node is not None]
    if present and asked is Workspace.OWN:
        node = keys[present[0]]
        assert node is not None, "it is present"
        message = f"'{present[0]}' needs one workspace for all containers of the task, not 'workspace: own'"
        report.error(node, "own-workspace", message, "remove 'workspace: own'")
    return Workspace.SHARED if present else asked


def workspace_in_call(asked: Workspace | None, at: SourcePosition, report: DocumentReport) -> Workspace:
    """Return the workspace mode of a task that receives the `files` of its call."""
    if asked is Workspace.OWN:
        message = "the 'files' of its call need one workspace for all containers of the task, not 'workspace: own'"
        report.error(at, "own-workspace", message, "remove 'workspace: own', or the 'files' of the call")
    return Workspace.SHARED


def retention_field(report: DocumentReport, node: Node | None, label: str) -> float | None:
    """Read a duration with no maximum, or `forever`, and return it in seconds."""

    def parse(text: str) -> float | None:
        seconds = limits.KEEP_FOREVER_S if text == FOREVER else seconds_of(text)
        return min(seconds, limits.KEEP_FOREVER_S) if seconds else None

    return measure_field(report, node, label, parse, expected="a duration or forever", sample="30d")


class FilesReader(Frozen, kw_only=False):
    """Reads the artifact, report and cache keys of a task or step. Their patterns may be runtime expressions.

    If `has_templates` is false, as in pipeline JSON, the caller has already rendered all strings.
    """

    report: DocumentReport
    renderer: Renderer
    scope: Scope
    has_templates: bool = True
    steps: tuple[Step, ...] = ()  # the task's steps; empty in lint if some of them are unknown

    def of_group(
        self,
        artifacts: Node | None,
        files: Node | None,
        reports: Node | None,
        needed: Mapping[str, frozenset[str] | None],
    ) -> TaskFileSettings:
        """Read a task's `artifacts`, `files` and `reports` keys.

        `files` downloads artifacts of other tasks, so it is checked against `needed`, which maps each dependency to the
        names of its artifacts, or to None if they are not known yet.
        """
        self._check_saving_steps()
        task_artifacts = self._artifacts(artifacts)
        report_paths = self._reports(reports)
        return _task_file_settings(task_artifacts, self._files(files, needed), report_paths)

    def of_step(self, node: Node | None) -> Cache | None:
        """Read the `cache` key of a step, or return None if there is no such mapping.

        Templates that can be evaluated only during the run stay unevaluated in the result, as `RuntimeString` values.
        """
        cache = map_field(self.report, node, "cache", "a mapping with 'paths' and 'key'")
        if cache is None:
            return None
        check_keys(self.report, cache, CACHE)
        for needed in ("paths", "key"):
            if cache.get(needed) is None:
                message = f"a cache has no '{needed}'"
                self.report.error(cache, "no-cache", message, "for example, write {paths: [/root/.npm], key: node22}")
        cache = self._rendered(cache)
        key = scalar_field(self.report, cache.get("key"), "cache.key")
        problem = None if key is None or isinstance(key, RuntimeString) else cache_key_problem(key)
        if problem:
            self.report.error(cache.entries["key"], "bad-cache-key", f"cache.key {problem}", "write a short line")
        paths = self._patterns(cache.get("paths"), "cache.paths", may_be_anywhere=True)
        files = self._patterns(cache.get("files"), "cache.files", may_be_anywhere=True)
        span = choice_field(self.report, cache.get("save"), "cache.save", CacheSpan)
        saving_step = text_field(self.report, cache.get("step"), "cache.step") or ""
        return Cache(
            paths=paths,
            key=key or "",
            files=files,
            spans_task=span is CacheSpan.TASK and not saving_step,
            is_exact_only=self._forbids_fallback(cache),
            is_exact_by_default=bool(files) and cache.get("fallback") is None,
            saving_step=saving_step,
        )

    def _check_saving_steps(self) -> None:
        """Report each `cache.step` that names neither the cache's own step nor a later one in the same container."""
        for number, step in enumerate(self.steps):
            if step.cache is None or not step.cache.saving_step:
                continue
            name = step.cache.saving_step
            if not any(one.name == name and one.context == step.context for one in self.steps[number:]):
                message = (
                    f"cache.step of '{shortened(step.name)}': no later step in its container is '{shortened(name)}'"
                )
                self.report.error(NOT_IN_THE_DOCUMENT, "unknown-step", message, "give such a step that 'name'")

    def _forbids_fallback(self, cache: MapNode) -> bool:
        """Return whether a cache has `fallback: false`."""
        node = cache.get("fallback")
        if node is None or boolean_field(self.report, node, "cache.fallback"):
            return False
        if cache.get("files") is None:
            self.report.warn(node, "no-effect", "without 'files', every hit is exact", "name the lock file in 'files'")
        return True

    # --- task keys ---

    def _artifacts(self, node: Node | None) -> tuple[Artifact, ...]:
        mapping = map_field(self.report, node, "artifacts", "a mapping of names to paths")
        found: dict[str, Artifact] = {}  # keyed by `_as_file_name`
        if mapping is None or not self._check_foreign_syntax(mapping):
            return ()
        for name, at, item in _entries_of(mapping):
            file_name = _as_file_name(name)
            if file_name in found:
                message = (
                    f"the artifacts '{found[file_name].name}' and '{shortened(name)}' collide on some file systems"
                )
                self.report.error(at, "repeated-name", message, "rename one of them")
            elif self._check_not_misplaced(name, at, item) and _is_artifact_name(self.report, at, name):
                found[file_name] = self._artifact(with_plain_spaces(name), at, item)
        if len(found) > limits.ARTIFACTS_MAX:
            message = f"a task has at most {limits.ARTIFACTS_MAX} artifacts"
            self.report.error(mapping, "too-many-files", message, "combine files into fewer artifacts")
        return tuple(found.values())

    def _check_foreign_syntax(self, mapping: MapNode) -> bool:
        """Report `artifacts` in another tool's syntax. Return whether its entries can still be read as artifacts."""
        if "paths" in mapping.entries and mapping.entries.keys() & _OPTIONS_OF_ONE_ARTIFACT:  # GitLab's syntax
            message = "each artifact needs a name, but these are an artifact's options"
            hint = "write artifacts: {site: {paths: public/, keep: 7d}}"
            # A "slip" is an error in a new file, but only a warning in a file that is already stored.
            self.report.slip(mapping, "unnamed-artifact", message, hint, effect="; each is treated as an artifact")
            return self.report.forgives_slips
        if {"name", "path"} <= mapping.entries.keys():  # GitHub's syntax
            message = "this declares artifacts that are called 'name' and 'path'"
            hint = "write artifacts: {NAME: PATH}, as in {dist: dist/}"
            self.report.slip(mapping, "unnamed-artifact", message, hint, effect="")
        return True

    def _check_not_misplaced(self, name: str, at: SourcePosition, item: Node) -> bool:
        """Report an entry of `artifacts` that is really a key of another level, and return False for it."""
        if name == "touch" and isinstance(item, ScalarNode) and item.kind is ScalarKind.BOOLEAN:
            hint = "write artifacts: {modules: {paths: node_modules, touch: false}}"
            self.report.error(at, "unnamed-artifact", "'touch' is an option of one artifact", hint)
            return False
        if name == "reports" and isinstance(item, MapNode) and item.get("paths") is None:
            hint = "move it out of 'artifacts': reports: {junit: junit.xml}"
            self.report.error(at, "misplaced-key", "'reports' is a key of the task", hint)
            return False
        if name in _RETENTION_KEYS and isinstance(item, ScalarNode) and item.kind is not ScalarKind.TEXT:
            hint = "write artifacts: {dist: {paths: dist/, keep: 7d}}"
            self.report.error(at, "unnamed-artifact", f"'{name}' is called 'keep', an option of one artifact", hint)
            return False
        return True

    def _artifact(self, name: str, at: SourcePosition, item: Node) -> Artifact:
        label = f"artifacts.{shortened(name, 40)}"
        if isinstance(item, MapNode):
            check_keys(self.report, item, ARTIFACT)
            node = item
        else:  # the short form, such as `dist: dist/`, has only the paths
            node = MapNode(entries={"paths": item}, keys={})
        if node.get("paths") is None:
            self.report.error(at, "empty", f"the artifact '{shortened(name)}' has no paths", f"write {name}: dist/")
        node = self._rendered(node)
        missing = choice_field(self.report, node.get("missing"), f"{label}.missing", MissingFilesPolicy)
        artifact = Artifact(
            name=name,
            paths=self._patterns(node.get("paths"), label),
            exclude=self._patterns(node.get("exclude"), f"{label}.exclude"),
            when=choice_field(self.report, node.get("when"), f"{label}.when", KeepWhen) or KeepWhen.SUCCESS,
            keep_s=retention_field(self.report, node.get("keep"), f"{label}.keep"),
            every_s=self._checkpoint_interval_s(node.get("every"), f"{label}.every"),
            is_resumed=boolean_field(self.report, node.get("resume"), f"{label}.resume"),
            may_be_missing=missing is MissingFilesPolicy.IGNORE,
            keeps_times=not boolean_field(self.report, node.get("touch"), f"{label}.touch", default=True),
            steps=self._steps_named(node, f"{label}.step"),
        )
        if artifact.is_resumed and artifact.every_s is None and artifact.when is KeepWhen.SUCCESS:
            message = f"{label} is stored only after a success, so an attempt that fails leaves nothing to resume"
            self.report.warn(node.keys["resume"], "no-effect", message, "add 'every: 10m' or 'when: always'")
        return artifact

    def _steps_named(self, artifact: MapNode, label: str) -> tuple[str, ...]:
        """Read an artifact's `step`, and return the ids of the steps with that name.

        Several steps may have the name, but only if all come from the same action, or all from none. No step is
        reported as missing if the name `is_unknown`, which means that its template lacks a parameter.
        """
        node = artifact.get("step")
        name = text_field(self.report, node, label)
        if name is None or not isinstance(node, ScalarNode):
            return ()
        if artifact.get("every") is not None:
            self.report.error(node, "no-effect", f"{label} cannot be combined with 'every'", "remove one of them")
        named = [step for step in self.steps if step.name == name]
        if self.steps and not named and not node.is_unknown:
            names = ", ".join(f"'{shortened(step.name, 40)}'" for step in self.steps[:20])
            self.report.error(node, "unknown-step", f"there is no step '{shortened(name)}'", f"the steps are {names}")
        if len({step.action for step in named}) > 1:
            self.report.error(
                node, "repeated-name", f"an action also has a step '{shortened(name)}'", "rename the step"
            )
        return tuple(step.id for step in named)

    def _checkpoint_interval_s(self, node: Node | None, label: str) -> float | None:
        least = limits.CHECKPOINT_S_MIN

        def parse(text: str) -> float | None:
            seconds = seconds_of(text)
            return seconds if seconds is not None and least <= seconds <= limits.TASK_TIMEOUT_MAX_S else None

        expected = f"a duration from {least:g}s to 7d"
        return measure_field(self.report, node, label, parse, expected=expected, sample="10m")

    def _reports(self, node: Node | None) -> ReportPaths | None:
        mapping = map_field(self.report, node, "reports", "a mapping with 'junit' or 'coverage'")
        if mapping is None:
            return None
        check_keys(self.report, mapping, REPORTS)
        mapping = self._rendered(mapping, ("junit", "coverage"))
        junit = self._patterns(mapping.get("junit"), "reports.junit")
        coverage = self._patterns(mapping.get("coverage"), "reports.coverage")
        is_strict = boolean_field(self.report, mapping.get("strict"), "reports.strict")
        if is_strict and mapping.get("junit") is None and mapping.get("coverage") is None:
            self.report.error(mapping, "empty", "reports.strict has no report to check", "add junit: junit.xml")
        if not (junit or coverage):
            return None
        decides = bool(junit) and mapping.get("strict") is None
        return ReportPaths(junit=junit, coverage=coverage, is_strict=is_strict, decides=decides)

    def _files(self, node: Node | None, needed: Mapping[str, frozenset[str] | None]) -> tuple[FilesFrom, ...]:
        """Read `files`: a list of artifacts that keep their paths, or a mapping of directories to artifacts."""
        if isinstance(node, ListNode):
            parsed = (self._artifact_reference(item, needed) for item in node.items)
            sources = dict.fromkeys(source for source in parsed if source is not None)  # drops duplicates
            return tuple(FilesFrom(directory="", task=task, artifact=name, keeps_paths=True) for task, name in sources)
        mapping = map_field(self.report, node, "files", "a mapping of directories to artifacts")
        found: dict[str, FilesFrom] = {}
        for name, at, item in _entries_of(mapping):
            directory = self._target_directory(at, name)
            if directory is not None and directory in found:
                message = f"two artifacts go to the directory '{shortened(name)}'"
                self.report.error(at, "repeated-target", message, "give each a directory of its own")
            source = self._artifact_reference(item, needed)
            if directory is not None and source is not None:
                task, artifact = source
                found[directory] = FilesFrom(directory=directory, task=task, artifact=artifact)
        return tuple(found.values())

    def _target_directory(self, at: SourcePosition, name: str) -> str | None:
        """Normalize a target directory of `files`. Return "" for the workspace itself, and None after an error."""
        try:
            directory = clean_pattern(name)
            if re.search(r"[*?\[]", directory):
                raise PathPatternError("is a pattern", "write the name of one directory")
        except PathPatternError as error:
            self.report.error(at, "bad-path", f"the directory '{shortened(name)}' in files {error}", error.hint)
            return None
        return "" if directory == "." else directory

    def _artifact_reference(self, node: Node, needed: Mapping[str, frozenset[str] | None]) -> tuple[str, str] | None:
        """Parse a reference such as `build.dist` into a task name and an artifact name."""
        node = self.renderer.node(node, self.scope, self.report) if self.has_templates else node
        text = text_field(self.report, node, "an artifact in files")
        if text is None or not isinstance(node, ScalarNode):
            return None
        task, dot, artifact = normalised_reference(node).text.rpartition(".")
        if not dot or not task or not artifact:
            self.report.error(
                node, "bad-artifact", f"'{shortened(text)}' does not name a task's artifact", _SOURCE_HINT
            )
        elif task not in needed:
            known = ", ".join(shortened(name, 40) for name in list(needed)[:20]) or "nothing"
            hint = f"it needs {known}: add the task to 'needs'"
            self.report.error(node, "bad-artifact", f"this task's 'needs' does not list '{shortened(task, 40)}'", hint)
        elif (names := needed[task]) is not None and artifact not in names:
            known = ", ".join(shortened(name, 40) for name in sorted(names)[:20]) or "none"
            message = f"the task '{shortened(task, 40)}' declares no artifact '{shortened(artifact, 40)}'"
            self.report.error(node, "bad-artifact", message, f"its artifacts are {known}: add it to 'artifacts' there")
        else:
            return task, artifact
        return None

    # --- strings ---

    def _rendered(self, node: MapNode, late_keys: tuple[str, ...] = _KEYS_WITH_RUNTIME_VALUES) -> MapNode:
        if not self.has_templates:
            return node
        return self.renderer.map(node, self.scope, self.report, dict.fromkeys(late_keys, SpecialValues.LATE))

    def _patterns(self, node: Node | None, label: str, *, may_be_anywhere: bool = False) -> tuple[str, ...]:
        """Read a path pattern or a list of patterns. A runtime expression is returned as a `RuntimeString`."""
        if isinstance(node, MapNode):
            wrong_kind(self.report, node, label, "a path or a list of paths", "for example, write [dist/]")
            return ()
        if node is None or is_null(node):
            return ()
        items = node.items if isinstance(node, ListNode) else (node,)
        if not items or len(items) > limits.ARTIFACT_PATTERNS_MAX:
            message = f"{label} has {len(items) or 'no'} paths"
            self.report.error(node, "empty", message, f"write one to {limits.ARTIFACT_PATTERNS_MAX}")
        found: dict[str, None] = {}  # an ordered set
        for item in items[: limits.ARTIFACT_PATTERNS_MAX]:
            text = text_field(self.report, item, f"a path of {label}")
            if text is None:
                continue
            if isinstance(text, RuntimeString):  # its value is not known yet, so it cannot be checked
                found[text] = None
                continue
            try:
                found[clean_pattern(text, may_be_anywhere=may_be_anywhere)] = None
            except PathPatternError as error:
                message = f"the path '{shortened(text)}' of {label} {error}"
                self.report.error(item, "bad-path", message, error.hint)
        return tuple(found)


def cache_key_problem(text: str) -> str | None:
    """Return the reason why `text` is not a valid cache key, or None if it is valid."""
    if not text.strip():
        return "is empty"
    if len(text) > limits.CACHE_KEY_CHARS_MAX:
        return f"has {len(text)} characters; at most {limits.CACHE_KEY_CHARS_MAX} are allowed"
    if any(char < " " or char == "\x7f" for char in text):
        return "contains a control character"
    return None


def runtime_patterns(patterns: tuple[str, ...], at: str = "") -> dict[str, LateValue]:
    """Return the file patterns whose templates must be evaluated during the run, keyed by template text.

    `at` is the id of the step that has the patterns, or "" if they belong to the task.
    """
    return {
        str(one): LateValue(kind=LateKind.PATTERN, at=at, name=str(one), text=one.late)
        for one in patterns
        if isinstance(one, RuntimeString)
    }


def _entries_of(mapping: MapNode | None) -> Iterator[tuple[str, SourcePosition, Node]]:
    """Yield the name, key position and value of each entry of a mapping."""
    if mapping is not None:
        yield from ((name, mapping.keys[name], item) for name, item in mapping.entries.items())


def _task_file_settings(
    artifacts: tuple[Artifact, ...], files: tuple[FilesFrom, ...], reports: ReportPaths | None
) -> TaskFileSettings:
    """List the patterns that are runtime expressions in `late`, and make all patterns plain strings for the plan."""
    patterns = [pattern for artifact in artifacts for pattern in (*artifact.paths, *artifact.exclude)]
    plain_artifacts = tuple(
        replace(artifact, paths=_plain(artifact.paths), exclude=_plain(artifact.exclude)) for artifact in artifacts
    )
    if reports is not None:
        patterns += (*reports.junit, *reports.coverage)
        reports = replace(reports, junit=_plain(reports.junit), coverage=_plain(reports.coverage))
    late = runtime_patterns(tuple(patterns))
    return TaskFileSettings(artifacts=plain_artifacts, files=files, reports=reports, late=tuple(late.values()))


def _plain(patterns: tuple[str, ...]) -> tuple[str, ...]:
    """Replace each `RuntimeString` with the text of its template."""
    return tuple(map(str, patterns))


def _as_file_name(name: str) -> str:
    """Normalize a name so that names that collide on a case-insensitive file system are equal."""
    return unicodedata.normalize("NFC", with_plain_spaces(name)).casefold()


def _is_artifact_name(report: DocumentReport, at: SourcePosition, name: str) -> bool:
    problem = problem_of_name(name)
    if problem is None and not re.search(r"[./\\]", name):
        return True
    message = f"'{shortened(name)}' is not a valid artifact name"
    report.error(at, "bad-name", f"{message}: it {problem}" if problem else message, "use a name without '.' or '/'")
    return False
