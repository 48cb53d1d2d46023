"""Which repository a run belongs to. The facts of its plan say that, never its name, which anybody can claim."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from typing import Final

from pistage.core.plans.git import BRANCHES, GitEvent, GitFacts
from pistage.core.plans.plan import Plan
from pistage.core.repositories.ref_rules import is_among

#: The position of the task that stands for the approval of a fork's commit, in a run that `needs_approval`.
APPROVAL_POSITION: Final = 0
#: Whether a run is of a fork's commit that nobody has approved, as an expression of SQL.
IS_UNAPPROVED: Final = f"""(run.needs_approval IS NOT NULL AND NOT EXISTS (
  SELECT 1 FROM task WHERE run_id = run.id AND position = {APPROVAL_POSITION} AND state = 'succeeded'))"""
_NAMED: Final = "SELECT id FROM repository WHERE project = ? AND name = ?"
#: Whether a row of `run` was started for some of its tasks, as an expression of SQL. It says nothing of its pipeline.
IS_PARTIAL: Final = "(IIF(json_valid(run.plan), json_extract(run.plan, '$.only[0]'), NULL) IS NOT NULL)"
#: The name of a row of `run` without that of its working tree; NULL for other runs. Rules may name it by either.
SHORT_NAME: Final = (
    "(SELECT short_name FROM pipeline WHERE pipeline.project = run.project AND pipeline.name = run.name)"
)
_RUN: Final = "SELECT project, name, repository_id, git_ref FROM run WHERE id = ?"
_LONGEST: Final = """
SELECT id, default_branch FROM repository WHERE project = ? AND name IN (SELECT value FROM json_each(?))
ORDER BY length(name) DESC LIMIT 1
"""


def repository_id_of(db: sqlite3.Connection, project: str, git: GitFacts | None) -> str | None:
    """The repository of a new run with these facts. That of a working tree has none."""
    if git is None or git.event is GitEvent.LOCAL:
        return None
    row = db.execute(_NAMED, (project, git.repository)).fetchone()
    return None if row is None else str(row[0])


def ref_of(plan: Plan, repository_id: str | None) -> str | None:
    """The ref of a run with this plan; None unless it is of a repository."""
    return None if plan.git is None or repository_id is None else plan.git.ref


def is_meant_by_name(
    db: sqlite3.Connection, run_id: str, branches: Sequence[str] = (), tags: Sequence[str] = ()
) -> bool:
    """Whether a rule that names the run's pipeline, and perhaps branches and tags, is about this run.

    A name that begins with that of a repository and a slash means its runs alone: of the default branch, unless the
    rule says otherwise.
    """
    project, name, repository_id, ref = db.execute(_RUN, (run_id,)).fetchone()
    named = repository_named_in(db, project, name)
    if named is None or named[0] != repository_id:
        return named is None and repository_id is None and not branches and not tags
    return is_among(ref, branches, tags) if branches or tags else bool(ref == BRANCHES + named[1])


def repository_named_in(db: sqlite3.Connection, project: str, name: str) -> tuple[str, str] | None:
    """The id and the default branch of the repository with whose name that of a pipeline begins."""
    beginnings = [name[:at] for at, char in enumerate(name) if char == "/"]
    return db.execute(_LONGEST, (project, json.dumps(beginnings))).fetchone() if beginnings else None
