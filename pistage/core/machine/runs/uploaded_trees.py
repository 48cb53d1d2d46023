"""Keeps the uploaded working tree of a remote run as a hidden artifact, which is deleted with the run's logs."""

from __future__ import annotations

from typing import Final

from pistage.core import commands as c
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs import stored_bytes
from pistage.core.plans.git import REMOTE_PREFIX, UPLOADED_TREE, RemoteTree
from pistage.errors import Code, PistageError

#: No task has this position, so no route lists or serves the artifact.
_POSITION: Final = -1
#: SQL condition: `artifact` is the uploaded tree of its run.
IS_TREE: Final = f"(artifact.position = {_POSITION} AND artifact.name = '{UPLOADED_TREE}')"
#: Selects the bundle, the number of files and the size of a run's tree.
TREE_OF_RUN: Final = f"SELECT bundle, files, size FROM artifact WHERE run_id = ? AND {IS_TREE}"
_PUT: Final = f"""
INSERT INTO artifact (run_id, position, name, attempt_id, bundle, files, size, at)
VALUES (?, {_POSITION}, '{UPLOADED_TREE}', '', ?, ?, ?, ?)
"""


def refuse_if_repository_removed(tx: Transaction, project: str, remote: RemoteTree) -> None:
    known = tx.db.execute("SELECT 1 FROM repository WHERE id = ? AND project = ?", (remote.repository_id, project))
    if known.fetchone() is None:
        raise PistageError(Code.CONFLICT, "the repository was removed just now", hint="see pistage repo ls")


def refuse_if_name_taken(tx: Transaction, project: str, remote: RemoteTree) -> None:
    """Raise PistageError `conflict` if a remote run would have the name of a repository's pipeline.

    Run numbers, statistics and retention go by that name, so the run would disturb those of the repository.
    """
    name = REMOTE_PREFIX + remote.repository
    if tx.db.execute("SELECT 1 FROM repository WHERE project = ? AND name = ?", (project, name)).fetchone():
        raise name_taken(remote.repository)


def name_taken(repository: str) -> PistageError:
    """Return the error for a remote run of `repository`, if the project also has `remote/REPOSITORY`."""
    taken = REMOTE_PREFIX + repository
    message = f"remote runs of {repository} would have the same names as the runs of the repository {taken}"
    hint = "add one of them to another project, or under another name: pistage repo add FORGE/PATH --name NAME"
    return PistageError(Code.CONFLICT, message, hint=hint)


def store(tx: Transaction, command: c.SubmitRun, remote: RemoteTree) -> None:
    """Record the tree of a new run."""
    _put(tx, command.run_id, remote.bundle, command.tree_files, command.tree_size)


def refuse_if_expired(tx: Transaction, run_id: str, title: str) -> None:
    """Raise PistageError `conflict` if a remote run cannot be retried, because its tree is gone."""
    if tx.db.execute(TREE_OF_RUN, (run_id,)).fetchone() is None:
        message = f"{title} cannot be retried: its uploaded working tree was deleted with its logs"
        raise PistageError(Code.CONFLICT, message, hint="run `pistage run --remote` in the working tree again")


def copy_to_retry(tx: Transaction, command: c.RetryRun) -> None:
    """Give a retry the tree of the run that it repeats, if that is a remote run."""
    if (tree := tx.db.execute(TREE_OF_RUN, (command.retry_of,)).fetchone()) is not None:
        _put(tx, command.run_id, *tree)


def _put(tx: Transaction, run_id: str, bundle: str, files: int, size: int) -> None:
    tx.db.execute(_PUT, (run_id, bundle, files, size, tx.at))
    tx.bundles.append(bundle)
    stored_bytes.count_for_run(tx, run_id, size)
