"""Tracks steps that are paused for debugging after a failure ("holds"), and resumes or fails them.

Each pause has a database row, and the attempt stays `running` throughout. A user's decision, or draining the agent,
sets the row's `outcome`. The agent's confirmation then sets `ended_at`. An unconfirmed decision is sent again whenever
the agent reconnects.
"""

from __future__ import annotations

import shlex
from typing import Final, NamedTuple

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.holds import hint_without_hold
from pistage.core.machine.outcome import SendHoldOutcome, Transaction
from pistage.core.machine.runs.cancellation import CANCEL_REASON
from pistage.core.model import HoldOutcome
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

# Selects the pauses that have not ended, as `_Hold` rows. `{}` stands for a further condition.
_HOLDS: Final = """
SELECT hold.run_id, hold.attempt_id, hold.number, hold.task, hold.step, hold.outcome, attempt.agent_id
FROM attempt JOIN hold ON hold.run_id = attempt.run_id AND hold.attempt_id = attempt.id
WHERE hold.ended_at IS NULL AND {} ORDER BY hold.attempt_id, hold.number
"""
_OF_ATTEMPT: Final = _HOLDS.format("attempt.id = ?")
_OF_TASK: Final = _HOLDS.format("hold.run_id = ? AND hold.task = ? AND hold.outcome IS NULL")
_OF_AGENT: Final = _HOLDS.format("attempt.agent_id = ? AND attempt.state = 'running' AND hold.outcome IS NULL")
_BEGIN: Final = """
INSERT INTO hold (run_id, attempt_id, number, task, step, held_at, until, failure, exit_code, step_name, reason)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT (run_id, attempt_id, number) DO NOTHING
"""
_DECIDE: Final = """
UPDATE hold SET outcome = ?, decided_by = ?, request_key = COALESCE(?, request_key)
WHERE run_id = ? AND attempt_id = ? AND number = ?
"""
_END: Final = "UPDATE hold SET ended_at = ? WHERE run_id = ? AND attempt_id = ? AND number = ?"
_DRAINING: Final = "SELECT agent.id FROM attempt JOIN agent ON agent.id = agent_id WHERE attempt.id = ? AND is_draining"
_TASK: Final = f"""
SELECT run.name, run.number, task.state, {CANCEL_REASON} FROM run JOIN task ON task.run_id = run.id
WHERE run.id = ? AND task.name = ?
"""
_FIRST_HELD: Final = "SELECT task FROM hold WHERE run_id = ? AND outcome IS NULL ORDER BY attempt_id, number LIMIT 1"
_IS_REPEAT: Final = "SELECT 1 FROM hold WHERE run_id = ? AND request_key = ?"


class _Hold(NamedTuple):
    """A step that is paused for debugging, and that its agent has not yet reported as resumed or failed."""

    run_id: str
    attempt_id: str
    number: int
    task: str
    step: str
    outcome: str | None
    agent_id: str

    @property
    def key(self) -> tuple[str, str, int]:
        return self.run_id, self.attempt_id, self.number


def begin(tx: Transaction, event: c.StepHeld, *, run_id: str, task: str) -> None:
    """Record that a step is paused for debugging. If the agent is draining, the step is failed immediately."""
    result = event.result
    name = event.step_name[: limits.NAME_CHARS_MAX]
    reason = result.reason[: limits.REASON_CHARS_MAX]
    key = (run_id, event.attempt_id, event.number)
    row = (*key, task, event.step, event.at, event.until, result.failure, result.exit_code, name, reason)
    if not tx.db.execute(_BEGIN, row).rowcount:  # the pause is already recorded
        return
    about = {"number": event.number, "hold_s": (event.until - event.at) // 1000, "exit_code": result.exit_code}
    tx.record(run_id, "step_held", task=task, attempt=event.attempt_id, step=event.step, reason=reason, **about)
    for (agent_id,) in tx.db.execute(_DRAINING, (event.attempt_id,)).fetchall():
        drain(tx, agent_id)


def end(tx: Transaction, event: c.HoldEnded) -> None:
    """Record the agent's report of how a step's debugging pause ended, for example by being resumed or timing out.

    The report overrides a user's stored decision, which may have reached the agent only after the pause had timed out.
    """
    for hold in _holds(tx, _OF_ATTEMPT, event.attempt_id):
        if hold.number == event.number:
            _end(tx, hold, event.outcome, event.at)


def end_with_attempt(tx: Transaction, attempt_id: str) -> None:
    """End the remaining debugging pauses of an attempt that has finished, for example because it was lost."""
    for hold in _holds(tx, _OF_ATTEMPT, attempt_id):
        _end(tx, hold, HoldOutcome.STOPPED, tx.at)


def drain(tx: Transaction, agent_id: str) -> None:
    """Fail the steps that are paused for debugging on an agent, because the agent is being drained."""
    for hold in _holds(tx, _OF_AGENT, agent_id):
        _decide_and_send(tx, hold, HoldOutcome.DRAINED)


def resume(tx: Transaction, command: c.ResumeTask) -> dict[str, object]:
    """Instruct the agent to rerun or fail a task's paused steps. A repeated request has no effect."""
    row = tx.db.execute(_TASK, (command.run_id, command.task)).fetchone()
    if row is None:
        raise PistageError(
            Code.NOT_FOUND, f"run {command.run_id} has no task {stable_repr(command.task)}", hint="see pistage ps"
        )
    if command.request_key and tx.db.execute(_IS_REPEAT, (command.run_id, command.request_key)).fetchone():
        return {"is_new": False}
    name, number, state, cancel_reason = row
    title = f"{name}#{number}"
    held = _holds(tx, _OF_TASK, command.run_id, command.task)
    if not held:
        hint = _hint(tx, command.run_id, title, state)
        raise PistageError(Code.CONFLICT, f"{title}/{command.task} is not held", hint=hint)
    if cancel_reason is not None:
        raise PistageError(Code.CONFLICT, f"{title}/{command.task} is not held: it is being cancelled")
    chosen = [hold for hold in held if command.step in {None, hold.step}]
    if not chosen:
        message = f"step {command.step} of {title}/{command.task} is not held"
        raise PistageError(Code.CONFLICT, message, hint=f"paused steps: {', '.join(hold.step for hold in held)}")
    outcome = HoldOutcome.FAILED if command.is_failed else HoldOutcome.RESUMED
    for hold in chosen:
        _decide_and_send(tx, hold, outcome, by=command.owner, request_key=command.request_key or None)
    return {"is_new": True}


def _hint(tx: Transaction, run_id: str, title: str, state: str) -> str:
    """Return the hint for a user who tries to resume a task that is not paused for debugging.

    If another task of the run is paused, such as a job of the matrix that the user named, the hint shows how to resume
    that one.
    """
    if (other := tx.db.execute(_FIRST_HELD, (run_id,)).fetchone()) is not None:
        return f"to resume a paused task: pistage resume {shlex.quote(f'{title}/{other[0]}')}"
    return hint_without_hold(title, state)


def _holds(tx: Transaction, sql: str, *values: str) -> list[_Hold]:
    return [_Hold(*row) for row in tx.db.execute(sql, values).fetchall()]


def _decide_and_send(
    tx: Transaction, hold: _Hold, outcome: HoldOutcome, *, by: str | None = None, request_key: str | None = None
) -> None:
    _record_outcome(tx, hold, outcome, by, request_key)
    tx.effects.append(
        SendHoldOutcome(
            attempt_id=hold.attempt_id, agent_id=hold.agent_id, number=hold.number, outcome=outcome, by=by or ""
        )
    )


def _end(tx: Transaction, hold: _Hold, outcome: HoldOutcome, at: int) -> None:
    if outcome != hold.outcome:
        _record_outcome(tx, hold, outcome, by=None, request_key=None)
    tx.db.execute(_END, (at, *hold.key))


def _record_outcome(
    tx: Transaction, hold: _Hold, outcome: HoldOutcome, by: str | None, request_key: str | None
) -> None:
    tx.db.execute(_DECIDE, (outcome, by, request_key, *hold.key))
    tx.record(
        hold.run_id, "hold_ended", task=hold.task, attempt=hold.attempt_id, step=hold.step, outcome=outcome, by=by
    )
