"""Finds the repositories that belong to an organization, and so keep running when their owner's role lapses.

For example, Ada logs in through GitHub, and is an editor because she is in a group of the organization `acme`. She adds
the repository `acme/shop`. If she does not log in for a long time, her role lapses (expires), because the cluster
cannot know whether she is still in the group. Normally, that stops the repositories that she added. But `acme/shop` is
"kept": it continues to run, because the organization, and not Ada, decides who can push to it.

The queries derive everything from the current settings. No cleanup is needed here when a user is removed or demoted,
or when the groups that may log in are changed.
"""

from __future__ import annotations

import sqlite3
from typing import Final

#: The FROM and WHERE clauses that find the repositories of organizations whose members can log in to Pistage.
#:
#: - A "forge" is a Git provider. `login_forge` is the provider through which users log in, and `forge` is the provider
#:   that hosts the repository. Both must have the same URL.
#: - The test of `standing` excludes a repository that was replaced by another one, or transferred to another owner.
#: - `organization_ids` maps the organizations that can log in to their IDs, such as {"acme": "123"}. One entry must
#:   have the repository's organization ID, and its name must start the repository's path, as in `acme/shop`.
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
#: Selects the ids of the repositories that keep running if the role of the user named ?1 lapses. Each belongs to an
#: organization that can log in. In addition:
#:
#: - No admin has demoted the user in the repository's project since the user's last login (`demoted_in`).
#: - The user logs in at `login_forge`. `user.subject` is like "https://github.com 42", and `INSTR(…) = 1` tests that it
#:   starts with the provider's URL. `REPLACE` first removes any trailing slash from the URL in the subject.
#: - At the last login, the user was in a group to which the login settings grant the role editor or admin.
KEPT: Final = f"""
SELECT repository.id FROM user CROSS JOIN {_OF_ORGANIZATION}
  AND user.name = ?1 AND repository.project NOT IN (SELECT value FROM json_each(user.demoted_in))
  AND INSTR(REPLACE(user.subject, '/ ', ' '), json_extract(login_forge.spec, '$.url') || ' ') = 1
  AND EXISTS (
    SELECT 1 FROM json_each(login_forge.spec, '$.login.groups') AS granted
    WHERE granted.value IN ('editor', 'admin') AND granted.key IN (SELECT LOWER(value) FROM json_each(user.groups)))
"""
#: Selects a row if one repository is kept. ?1 is the user's name, ?2 the project, and ?3 the repository's name.
IS_KEPT: Final = f"{KEPT} AND repository.project = ?2 AND repository.name = ?3"
#: Selects the ids of the repositories that are kept for the user named ?1, and the ids of the unfinished runs that Git
#: events or schedules of those repositories have started. `IIF` skips runs whose `started_by` is not JSON. The unary
#: `+` keeps SQLite from using an index on `repository_id`, which would visit all finished runs too.
KEPT_WITH_RUNS: Final = f"""
WITH kept AS ({KEPT})
SELECT id FROM kept
UNION ALL SELECT id FROM run WHERE state IN ('pending', 'queued', 'running') AND +repository_id IN kept
  AND IIF(json_valid(started_by), json_extract(started_by, '$.kind') IN ('repository', 'schedule'), 0)
"""
#: Appends the project ?2 to the JSON list `demoted_in` of the user ?1, unless it is there already. The JSON path
#: `$[#]` means the end of the list.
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
