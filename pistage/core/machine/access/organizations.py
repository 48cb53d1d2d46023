"""Finds the repositories that belong to an organization, and so keep running when their owner's role lapses.

A role from a group lapses because the cluster cannot know whether the user is still in the group. An organization's
repository does not need that answer, because the organization decides who can push to it. Everything is derived from
current settings, so a removal, a demotion or a change of the login's groups needs no cleanup here.
"""

from __future__ import annotations

import sqlite3
from typing import Final

#: SQL after FROM: the repositories of organizations whose members can log in. `login_forge` is the Git provider through
#: which they log in, and `forge` is the repository's provider; both must have the same URL. The login's
#: `organization_ids` maps names to IDs. One entry must have the repository's organization ID, and a name that starts
#: the repository's path, as `acme` starts `acme/shop`. A repository that was replaced or transferred does not count.
_OF_ORGANIZATION: Final = """
forge AS login_forge
CROSS JOIN repository ON repository.project = login_forge.project
CROSS JOIN forge ON (forge.project, forge.name) = (repository.project, repository.forge)
WHERE repository.organization_id != '' AND repository.standing IN ('same', 'unconfirmed')
  AND json_extract(forge.spec, '$.url') = json_extract(login_forge.spec, '$.url')
  AND EXISTS (
    SELECT 1 FROM json_each(login_forge.spec, '$.login.organization_ids') AS organization
    WHERE organization.value = repository.organization_id
      AND INSTR(LOWER(json_extract(repository.spec, '$.path')), organization.key || '/') = 1)
"""
#: Selects a row if the repository ?2 of the project ?1 belongs to an organization that can log in.
IS_OF_ORGANIZATION: Final = f"SELECT 1 FROM {_OF_ORGANIZATION} AND repository.project = ?1 AND repository.name = ?2"
#: SQL: the repositories that do not need the role of the user ?1. They belong to an organization that can log in, and
#: the user's groups at their last login grant the editor role. The `INSTR` test checks that the user logs in at
#: `login_forge`: `user.subject` is "ISSUER_URL ACCOUNT_ID", and the URL may have a trailing slash.
KEPT: Final = f"""
SELECT repository.id FROM user CROSS JOIN {_OF_ORGANIZATION}
  AND user.name = ?1 AND repository.project NOT IN (SELECT value FROM json_each(user.demoted_in))
  AND INSTR(REPLACE(user.subject, '/ ', ' '), json_extract(login_forge.spec, '$.url') || ' ') = 1
  AND EXISTS (
    SELECT 1 FROM json_each(login_forge.spec, '$.login.groups') AS granted
    WHERE granted.value IN ('editor', 'admin') AND granted.key IN (SELECT LOWER(value) FROM json_each(user.groups)))
"""
#: Selects a row if the repository ?3 of the project ?2 does not need the role of the user ?1.
IS_KEPT: Final = f"{KEPT} AND repository.project = ?2 AND repository.name = ?3"
#: Selects the ids of `KEPT`, and of the unfinished runs that their events and schedules have started. The unary `+`
#: keeps SQLite from using an index on `repository_id`, which would visit all finished runs too.
KEPT_WITH_RUNS: Final = f"""
WITH kept AS ({KEPT})
SELECT id FROM kept
UNION ALL SELECT id FROM run WHERE state IN ('pending', 'queued', 'running') AND +repository_id IN kept
  AND IIF(json_valid(started_by), json_extract(started_by, '$.kind') IN ('repository', 'schedule'), 0)
"""
#: Appends the project ?2 to the JSON list `demoted_in` of the user ?1, unless it is there already.
_NOTE_DEMOTION: Final = """
UPDATE user SET demoted_in = json_insert(demoted_in, '$[#]', ?2)
WHERE name = ?1 AND ?2 NOT IN (SELECT value FROM json_each(demoted_in))
"""


def is_kept(db: sqlite3.Connection, user: str, project: str, repository: str) -> bool:
    """Return whether a repository keeps running although `user`, who added it, has lost a role from a group."""
    return db.execute(IS_KEPT, (user, project, repository)).fetchone() is not None


def kept_ids(db: sqlite3.Connection, user: str) -> set[str]:
    """Return the ids of the repositories and runs that outlast the lapse of a user's roles."""
    return {one for (one,) in db.execute(KEPT_WITH_RUNS, (user,))}


def note_demotion(db: sqlite3.Connection, user: str, project: str) -> None:
    """Record that a user's role was lowered. Until they log in again, `KEPT` omits this project for them."""
    db.execute(_NOTE_DEMOTION, (user, project))
