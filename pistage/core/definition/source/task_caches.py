"""A task's `cache`, which is short for the same cache with `save: task` in its first step."""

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
    has_other_work = any(step.get(key) is not None for step in steps for key in ("dep", "build", "publish"))
    if has_other_work or any(step.get("image") is not None for step in steps[1:]):
        problem = "needs all its steps in one container"
    elif any(first.get(key) is not None for key in ("cache", "when", "async")):
        problem = "needs a first step without 'cache', 'when' and 'async'"
    elif not isinstance(cache, MapNode) or "save" in cache.entries or (report.forgives_slips and _is_invalid(cache)):
        problem = "must be a valid mapping with 'paths' and 'key', without 'save'"
    else:
        save = replace(at, text=CacheSpan.TASK)
        cache = replace(cache, entries={**cache.entries, "save": save}, keys={**cache.keys, "save": at})
        return replace(first, entries={**first.entries, "cache": cache}, keys={**first.keys, "cache": at})
    hint = "in a step that uses the files, write cache: {paths: [~/.npm], key: node22}"
    report.slip(at, "misplaced-key", f"the 'cache' of a task {problem}", hint)
    return first


def _is_invalid(cache: Node) -> bool:
    """Return whether a cache has errors. Earlier releases ignored it, so they must not break a stored file."""
    trial = LintReport(is_stored=True)
    FilesReader(trial.for_document(), Renderer(is_strict=False), Scope()).of_step(cache)
    return bool(trial.errors)
