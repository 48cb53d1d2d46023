"""Queries for checkouts: which ones are stored, where an attempt finds a stored one, and a run's repository.

A task that deploys stores its checkout as an artifact, so that a later rollback gets the same files without Git. A
"remote run" also gets its files from an artifact: the working tree that a user has uploaded. A "bundle" is the digest
that identifies an artifact's content.

A rollback repeats the deploying task, the later tasks that test the deployment, and the tasks that share volumes or
networks with them. The name of a stored checkout includes its settings, such as the depth. The other tasks use the
deploying task's checkout if it has the name that they need, and store their own otherwise. The deploying task never
uses theirs, since their agents may be less trusted.
"""

from __future__ import annotations

from typing import Final

from pistage.core.commands import versions
from pistage.core.machine.deployment_tests import IS_TEST
from pistage.core.machine.repositories.rows import COLUMNS, StoredRepository
from pistage.core.machine.runs.uploaded_trees import IS_TREE
from pistage.core.plans.plan import Task
from pistage.master.state.database import Snapshot

# Selects a run's repository name and its external contributor (`stranger`). A trusted run has no such contributor. If
# an untrusted run's contributor is unknown, the run's id is selected instead.
_OF_RUN: Final = """
SELECT COALESCE(repository, ''), IIF(is_untrusted, COALESCE(NULLIF(stranger, ''), id), '') FROM run WHERE id = ?
"""

# In the following fragments and queries, ?1 is the attempt's id, and ?2 the name of the artifact with the checkout.

# A FROM clause that pairs an attempt and its task with each deployment of the same run. The last join leaves out the
# deployments without an existing repository.
_DEPLOYMENTS: Final = """
attempt JOIN task USING (run_id, position) CROSS JOIN deployment ON deployment.run_id = task.run_id
CROSS JOIN repository ON repository.id = deployment.repository_id
"""
# A condition on `_DEPLOYMENTS`: the attempt's task is the deploying task, or one of its matrix jobs (`leg_of`).
_IS_DEPLOYING_TASK: Final = "deployment.position = COALESCE(leg_of, task.position)"
# A condition on `_DEPLOYMENTS`: the attempt's task tests the deployment (`IS_TEST`) or shares volumes or networks
# (`gang`), and the deploying task has not stored the artifact ?2.
_NEEDS_OWN_CHECKOUT: Final = f"""({IS_TEST} OR gang IS NOT NULL) AND NOT EXISTS (
  SELECT 1 FROM artifact WHERE (run_id, position, name) = (task.run_id, deployment.position, ?2))"""
# The query has a row if the attempt ?1 must store its checkout as the artifact ?2. All of this must hold:
#
# - The run really deploys. A task that removes its environment (`is_retirement`) does not count. Nor does the state
#   'kept', in which the run relies on an earlier deployment without repeating it.
# - The attempt's task is the deploying task, or needs a checkout of its own.
# - The run is not itself a rollback.
# - The run is trusted.
# - All masters support the command version ?3.
#
# The unary `+` only keeps SQLite from using an index on that column.
_IS_TO_STORE: Final = f"""
SELECT 1 FROM {_DEPLOYMENTS} WHERE attempt.id = ?1 AND NOT is_retirement AND +deployment.state != 'kept'
AND ({_IS_DEPLOYING_TASK} OR {_NEEDS_OWN_CHECKOUT})
AND NOT EXISTS (SELECT 1 FROM deployment WHERE run_id = task.run_id AND is_rollback)
AND (SELECT is_untrusted IS NULL FROM run WHERE id = task.run_id)
AND (SELECT CAST(value AS INTEGER) FROM meta WHERE key = 'command_version') >= ?3
"""
# Selects the stored checkout for an attempt of a rollback. The artifact names the task that stored it in `task_name`.
# That may be the attempt's own task, which the `ORDER BY` prefers, or the deploying task.
_STORED: Final = f"""
SELECT bundle FROM {_DEPLOYMENTS} CROSS JOIN artifact ON artifact.run_id = task.run_id AND artifact.name = ?2
WHERE attempt.id = ?1 AND is_rollback AND task_name IN (task.name, deployment.task)
ORDER BY task_name != task.name LIMIT 1
"""
# Selects the uploaded working tree of an attempt's run. `IS_TREE` tells that artifact from the run's others.
_UPLOADED: Final = f"""
SELECT bundle FROM attempt CROSS JOIN artifact ON artifact.run_id = attempt.run_id AND {IS_TREE} WHERE attempt.id = ?
"""


async def name_to_store(snapshot: Snapshot, attempt_id: str, task: Task | None) -> str:
    """Return the artifact name under which an attempt stores its checkout, or "" if no rollback would need it."""
    if task is None or task.checkout is None or task.reuse is not None:  # with `reuse`, a checkout is partial
        return ""
    name = task.checkout.artifact_name
    return name if await snapshot.row(_IS_TO_STORE, (attempt_id, name, versions.STORED_CHECKOUTS_SINCE)) else ""


async def stored_bundle(snapshot: Snapshot, attempt_id: str, task: Task) -> str:
    """Return the bundle with the checkout for an attempt of a rollback or a remote run, or "" if it must use Git."""
    if task.checkout is None:
        return ""
    stored = await snapshot.value(_STORED, (attempt_id, task.checkout.artifact_name))
    if stored:
        return str(stored)
    uploaded = await snapshot.value(_UPLOADED, (attempt_id,))
    return str(uploaded or "")


async def repository_and_contributor(snapshot: Snapshot, run_id: str) -> tuple[str, str]:
    """Return (repository name, id of the external contributor) for a run, with "" for a missing value.

    An external contributor is someone without push access, such as the author of a pull request from a fork. Only
    untrusted runs have such a contributor. If theirs is unknown, the run's id stands in, so the id is never "" for
    an untrusted run.
    """
    ((name, stranger),) = await snapshot.rows(_OF_RUN, (run_id,))
    return name, stranger


async def of_project(snapshot: Snapshot, project: str) -> list[StoredRepository]:
    """Return a project's repositories, ordered by name."""
    rows = await snapshot.rows(f"SELECT {COLUMNS} FROM repository WHERE project = ? ORDER BY name", (project,))
    return [StoredRepository.of(tuple(row)) for row in rows]
