"""Records which `after` triggers become due when a run finishes."""

from __future__ import annotations

from typing import Final

from pistage.core import codec, limits
from pistage.core.commands import versions
from pistage.core.machine import meta
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repository_runs import IS_PARTIAL, IS_REMOTE, SHORT_NAME, matches_pipeline_rule
from pistage.core.model import State, Trigger
from pistage.core.trigger_settings import AfterRule

_DUE: Final = ""  # the outcome of a trigger whose downstream run has yet to be created
# The `after` rules that name the pipeline of a run. Partial and remote runs trigger none.
_FOLLOWING = f"""
SELECT after_rule.id, after_rule.spec, after_pipeline.pipeline, run.state, run.started_by
FROM run
JOIN after_pipeline ON after_pipeline.project = run.project AND after_pipeline.pipeline IN (run.name, {SHORT_NAME})
JOIN after_rule ON after_rule.id = after_pipeline.after_id
WHERE run.id = ? AND NOT {IS_PARTIAL} AND NOT {IS_REMOTE} ORDER BY after_rule.id, after_pipeline.pipeline
"""
#: The reason that is recorded if a trigger's or run's stored data is corrupt.
UNREADABLE: Final = "what the state says of it cannot be read"
#: The reason why a restore skips a downstream run.
RESTORED: Final = "the cluster was restored to an older state, so it may have run already"
# Selects a row if the run ?1 is cancelled, and was created before the last restore. ?2 is `meta.RESTORED_AT`.
_CANCELLED_BY_RESTORE = """
SELECT 1 FROM run JOIN meta ON meta.key = ?2
WHERE run.id = ?1 AND run.cancel_reason IS NOT NULL AND run.created_at < CAST(meta.value AS INTEGER)
"""
_NOTE = "INSERT INTO after_due (after_id, run_id, at, depth, outcome, made_run_id, reason) VALUES (?, ?, ?, ?, ?, ?, ?)"


def mark_due_afters(tx: Transaction, run_id: str) -> list[tuple[str, bool]]:
    """Record that the `after` triggers which match a finished run must each start a downstream run.

    Call this once, when the run finishes. Return the id of each matching trigger, and whether it will start a run.

    A trigger starts none, and is recorded as skipped, if the chain of runs would become too long, or if a restore has
    cancelled the run. A trigger that cannot be read is recorded as failed, and does not prevent the run from finishing.
    """
    noted: dict[str, bool] = {}  # a rule may list both the full and the short name of the run
    for after_id, spec, name, state, started_by in tx.db.execute(_FOLLOWING, (run_id,)).fetchall():
        if after_id in noted:
            continue
        rule: AfterRule | None = codec.from_json_or_none(AfterRule, spec)
        trigger: Trigger | None = codec.from_json_or_none(Trigger, started_by)
        if rule is None or trigger is None:
            depth = 0
            outcome = "failed"
            reason = UNREADABLE
        elif _is_triggered(tx, rule, run_id, name, state):
            depth = trigger.depth + 1  # the length of the chain of runs, including the downstream run
            outcome, reason = ("skipped", RESTORED) if _is_cancelled_by_restore(tx, run_id) else _outcome_at(depth)
        else:
            continue
        tx.db.execute(_NOTE, (after_id, run_id, tx.at, depth, outcome, None, reason))
        noted[after_id] = outcome == _DUE
        tx.has_due_afters = True
    return list(noted.items())


def _is_cancelled_by_restore(tx: Transaction, run_id: str) -> bool:
    """Return whether a restore has cancelled a run. It ends later if it was running, and then usually as lost."""
    if command_version(tx.db) < versions.RESTORE_SKIPS_SINCE:
        return False
    return tx.db.execute(_CANCELLED_BY_RESTORE, (run_id, meta.RESTORED_AT)).fetchone() is not None


def _outcome_at(depth: int) -> tuple[str, str]:
    """Return the outcome and its reason for a downstream run that would be number `depth` in a chain of runs."""
    if depth > limits.AFTER_DEPTH_MAX:
        reason = f"it would be number {depth} of runs that came after each other; at most {limits.AFTER_DEPTH_MAX} do"
        return "skipped", reason
    return _DUE, ""


def _is_triggered(tx: Transaction, rule: AfterRule, run_id: str, pipeline: str, state: str) -> bool:
    for after in rule.afters:
        is_met = after.pipeline == pipeline and after.is_met_by(State(state))
        if is_met and matches_pipeline_rule(tx.db, run_id, after.branches, after.tags):
            return True
    return False
