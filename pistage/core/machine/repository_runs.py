"""Determines which repository a run belongs to.

This uses the plan's Git context, never the run's name, which any user can choose.

A "remote run" runs a working tree that a user has uploaded with `pistage run --remote`. It belongs to no repository,
but reads the caches and results of the repository that the tree is a clone of: its "home".
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from typing import Final

from pistage.core.plans.git import BRANCHES, REMOTE_PREFIX, GitEvent, GitFacts
from pistage.core.plans.plan import Plan
from pistage.core.repositories.ref_rules import is_among

#: The position of the task that represents the approval of a fork's commit, in a run with `needs_approval`.
APPROVAL_POSITION: Final = 0
#: SQL expression: whether `run` is for a fork's commit that has not been approved.
IS_UNAPPROVED: Final = f"""(run.needs_approval IS NOT NULL AND NOT EXISTS (
  SELECT 1 FROM task WHERE run_id = run.id AND position = {APPROVAL_POSITION} AND state = 'succeeded'))"""
_NAMED: Final = "SELECT id FROM repository WHERE project = ? AND name = ?"
#: SQL expression: whether `run` was started for a subset of its tasks. Such a run does not reflect its pipeline's
#: state.
IS_PARTIAL: Final = "(IIF(json_valid(run.plan), json_extract(run.plan, '$.only[0]'), NULL) IS NOT NULL)"
#: SQL expression: for a run of a local working tree, its name without the working tree's prefix. NULL for other runs.
#: Rules that name a pipeline may use either the full or the short name.
SHORT_NAME: Final = (
    "(SELECT short_name FROM pipeline WHERE pipeline.project = run.project AND pipeline.name = run.name)"
)
# A template for `CLONED_FROM`, in which {0} is the alias of the `run` table.
# The event is tested first, so that the plans of other runs are not read.
_CLONED_FROM: Final = """(CASE WHEN {0}.git_event = 'local' AND json_valid({0}.plan)
  THEN json_extract({0}.plan, '$.git.remote.repository_id') END)"""
#: SQL expression: for a remote `run`, the id of the repository that its working tree is a clone of; otherwise NULL.
CLONED_FROM: Final = _CLONED_FROM.format("run")
#: SQL expression: whether `run` is a remote run.
IS_REMOTE: Final = f"({CLONED_FROM} IS NOT NULL)"
_RUN: Final = "SELECT project, name, repository_id, git_ref FROM run WHERE id = ?"
# The second parameter is a JSON list of possible repository names.
_WITH_LONGEST_NAME: Final = """
SELECT id, default_branch FROM repository WHERE project = ? AND name IN (SELECT value FROM json_each(?))
ORDER BY length(name) DESC LIMIT 1
"""


def home_repository_sql(run: str = "run") -> str:
    """Return SQL for the id of the repository whose caches and results a run reads. `run` is the table's alias.

    This is the run's own repository or, for a remote run, the repository that its working tree is a clone of.
    """
    return f"COALESCE({run}.repository_id, {_CLONED_FROM.format(run)})"


def home_pipeline_sql(run: str = "run") -> str:
    """Return SQL for the name of the pipeline whose caches and results a run reads. `run` is the table's alias.

    This is the run's own name, except that a remote run loses its prefix: `remote/shop/CI` becomes `shop/CI`.
    """
    after_prefix = len(REMOTE_PREFIX) + 1  # SQL's `substr` counts from 1
    return f"IIF({_CLONED_FROM.format(run)} IS NULL, {run}.name, substr({run}.name, {after_prefix}))"


def is_remote_sql(run: str) -> str:
    """Return `IS_REMOTE` for a row with another alias."""
    return f"({_CLONED_FROM.format(run)} IS NOT NULL)"


def repository_id_of(db: sqlite3.Connection, project: str, git: GitFacts | None) -> str | None:
    """Return the repository id for a new run with this Git context. A run of a local working tree has none."""
    if git is None or git.event is GitEvent.LOCAL:
        return None
    row = db.execute(_NAMED, (project, git.repository)).fetchone()
    return None if row is None else str(row[0])


def ref_of(plan: Plan, repository_id: str | None) -> str | None:
    """Return the Git ref of a run with this plan, or None if the run belongs to no repository."""
    return None if plan.git is None or repository_id is None else plan.git.ref


def matches_pipeline_rule(
    db: sqlite3.Connection, run_id: str, branches: Sequence[str] = (), tags: Sequence[str] = ()
) -> bool:
    """Return whether a run is covered by a rule that names the run's pipeline, such as an `after` trigger.

    A pipeline name such as `shop/CI` refers to the repository `shop`, and the run must really belong to that
    repository. The run's ref must then match the rule's `branches` or `tags`, or be the default branch if both are
    empty.

    If the pipeline's name refers to no repository, the rule covers only runs without a repository, and only if it has
    neither `branches` nor `tags`.
    """
    project, name, repository_id, ref = db.execute(_RUN, (run_id,)).fetchone()
    named = repository_named_in(db, project, name)
    has_ref_patterns = bool(branches or tags)
    if named is None:
        return repository_id is None and not has_ref_patterns
    named_id, default_branch = named
    if named_id != repository_id:
        return False
    return is_among(ref, branches, tags) if has_ref_patterns else bool(ref == BRANCHES + default_branch)


def repository_named_in(db: sqlite3.Connection, project: str, name: str) -> tuple[str, str] | None:
    """Find the repository that the pipeline name `name` refers to, such as `shop` for `shop/CI`.

    Return the repository's id and default branch, or None if there is none. If several match, the longest name wins.
    """
    prefixes = [name[:at] for at, char in enumerate(name) if char == "/"]  # "a/b/CI" gives "a" and "a/b"
    return db.execute(_WITH_LONGEST_NAME, (project, json.dumps(prefixes))).fetchone() if prefixes else None
