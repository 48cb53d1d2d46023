"""Warns about caches that no run would store, because only manual runs use them."""

from __future__ import annotations

from collections.abc import Sequence

from pistage.core.definition.source.parsing import Definition
from pistage.core.plans.git import GitEvent
from pistage.core.plans.plan import Task
from pistage.core.repositories.commits import Commit
from pistage.core.values.nodes import shortened


def check_caches_are_stored(definition: Definition, tasks: Sequence[Task], commit: Commit | None) -> None:
    """Warn if a pipeline that is only started manually has a cache. A manual run restores caches, but stores none.

    There is no warning for a cache that another file of the commit appears to store.
    """
    root = definition.node
    if definition.events is None or set(definition.events.filters) != {GitEvent.MANUAL} or root.get("schedule"):
        return
    others = []
    if commit is not None:
        others = [text for path, text in commit.files.items() if path != commit.git.file]
    steps = (step for task in tasks for step in task.steps())
    for cache in dict.fromkeys(step.cache for step in steps if step.cache is not None):
        # The other files are not parsed. One appears to store the cache if its text has all of these words.
        literal_key_prefix, _, _ = cache.key.partition("{{")
        words = [word.encode() for word in ("cache", literal_key_prefix, *cache.paths)]
        is_stored_elsewhere = any(all(word in text for word in words) for text in others)
        if not is_stored_elsewhere:
            paths = shortened(", ".join(cache.paths))
            message = f"this pipeline never stores its cache of '{paths}': a manual run only restores caches"
            hint = "use the same cache in a pipeline that a push or a schedule starts, or remove 'cache'"
            definition.report.warn(root.keys["on"], "cache-not-stored", message, hint)
