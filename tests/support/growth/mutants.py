"""Mutants: deliberate faults that make background work grow with the history. The oracle must name each one.

This module must be loaded before the code that it mutates, so it imports nothing from Pistage.
"""

from dataclasses import dataclass

from tests.support.raft_simulator.import_hook import Edit

_MASTER = "pistage.master."


@dataclass(frozen=True, slots=True)
class GrowthMutant:
    """A fault, defined as replacements of source text. Its finding must contain all of `named`."""

    name: str
    bug: str
    edits: tuple[Edit, ...]
    named: tuple[str, ...]

    def is_found_in(self, finding: str) -> bool:
        return all(part in finding for part in self.named)


MUTANTS = (
    GrowthMutant(
        "scans-all-tasks",
        "the leader reads every task each second to find overdue cleanups",
        ((f"{_MASTER}state.queries.attempt_queries", "task INDEXED BY task_cleaning", "task"),),
        ("FailureDetector.serve", "overdue_cleanups", "idle minutes"),
    ),
    GrowthMutant(
        "compares-all-logs",
        "the masters compare all their logs every minute",
        ((f"{_MASTER}logs.scans", "_FULL_EVERY_S: Final = 86_400.0", "_FULL_EVERY_S: Final = 60.0"),),
        ("file operations", "run_index.py extent", "idle minutes"),
    ),
    GrowthMutant(
        "touches-every-artifact",
        "each master checks every artifact every hour",
        ((f"{_MASTER}files.sweeper", "_CHECK_EVERY_S: Final = 7 * 86_400.0", "_CHECK_EVERY_S: Final = 3_600.0"),),
        ("BlockSweeper.serve", "file operations", "idle hours"),
    ),
    GrowthMutant(
        "new-leader-reads-all-runs",
        "each new leader searches all runs for plaintext passwords",
        ((f"{_MASTER}secrets.stored_passwords", "self._take_all(first_run)", 'self._take_all("")'),),
        ("PasswordMigration.serve", "texts_with_passwords", "election"),
    ),
)
BY_NAME = {mutant.name: mutant for mutant in MUTANTS}
