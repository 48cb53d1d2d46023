"""Expands the key `cache` of a task, which is a shorthand for a `cache` on the task's first step.

For example, `cache: {paths: [~/.npm], key: node22}` on a task becomes `cache: {paths: [~/.npm], key: node22, save:
task}` on its first step.
"""

from __future__ import annotations

from collections.abc import Sequence

from pistage.core.definition.document.findings import DocumentReport, LintReport
from pistage.core.definition.readers.artifacts_and_caches import CacheSpan, FilesReader
from pistage.core.definition.templates.rendering import Renderer
from pistage.core.definition.templates.scope import Scope
from pistage.core.values.nodes import MapNode, Node
from pistage.value import replace


def with_cache_of_task(task: MapNode, steps: Sequence[MapNode], report: DocumentReport) -> MapNode:
    """Return the first of a task's `steps` with the task's cache, or report why that step cannot take it."""
    first = steps[0]
    cache = task.entries["cache"]
    at = task.keys["cache"]
    if _uses_several_containers(steps):
        problem = "needs all its steps in one container"
    elif any(first.get(key) is not None for key in ("cache", "when", "async")):
        problem = "needs a first step without 'cache', 'when' and 'async'"
    elif not isinstance(cache, MapNode) or "save" in cache.entries or _must_be_ignored(cache, report):
        problem = "must be a valid mapping with 'paths' and 'key', without 'save'"
    else:
        save = replace(at, text=CacheSpan.TASK)  # the value `task`, with the source position of the key `cache`
        cache = replace(cache, entries={**cache.entries, "save": save}, keys={**cache.keys, "save": at})
        return replace(first, entries={**first.entries, "cache": cache}, keys={**first.keys, "cache": at})
    hint = "in a step that uses the files, write cache: {paths: [~/.npm], key: node22}"
    report.slip(at, "misplaced-key", f"the 'cache' of a task {problem}", hint)
    return first


def _uses_several_containers(steps: Sequence[MapNode]) -> bool:
    """Return whether a step calls an action, builds or publishes an image, or switches to another image."""
    has_other_work = any(step.get(key) is not None for step in steps for key in ("dep", "build", "publish"))
    return has_other_work or any(step.get("image") is not None for step in steps[1:])


def _must_be_ignored(cache: Node, report: DocumentReport) -> bool:
    """Return whether a cache has errors, and is in a file that has to keep working, such as a stored file.

    Earlier releases ignored a task's `cache`, so they accepted such files. In a new file, the errors are reported when
    the step is read.
    """
    if not report.forgives_slips:
        return False
    trial = LintReport(is_stored=True)
    FilesReader(trial.for_document(), Renderer(is_strict=False), Scope()).of_step(cache)
    return bool(trial.errors)
