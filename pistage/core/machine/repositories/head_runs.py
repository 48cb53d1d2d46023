"""Makes the runs of a head that has moved."""

from __future__ import annotations

from pistage.core import commands as c
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.machine.runs import strangers
from pistage.core.machine.runs.submissions import Origin, draft_of, make_runs
from pistage.core.machine.triggers import makers
from pistage.core.model import Starter, Trigger
from pistage.errors import PistageError


def make_runs_of(tx: Transaction, repository: StoredRepository, move: c.HeadMove) -> list[str]:
    """Make the runs of a move, and return their ids. One that is refused is made as a run that has failed."""
    for run in move.runs:
        origin = _origin_of(repository, run)
        draft = makers.acting_for(tx, repository.project, repository.owner, draft_of(tx, run.plan))
        try:
            make_runs(tx, origin, [(run.run_id, draft)])
        except PistageError as refusal:  # its concurrency group is full
            make_runs(tx, origin, [(run.run_id, makers.refused(tx, draft, refusal.message))])
    return [run.run_id for run in move.runs]


def _origin_of(repository: StoredRepository, run: c.FileRun) -> Origin:
    git = run.plan.git
    fork = git.pull_request if git is not None and git.is_of_fork else None
    return Origin(
        project=repository.project,
        owner=repository.owner,
        source=run.source,
        trigger=Trigger(kind=Starter.REPOSITORY, name=repository.name),
        is_untrusted=fork is not None,
        stranger=None if fork is None else strangers.of_pull_request(f"repository {repository.name}", fork.number),
    )
