"""The actor of a run: the person who started it, as conditions, variables and notifications name them.

In a run of a repository, the actor is a login at the Git provider. Pistage user names are another namespace, so a user
without a known login gets a suffix that no login can have. A retry keeps the actor, as a re-run does on GitHub.
"""

from __future__ import annotations

import json
from typing import Final

from pistage.core.machine.access.linked_accounts import provider_of
from pistage.master.state.database import Snapshot

_NO_LOGIN: Final = "[pistage]"
_FORGE: Final = """
SELECT repository.id, json_extract(forge.spec, '$.url') AS url FROM repository
JOIN forge ON forge.project = repository.project AND forge.name = repository.forge
WHERE repository.project = ? AND repository.name = ?
"""
_FORGES: Final = """
SELECT json_extract(forge.spec, '$.url'), json_group_array(repository.id), json_group_array(repository.name)
FROM repository JOIN forge ON forge.project = repository.project AND forge.name = repository.forge
WHERE repository.project = ? GROUP BY 1
"""
# The provider's latest report about a linked id comes first, because logins can change. Logins from single sign-on do
# not count, because they include claims that users can edit, such as a nickname. Neither do those of links
# that users made themselves.
_LOGIN: Final = """
WITH link AS (
  SELECT account_id, login, is_self, at FROM linked_account WHERE user = ?1 AND provider = ?2
), sso AS (
  SELECT substr(subject, instr(subject, ' ') + 1) AS account_id FROM user
  WHERE name = ?1 AND rtrim(lower(substr(subject, 1, instr(subject, ' ') - 1)), '/') = ?2
)
SELECT login FROM (
  SELECT json_extract(account, '$.login') AS login, 1 AS is_reported, at FROM push
  WHERE repository_id IN (SELECT value FROM json_each(?3)) AND json_valid(account)
  AND json_extract(account, '$.id') IN (
    SELECT account_id FROM link WHERE account_id != '' UNION SELECT account_id FROM sso)
  UNION ALL SELECT login, 0, at FROM link WHERE NOT is_self AND account_id NOT IN (SELECT account_id FROM sso)
) WHERE login != '' ORDER BY is_reported DESC, at DESC, login LIMIT 1
"""
# Only a cluster administrator chooses the name of a local user. The link of any user can contradict it.
_IS_NAMESAKE: Final = """
SELECT 1 FROM user WHERE name = ?1 AND kind = 'local' AND NOT EXISTS (
  SELECT 1 FROM linked_account WHERE provider = ?2 AND NOT (user = ?1 AND is_self)
  AND (user = ?1 OR login = ?1 OR account_id != '' AND account_id IN (
    SELECT json_extract(account, '$.id') FROM push
    WHERE repository_id IN (SELECT value FROM json_each(?3)) AND json_valid(account)
    AND lower(json_extract(account, '$.login')) = ?1)))
"""
_ACTOR: Final = """
WITH RECURSIVE chain (id, retry_of) AS (
  SELECT id, retry_of FROM run WHERE id = ?
  UNION SELECT run.id, run.retry_of FROM run JOIN chain ON run.id = chain.retry_of
)
SELECT COALESCE(
  MAX(NULLIF(IIF(json_valid(plan), json_extract(plan, '$.git.sender'), ''), '')),
  MAX(IIF(json_extract(started_by, '$.kind') = 'api', owner, NULL)), '')
FROM chain JOIN run ON run.id = chain.id
"""


async def login_of(snapshot: Snapshot, project: str, repository: str, user: str) -> str:
    """Return the name of `user` as an actor in the runs of a repository, or `user` itself if `repository` is "".

    A linked account gives a user their login. Without one, only the name of a local user counts as a login, because
    users can influence the names that come from single sign-on.
    """
    if not repository:
        return user
    repository_id, url = await snapshot.row(_FORGE, (project, repository)) or ("", "")
    return await _login_at(snapshot, user, url, json.dumps([repository_id])) or user + _NO_LOGIN


async def logins_of(snapshot: Snapshot, project: str, user: str) -> dict[str, str]:
    """Return the user's login in each repository of a project where it is known, by the rules of `login_of`."""
    logins: dict[str, str] = {}
    for url, repository_ids, names in await snapshot.rows(_FORGES, (project,)):
        if login := await _login_at(snapshot, user, url, repository_ids):
            logins |= dict.fromkeys(json.loads(names), login)
    return logins


async def actor_of(snapshot: Snapshot, run_id: str) -> str:
    """Return who started a run, or the run that it retries. Return "" if a trigger did, or if the person is unknown."""
    return str(await snapshot.value(_ACTOR, (run_id,)))


async def _login_at(snapshot: Snapshot, user: str, url: str, repository_ids: str) -> str | None:
    """Return a user's login at the provider `url`, using the pushes to a JSON list of its repositories."""
    asked = (user, provider_of(url), repository_ids)
    if login := url and await snapshot.value(_LOGIN, asked):
        return str(login)
    return user if await snapshot.value(_IS_NAMESAKE, asked) else None
