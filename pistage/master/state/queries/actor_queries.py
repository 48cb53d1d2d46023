"""The actor of a run: the person who started it, as conditions, variables and notifications name them.

In a run of a repository, the actor is a login at the Git provider. Pistage user names are another namespace, so a user
without a known login gets a suffix that no login can have. A retry keeps the actor, as a re-run does on GitHub.

A user's login at a provider is the first of these that exists:

1. The login that the provider last reported in a push by one of the user's account ids (`_REPORTED_LOGINS`).
2. The login in the latest link that someone else made for the user (`_LINKED_LOGINS`).
3. The name of a local user, unless a linked account contradicts it (`_IS_NAME_A_LOGIN`).

See "The actor" in docs/guides/manual-runs.md.
"""

from __future__ import annotations

import json
from typing import Final

from pistage.core.machine.access.linked_accounts import provider_of
from pistage.master.state.database import Snapshot

_NO_LOGIN: Final = "[pistage]"  # the suffix for a user without a known login, as in `ann[pistage]`
_NO_PROVIDER: Final = ("", "")  # stands in for the row of `_FORGE` if a repository has no Git provider
# The id of one repository, and the URL of its Git provider.
_FORGE: Final = """
SELECT repository.id, json_extract(forge.spec, '$.url') AS url FROM repository
JOIN forge ON forge.project = repository.project AND forge.name = repository.forge
WHERE repository.project = ? AND repository.name = ?
"""
# The URL of each Git provider of a project, with JSON lists of the ids and of the names of its repositories.
_FORGES: Final = """
SELECT json_extract(forge.spec, '$.url'), json_group_array(repository.id), json_group_array(repository.name)
FROM repository JOIN forge ON forge.project = repository.project AND forge.name = repository.forge
WHERE repository.project = ? GROUP BY 1
"""

# The following fragments make up the queries `_LOGIN` and `_IS_NAME_A_LOGIN`. In all of them, ?1 is the user's name,
# ?2 is the provider's URL, and ?3 is a JSON list of repository ids.
# The table `link` is the result of `_LINKS`, and the table `sso` is the result of `_SSO_ACCOUNT`. The WITH clause of
# `_LOGIN` defines both.

# True for a push to one of the repositories, if the pusher is known. `account` is JSON with an `id` and a `login`.
_IS_PUSH_WITH_ACCOUNT: Final = "repository_id IN (SELECT value FROM json_each(?3)) AND json_valid(account)"
# The user's linked accounts at the provider. `is_self` marks a link that the user made themselves.
_LINKS: Final = "SELECT account_id, login, is_self, at FROM linked_account WHERE user = ?1 AND provider = ?2"
# The user's account id, if the provider is also their single sign-on issuer. A `subject` is "ISSUER ACCOUNT_ID", such
# as "https://git.example.com/ 42". The issuer is compared in lower case and without trailing slashes.
_SSO_ACCOUNT: Final = """
SELECT substr(subject, instr(subject, ' ') + 1) AS account_id FROM user
WHERE name = ?1 AND rtrim(lower(substr(subject, 1, instr(subject, ' ') - 1)), '/') = ?2
"""
# The logins in the pushes by any of the user's account ids. These come first, because a login can change after it was
# linked.
_REPORTED_LOGINS: Final = f"""
SELECT json_extract(account, '$.login') AS login, 1 AS is_reported, at FROM push
WHERE {_IS_PUSH_WITH_ACCOUNT} AND json_extract(account, '$.id') IN (
  SELECT account_id FROM link WHERE account_id != '' UNION SELECT account_id FROM sso)
"""
# The logins in the links that someone else made for the user. The account from single sign-on is left out, because its
# logins include claims that users can edit, such as a nickname.
_LINKED_LOGINS: Final = """
SELECT login, 0 AS is_reported, at FROM link WHERE NOT is_self AND account_id NOT IN (SELECT account_id FROM sso)
"""
_LOGIN: Final = f"""
WITH link AS ({_LINKS}), sso AS ({_SSO_ACCOUNT})
SELECT login FROM ({_REPORTED_LOGINS} UNION ALL {_LINKED_LOGINS})
WHERE login != '' ORDER BY is_reported DESC, at DESC, login LIMIT 1
"""
# The ids of the accounts that have pushed with the user's name as their login.
_IDS_PUSHING_AS_NAME: Final = f"""
SELECT json_extract(account, '$.id') FROM push
WHERE {_IS_PUSH_WITH_ACCOUNT} AND lower(json_extract(account, '$.login')) = ?1
"""
# Selects the links that speak against taking the user name `ann` for the login `ann`. Such a link does one of these:
# - It gives the user `ann` an account, which then determines her login.
# - It gives any user the login `ann`.
# - It gives any user the id of an account that has pushed as `ann`.
# Links that `ann` made for herself are ignored.
_CONTRADICTING_LINKS: Final = f"""
SELECT 1 FROM linked_account WHERE provider = ?2 AND NOT (user = ?1 AND is_self)
AND (user = ?1 OR login = ?1 OR (account_id != '' AND account_id IN ({_IDS_PUSHING_AS_NAME})))
"""
# The name of a local user can count as a login, because only a cluster administrator chooses it.
_IS_NAME_A_LOGIN: Final = f"""
SELECT 1 FROM user WHERE name = ?1 AND kind = 'local' AND NOT EXISTS ({_CONTRADICTING_LINKS})
"""

# The login in a run's Git context, and the user who started a run through the API. Each is NULL if there is none.
_SENDER: Final = "NULLIF(IIF(json_valid(plan), json_extract(plan, '$.git.sender'), ''), '')"
_API_USER: Final = "IIF(json_extract(started_by, '$.kind') = 'api', owner, NULL)"
# `chain` is a run and all the runs that it retries. MAX picks a value that is not NULL from among them.
_ACTOR: Final = f"""
WITH RECURSIVE chain (id, retry_of) AS (
  SELECT id, retry_of FROM run WHERE id = ?
  UNION SELECT run.id, run.retry_of FROM run JOIN chain ON run.id = chain.retry_of
)
SELECT COALESCE(MAX({_SENDER}), MAX({_API_USER}), '') FROM chain JOIN run ON run.id = chain.id
"""


async def login_of(snapshot: Snapshot, project: str, repository: str, user: str) -> str:
    """Return the name of `user` as an actor in the runs of a repository, or `user` itself if `repository` is "".

    A linked account gives a user their login. Without one, only the name of a local user counts as a login, because
    users can influence the names that come from single sign-on.
    """
    if not repository:
        return user
    repository_id, url = await snapshot.row(_FORGE, (project, repository)) or _NO_PROVIDER
    login = await _login_at(snapshot, user, url, json.dumps([repository_id]))
    return login or user + _NO_LOGIN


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
    parameters = (user, provider_of(url), repository_ids)
    login = await snapshot.value(_LOGIN, parameters) if url else None
    if login:
        return str(login)
    return user if await snapshot.value(_IS_NAME_A_LOGIN, parameters) else None
