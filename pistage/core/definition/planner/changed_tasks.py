"""Applies the key `changed`, which skips a task unless the push or pull request changes one of the named files.

For example, a task with `changed: [web/**]` is skipped in the run of a push that edits only `README.md`. The similar
key `paths` compares the files with the last run that passed instead; see `path_filters`.
"""

from __future__ import annotations

from collections.abc import Sequence

from pistage.core.definition.planner.call_sites import CallSite
from pistage.core.definition.planner.expansion import Expander
from pistage.core.definition.planner.single_task import (
    plan_task,
    site_of_task,
)
from pistage.core.definition.readers.conditions import evaluate_when
from pistage.core.definition.repository.changes import UNKNOWN_CHANGES, PushMatcher
from pistage.core.definition.repository.filters import NameFilter
from pistage.core.definition.source.library import Library
from pistage.core.definition.source.parsing import TaskSource
from pistage.core.definition.templates.rendering import Renderer
from pistage.core.plans.plan import Task
from pistage.value import replace


def matcher_of(site: CallSite, library: Library) -> PushMatcher | None:
    """Return the matcher for the run's `changed` filters, or None in lint and in a run without a commit.

    Report an error if the root file has a `changed` filter in `on`, and it is unknown whether that filter matches.
    """
    if library.commit is None or not library.is_strict:
        return None
    matcher = PushMatcher(library.commit)
    is_root_file = not site.chain
    events = site.definition.events if is_root_file else None
    if events and matcher.matches(events.changed.get(library.commit.git.event)) is None:
        site.definition.report.error(site.definition.node.keys["on"], "unknown-changes", UNKNOWN_CHANGES)
    return matcher


def plan_task_if_changed(
    expander: Expander, site: CallSite, source: TaskSource, needed: Sequence[TaskSource], matcher: PushMatcher | None
) -> Task:
    """Plan a task like `plan_task`, and apply its `changed` unless the task is skipped anyway."""
    files = _changed_filter(source, site, expander.renderer)
    if files is None or matcher is None:
        return plan_task(expander, site, source, needed)
    is_changed = matcher.matches(files)
    if is_changed:
        return plan_task(expander, site, source, needed)
    if is_changed is None:  # the changed files are unknown, so the task can be neither run nor skipped
        task = plan_task(expander, site, source, needed)
        return task if task.skip_reason or task.refusal else replace(task, refusal=UNKNOWN_CHANGES)

    # No changed file matches, so the task is skipped.
    scope = site_of_task(site, source, needed).scope
    verdict = evaluate_when(source.when, scope, expander.renderer, site.definition.report)
    other_reason = site.skip_reason or verdict.skip_reason
    if other_reason:
        return plan_task(expander, site.skipped(other_reason), source, needed)
    expander.renderer.skips_unchanged = True  # the planner reports this as `has_unchanged_tasks`
    task = plan_task(expander, site.skipped(matcher.reason_to_skip(files), is_filtered=True), source, needed)
    # The guard keeps the skip from hiding a failure of the same task in an earlier run.
    return task if task.refusal else matcher.guarded(task, files)


def _changed_filter(source: TaskSource, site: CallSite, renderer: Renderer) -> NameFilter | None:
    """Return the patterns of a task's `changed`, or None if it has none or its `unless` is true."""
    if source.changed is None:
        return None
    if source.changed.unless is None:
        return source.changed.files
    verdict = evaluate_when(source.changed.unless, site.scope, renderer, site.definition.report)
    if verdict.when is not None or verdict.late is not None:
        message = "'unless' must be a condition that is known before the run"
        hint = "move the rest to 'when'"
        site.definition.report.error(source.changed.unless, "bad-condition", message, hint)
    is_unless_true = verdict.skip_reason is None
    return None if is_unless_true else source.changed.files
