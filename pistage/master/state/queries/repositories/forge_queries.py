"""Queries for Git providers ("forges")."""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from pistage.core import codec
from pistage.core.machine.access.linked_accounts import place_of
from pistage.core.repositories.settings import Repository
from pistage.master.state.database import Snapshot

_LISTED: Final = """
SELECT name, owner, at, spec,
       (SELECT COUNT(*) FROM repository WHERE project = forge.project AND forge = forge.name) AS repositories
FROM forge WHERE project = ? AND name > ? ORDER BY name LIMIT ?
"""
# Selects each account ID at a provider, with a JSON list of its logins. ?1 is the provider's URL, ?2 that URL without
# its scheme, and ?3 the row limit.
# - The first inner SELECT finds the accounts that are linked to users.
# - The second finds the users who log in through the provider. Their `subject` is "URL ID" or "URL/ ID". They are all
#   merged into one row with the ID '' and no logins, which only shows that such users exist.
# - Accounts with logins sort first, because `logins = '[]'` is 0 for them. Then the newest come first.
_ACCOUNTS_AT: Final = """
SELECT account_id, json_group_array(DISTINCT login) FILTER (WHERE account_id != '' AND login != '') AS logins FROM (
  SELECT account_id, login, at FROM linked_account WHERE provider IN ('https://' || ?2, 'http://' || ?2)
  UNION ALL SELECT '', '', at FROM user WHERE INSTR(subject, ?1 || ' ') = 1 OR INSTR(subject, ?1 || '/ ') = 1
) GROUP BY account_id ORDER BY logins = '[]', MAX(at) DESC, account_id LIMIT ?3
"""


async def forges(snapshot: Snapshot, project: str, after: str, count: int) -> list[Row]:
    """Return a page of a project's Git providers, ordered by name, each with its number of repositories."""
    return await snapshot.rows(_LISTED, (project, after, count))


async def in_use(snapshot: Snapshot) -> list[Row]:
    """Return the project, name, settings and time of the last change of each Git provider that has repositories."""
    sql = """
    SELECT project, name, spec, at FROM forge WHERE (project, name) IN (SELECT project, forge FROM repository)
    ORDER BY project, name
    """
    return await snapshot.rows(sql)


async def every(snapshot: Snapshot) -> list[Row]:
    """Return the project, name and settings of each Git provider."""
    return await snapshot.rows("SELECT project, name, spec FROM forge ORDER BY project, name")


async def with_due_hooks(snapshot: Snapshot) -> list[Row]:
    """Return the project and name of each Git provider with webhooks that are yet to be renewed."""
    sql = """
    SELECT DISTINCT project, forge FROM repository WHERE json_extract(spec, '$.hook_state') = 'due'
    ORDER BY project, forge
    """
    return await snapshot.rows(sql)


async def with_login(snapshot: Snapshot) -> Row | None:
    """Return the project and name of the Git provider with which users log in, or None."""
    sql = "SELECT project, name FROM forge WHERE json_extract(spec, '$.login.groups') != '{}' ORDER BY project, name"
    return await snapshot.row(sql)


async def accounts_at(snapshot: Snapshot, url: str, count: int) -> dict[str, list[str]]:
    """Map the IDs of up to `count` of the users' accounts at the provider `url` to their known logins.

    Accounts with logins come first. The ID "" has no logins, and stands for all users who log in through the provider.
    """
    url_without_scheme = place_of(url)
    rows = await snapshot.rows(_ACCOUNTS_AT, (url, url_without_scheme, count))
    return {account_id: json.loads(logins) for account_id, logins in rows}


async def with_patterns(snapshot: Snapshot) -> list[Row]:
    """Return the project and name of each Git provider that follows repositories by patterns of their names."""
    sql = "SELECT project, name FROM forge WHERE json_array_length(spec, '$.followed') ORDER BY project, name"
    return await snapshot.rows(sql)


async def named(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """Return the settings of the named Git provider, or None."""
    return await snapshot.row("SELECT spec FROM forge WHERE project = ? AND name = ?", (project, name))


async def repository_with_app(snapshot: Snapshot, repository_id: str | None) -> Repository | None:
    """Return a repository's settings if its Git provider is registered with a GitHub App, otherwise None."""
    sql = """
    SELECT repository.spec FROM repository
    JOIN forge ON (forge.project, forge.name) = (repository.project, repository.forge)
    WHERE repository.id = ? AND json_extract(forge.spec, '$.app_id') != ''
    """
    spec = await snapshot.value(sql, (repository_id,))
    if spec is None:
        return None
    settings: Repository = codec.from_json(Repository, spec)
    return settings
