"""Applies the leader's decisions on result reuse: a task either takes an earlier result (a hit) or runs (a miss).

A task that reuses a result only refers to the task that originally ran, its "source", so no files are copied. A retried
run refers to the tasks that it keeps in the same way.

A task is identified by its run's id and its position in that run. Its reuse key is a digest of its inputs, and results
are looked up by that key. A decision may also have a `failure`, with which the task fails instead of running.
"""

from __future__ import annotations

from typing import Final

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.machine import task_results
from pistage.core.machine.history import details
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.runs import attempts, states
from pistage.core.machine.task_results import REUSABLE
from pistage.core.model import INSTANT_MAX, State
from pistage.core.reasons import ReasonCode

# Selects a task if it still awaits its decision. `leg_of` is NULL unless the task is a job of a matrix.
_DUE: Final = """
SELECT name, leg_of FROM task WHERE run_id = ? AND position = ? AND state = 'pending' AND reuse_state = 'due'
"""
# Stores a task's reuse key, with these details:
# - `files`: the digest of the task's files in a local working tree, which its agent must confirm.
# - `decided`: the Raft log index of this decision.
# - `images`: the ids of the images with which the task passed. None are known yet.
# - `inputs`: a digest of each input, so that a later run can report which one changed.
# - `files_key`: a digest of only the task's name and checkout, by which a failure finds the results to invalidate.
# - `patterns`: the patterns of `reuse.paths` that match files.
_KEEP_KEY: Final = """
INSERT INTO task_key (run_id, position, key, files, decided, reason, images, inputs, files_key, patterns)
VALUES (?, ?, ?, ?, ?, ?, '{}', ?, ?, ?)
"""
_MISS: Final = "UPDATE task SET reuse_state = 'miss' WHERE run_id = ? AND position = ?"
_HIT: Final = """
UPDATE task SET reuse_state = 'hit', kept_from = :source_id, kept_position = :source_position
WHERE run_id = :run_id AND position = :position
"""
# `late` is the JSON list of the values of a task's runtime expressions. A new row starts with none.
_COPY_OUTPUTS: Final = """
INSERT INTO task_values (run_id, position, late, outputs)
SELECT :run_id, :position, '[]', outputs FROM task_values WHERE run_id = :source_id AND position = :source_position
ON CONFLICT (run_id, position) DO UPDATE SET outputs = excluded.outputs
"""
# The notes of a run that start with a given prefix. A task's notes start with "TASK: ".
_NOTES: Final = "SELECT value FROM run, json_each(run.notes) WHERE run.id = ? AND instr(value, ?) = 1 ORDER BY key"
# An artifact's `keep` period restarts with each run that reuses it.
_KEEP_LONGER: Final = f"""
UPDATE artifact SET kept_until = MIN(:at + keep_ms, {INSTANT_MAX})
WHERE run_id = :source_id AND position = :source_position AND keep_ms IS NOT NULL
"""


def decide(tx: Transaction, command: c.DecideReuse) -> dict[str, object]:
    """Finish the tasks that can reuse an earlier result, and queue the others.

    Tasks that were cancelled or decided in the meantime are left unchanged.
    """
    changed: dict[str, None] = {}  # run ids, as an ordered set
    for decision in command.decisions:
        if (row := tx.db.execute(_DUE, (decision.run_id, decision.position)).fetchone()) is None:
            continue
        name, leg_of = row
        task = TaskKey(decision.run_id, decision.position, name)
        changed[decision.run_id] = None
        leader_found_result = bool(decision.source_id)
        if leader_found_result and _take_result(tx, task, decision):
            continue
        _store_key(tx, decision, "its result was removed just now" if leader_found_result else decision.reason)
        tx.db.execute(_MISS, task.id)
        if decision.failure:
            states.end_task(tx, task, State.PENDING, State.FAILED, ReasonCode.REFUSED.of(message=decision.failure))
        elif leg_of is None:  # a matrix job is queued by `settle` below
            states.queue_task(tx, task)
    # `settle` queues or skips the tasks that depend on the changed ones, and updates the run's own state.
    for run_id in changed:
        positions = [decision.position for decision in command.decisions if decision.run_id == run_id]
        states.settle(tx, run_id, positions)
    return {}


def _take_result(tx: Transaction, task: TaskKey, decision: c.ReuseDecision) -> bool:
    """Mark a task as succeeded by reusing an earlier result.

    Return False if the result was deleted or this run may not read it.
    """
    parameters = {"run_id": task.run_id, "position": task.position, "at": tx.at}
    if decision.is_merged:  # the result comes from a merged pull request, so the default branch may adopt it
        task_results.accept_merged(tx, task.run_id, decision.key, decision.source_id)
    # `REUSABLE` lists the unexpired results with this key that the run may read. Find the leader's choice among them.
    for source_id, source_position, title in tx.db.execute(REUSABLE, (task.run_id, decision.key, tx.at)).fetchall():
        if source_id != decision.source_id:
            continue
        details.unpack(tx.db, source_id)  # the source run's rows may have been compressed
        parameters |= {"source_id": source_id, "source_position": source_position}
        for sql in (_HIT, _COPY_OUTPUTS, _KEEP_LONGER):
            tx.db.execute(sql, parameters)
        _store_key(tx, decision, reason="")
        source_notes = tuple(note for (note,) in tx.db.execute(_NOTES, (source_id, f"{task.name}: ")))
        notes = source_notes + decision.notes
        attempts.add_notes(tx, task.run_id, notes)
        tx.record(task.run_id, "task_reused", task=task.name, run=source_id, notes=list(notes))
        states.end_task(tx, task, State.PENDING, State.SUCCEEDED, ReasonCode.REUSED.of(run=title))
        task_results.note_pass(tx, task)  # records the task's latest success, for detecting stale file patterns
        return True
    return False


def _store_key(tx: Transaction, decision: c.ReuseDecision, reason: str) -> None:
    """Store a task's reuse key and what it was computed from. `reason` explains a miss, and is "" for a hit."""
    row = (
        decision.run_id,
        decision.position,
        decision.key,
        decision.files,
        tx.index,
        reason[: limits.REASON_CHARS_MAX],
        codec.canonical_json(decision.inputs),
        decision.files_key,
        codec.canonical_json(decision.patterns),
    )
    tx.db.execute(_KEEP_KEY, row)
