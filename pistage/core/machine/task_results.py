"""Records the last run of each task by repository, ref and file, in the transaction that makes the run.

A row only names the run, so it has a result as soon as the task has one, and none once the run is removed.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from pistage.core import codec
from pistage.core.machine.outcome import Transaction
from pistage.core.plans.fingerprints import Fingerprint
from pistage.core.plans.git import GitEvent
from pistage.core.plans.plan import Plan
from pistage.value import replace

_INSERT: Final = """
INSERT OR REPLACE INTO task_result (repository_id, ref, file, task, run_id, position, commit_id, definitions)
"""
_RUNS: Final = f"{_INSERT} VALUES (:repository_id, :ref, :file, :task, :run_id, :position, :commit, :definitions)"
_RELIES: Final = f"""{_INSERT}
SELECT repository_id, :ref, file, task, run_id, position, :commit, :definitions FROM task_result
WHERE run_id = :relies_on AND task = :task ORDER BY ref LIMIT 1
"""
_WITH_HEAD: Final = """
SELECT repository_id FROM run JOIN head USING (repository_id) WHERE run.id = ? AND head.ref = run.git_ref
"""
_OF_OTHER_RUNS: Final = """
SELECT task FROM task_result JOIN run ON run.id = run_id
WHERE (task_result.repository_id, ref, file) = (:repository_id, :ref, :file)
AND :retry_of NOT IN (run.id, COALESCE(retry_of, ''))
"""
_POSITIONS: Final = "SELECT name, position FROM task WHERE run_id = ? AND leg_of IS NULL"


def note_run(tx: Transaction, run_id: str, plan: Plan, *, retry_of: str | None = None) -> None:
    """Make a new run the last one of the tasks that it does not skip. Nothing is kept for a ref that is gone.

    The retry of an older run leaves no result to rely on: it must not hide a later failure, and may have undone a
    later deployment. Nor does a manual run, whose inputs no push has.
    """
    if plan.git is None or not plan.fingerprints or (head := tx.db.execute(_WITH_HEAD, (run_id,)).fetchone()) is None:
        return
    git, positions = plan.git, dict(tx.db.execute(_POSITIONS, (run_id,)).fetchall())
    about = {"repository_id": head[0], "ref": git.ref, "file": git.file, "run_id": run_id, "commit": git.commit}
    running = [one for one in plan.fingerprints if not one.relies_on]
    if git.event is GitEvent.MANUAL:
        running = [replace(one, definitions=()) for one in running]
    elif retry_of is not None:
        later = {task for (task,) in tx.db.execute(_OF_OTHER_RUNS, about | {"retry_of": retry_of})}
        running = [replace(one, definitions=()) if one.task in later else one for one in running]
    tx.db.executemany(_RUNS, [about | _values_of(one) | {"position": positions.get(one.task)} for one in running])
    if retry_of is None:
        note_skips(tx, git.ref, git.commit, [one for one in plan.fingerprints if one.relies_on])


def note_skips(tx: Transaction, ref: str, commit: str, skipped: Iterable[Fingerprint]) -> None:
    """Give a ref the results that it relies on. So they outlast those of the default branch, and diffs stay small."""
    tx.db.executemany(_RELIES, [{"ref": ref, "commit": commit} | _values_of(one) for one in skipped])


def forget_ref(tx: Transaction, repository_id: str, ref: str) -> None:
    """Forget the results of a ref that is gone."""
    tx.db.execute("DELETE FROM task_result WHERE repository_id = ? AND ref = ?", (repository_id, ref))


def _values_of(one: Fingerprint) -> dict[str, object]:
    return {"task": one.task, "definitions": codec.canonical_json(one.definitions), "relies_on": one.relies_on}
