"""The oracle of pauses: after a rollback or a lost deployment, nothing starts until a person allows it."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.repositories.environments import PauseKind
from tests.support.raft_simulator.violation import Violation

_HOLDERS = "SELECT run_id FROM deployment WHERE environment = ? AND state = 'running'"
_WAITING = """
SELECT environment, run_id FROM deployment JOIN task USING (run_id, position)
WHERE deployment.state = 'queued' AND NOT is_stale AND instr(task.reason, '"environment_paused"')
ORDER BY deployment.id
"""
_KINDS = (PauseKind.ROLLBACK, PauseKind.LOST)


class PauseOracle:
    """Knows the pauses from what the simulated people and agents did, and plays the person who ends them."""

    def __init__(self, leader: Any, reached: Counter[str]) -> None:
        self._leader, self._reached = leader, reached
        self.allowed: dict[tuple[str, PauseKind], set[str]] = {}  # the runs that may pass each pause

    def pause(self, name: str, kind: PauseKind) -> None:
        """Record a pause. A deployment that has the lock continues."""
        if self._leader.command_version >= versions.PAUSES_SINCE:
            self.allowed[name, kind] = {run_id for (run_id,) in self._leader.rows(_HOLDERS, name)}

    def note_command(self, command: c.Command) -> None:
        if isinstance(command, c.RetryRun | c.SubmitRun):  # in these worlds, people start such runs
            if getattr(command, "rolls_back", ""):
                self.pause(command.rolls_back, PauseKind.ROLLBACK)
            for (_, kind), runs in self.allowed.items():
                runs.update([command.run_id] if kind is PauseKind.ROLLBACK else [])

    def check_start(self, run_id: str, name: str, *, is_rollback: bool) -> None:
        for kind in _KINDS[is_rollback:]:
            if run_id not in self.allowed.get((name, kind), {run_id}):
                raise Violation("paused", f"a deployment to {name} starts during the pause {kind}")

    def resume(self, rng: Random) -> bool:
        """Let a waiting deployment through, or resume its environment. Return whether one was waiting."""
        if not (waiting := self._leader.rows(_WAITING)):
            return False
        (name, run_id), is_whole = rng.choice(waiting), rng.random() < 0.5
        command = c.ResumeEnvironment(project="default", name=name, kinds=_KINDS, run_id="" if is_whole else run_id)
        assert self._leader.apply(command).error is None
        for key in {(name, kind) for kind in _KINDS} & self.allowed.keys():
            self.allowed[key].add(run_id)
            if is_whole:
                del self.allowed[key]
        self._reached["resumed" if is_whole else "let through"] += 1
        return True
