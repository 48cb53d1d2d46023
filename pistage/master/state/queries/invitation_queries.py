"""Queries for agent join tokens ("invitations"), agent credentials, browser sessions and passwords.

A join token is valid only under the cluster token that it was created with, whose digest is in its column `token`.
Older masters left that column NULL, and `COALESCE(token, ?) = ?` accepts such a join token too. The column `once` is
"fresh" or "spent" for an agent that runs only one task, and NULL for any other.

The main tables are:

- `agent_invitation`: the join tokens. Two imported SQL expressions read such a row. `AGENTS_LEFT` is how many more
  agents can join with it. `IS_OPEN` is true if it is neither expired nor used up, and its creator's session or API
  token is still valid.
- `agent_credential`: the secret of each agent that has joined. `invitation` is the digest of its join token, from which
  `granted_name` and `labels` were copied.
- `agent`: the registered agents. An agent that has joined but never connected has no row.
- `token`: API tokens. This table is unrelated to the column `token` above.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core import limits
from pistage.core.machine.access.rows import CLOSED_TOKEN
from pistage.core.machine.cluster.invitations import AGENTS_LEFT, IS_OPEN
from pistage.master.state.database import Snapshot
from pistage.master.web.csrf import Login

ID_CHARS: Final = 12  # length of the digest prefix that serves as a join token's id


# --- join tokens -----------------------------------------------------------------------------------------------------

#: ?1 is the current time, which `IS_OPEN` reads, and ?2 the cluster token's digest. `maker` is the digest of the
#: credential that created the join token. If that was an API token, `maker_token` is its id.
_INVITATIONS: Final = f"""
SELECT digest, owner, ends_at, maker, (SELECT id FROM token WHERE token.digest = maker) AS maker_token,
  agents_max, {AGENTS_LEFT} AS agents_left, name, labels, projects, once,
  {IS_OPEN} AND COALESCE(token, ?2) = ?2 AS is_open
FROM agent_invitation ORDER BY ends_at, digest
"""


async def invitations(snapshot: Snapshot, now: int, token_digest: str) -> list[Row]:
    """Return all join tokens, with which agents join the cluster.

    The column `is_open` is true for tokens that are still usable. A join token is usable only under the cluster token
    that it was created with, and `token_digest` is the digest of the current cluster token.
    """
    return await snapshot.rows(_INVITATIONS, (now, token_digest))


#: `ORDER BY 3` sorts by the third result column, the name.
_JOINED: Final = """
SELECT invitation, agent_id, COALESCE(credential.name, agent.name, agent_id) AS name
FROM agent_credential AS credential LEFT JOIN agent ON agent.id = agent_id WHERE revoked_at IS NULL ORDER BY 3, agent_id
"""


async def joined_agents(snapshot: Snapshot) -> list[Row]:
    """Return the join token digest, id and name of each unrevoked agent that joined with a join token."""
    return await snapshot.rows(_JOINED)


_WITH_ID: Final = f"""
SELECT digest FROM (SELECT digest FROM agent_invitation UNION SELECT invitation FROM agent_credential)
WHERE substr(digest, 1, {ID_CHARS}) = ?
"""


async def invitation_with_id(snapshot: Snapshot, invitation_id: str) -> str | None:
    """Return the digest of the join token with this id, or None if the id is unknown.

    A deleted join token is still found if any agent joined the cluster with that token.
    """
    digest: str | None = await snapshot.value(_WITH_ID, (invitation_id,))
    return digest


# --- admitting an agent ----------------------------------------------------------------------------------------------

#: The parameters are digests: ?1 of the join token, ?2 of the agent's credential, and ?3 of the cluster token.
#: A known credential is enough, because an agent that has joined repeats its request if the response was lost, and its
#: join token may have been deleted by then.
_IS_KNOWN: Final = """
SELECT 1 FROM agent_invitation WHERE digest = ?1 AND COALESCE(token, ?3) = ?3
UNION ALL SELECT 1 FROM agent_credential WHERE digest = ?2
"""


async def is_known(snapshot: Snapshot, invitation: str, credential: str, token_digest: str) -> bool:
    """Return whether a joining agent has presented a known join token or a known agent credential.

    All three arguments are digests: `invitation` of the join token, `credential` of the agent's own secret, and
    `token_digest` of the current cluster token.
    """
    return await snapshot.row(_IS_KNOWN, (invitation, credential, token_digest)) is not None


async def is_enrollment_closed(snapshot: Snapshot, agent_id: str, token_digest: str) -> bool:
    """Return whether a new agent must be rejected because the cluster token can no longer add agents.

    The result is False for an agent that is already registered. `token_digest` is the digest of the current cluster
    token.
    """
    # Under the key `CLOSED_TOKEN`, `meta` holds the digest of the cluster token that new agents may not use.
    sql = "SELECT 1 FROM meta WHERE key = ? AND value = ? AND NOT EXISTS (SELECT 1 FROM agent WHERE id = ?)"
    return await snapshot.row(sql, (CLOSED_TOKEN, token_digest, agent_id)) is not None


#: ?1 is the agent's id. `revoked_at IS NOT NULL` is 1 for a revoked credential and 0 for a valid one. The MIN is
#: therefore 1 only if the agent has credentials and all of them are revoked.
_HAS_WORK_LEFT: Final = """
SELECT 1 FROM attempt WHERE agent_id = ?1 AND state IN ('queued', 'running')
AND (SELECT MIN(revoked_at IS NOT NULL) FROM agent_credential WHERE agent_id = ?1)
"""


async def is_revoked_with_work(snapshot: Snapshot, agent_id: str) -> bool:
    """Return whether an agent still has unfinished attempts although all its credentials are revoked."""
    return await snapshot.row(_HAS_WORK_LEFT, (agent_id,)) is not None


#: ?1 is the name or id to look for, and ?2 the id of the agent to ignore. The second part finds agents that have
#: joined, but have no row in `agent`.
_IS_NAME_OF_OTHER: Final = """
SELECT EXISTS (SELECT 1 FROM agent WHERE ?1 IN (id, name) AND id != ?2)
OR EXISTS (SELECT 1 FROM agent_credential WHERE (agent_id = ?1 OR name = ?1) AND agent_id != ?2 AND revoked_at IS NULL)
"""


async def is_name_of_other_agent(snapshot: Snapshot, word: str, agent_id: str) -> bool:
    """Return whether `word` is the name or id of any agent other than `agent_id`, connected or not."""
    return bool(await snapshot.value(_IS_NAME_OF_OTHER, (word, agent_id)))


#: A granted name (?2) is reserved for its agent even before that agent has joined or connected. ?1 is the current time,
#: which `IS_OPEN` reads.
_IS_NAME_RESERVED: Final = f"""
SELECT EXISTS (SELECT 1 FROM agent_invitation WHERE name = ?2 AND {IS_OPEN})
OR EXISTS (SELECT 1 FROM agent_credential WHERE granted_name = ?2 AND revoked_at IS NULL)
"""


async def is_name_reserved(snapshot: Snapshot, name: str, now: int) -> bool:
    """Return whether a valid join token or agent credential was issued for this agent name."""
    return bool(await snapshot.value(_IS_NAME_RESERVED, (now, name)))


# --- agent credentials -----------------------------------------------------------------------------------------------


async def has_credential(snapshot: Snapshot, agent_id: str) -> bool:
    """Return whether an agent has ever joined with a join token."""
    return await snapshot.row("SELECT 1 FROM agent_credential WHERE agent_id = ?", (agent_id,)) is not None


async def credential(snapshot: Snapshot, digest: str) -> Row | None:
    """Look up an agent's credential by the digest of its secret, or return None if there is no match.

    The row has the agent (`agent_id`), the time of any revocation (`revoked_at`) and `once`. `granted_from` is the log
    index at which the agent was granted its name and labels, or NULL if it joined under older masters.
    """
    return await snapshot.row(
        "SELECT agent_id, revoked_at, granted_from, once FROM agent_credential WHERE digest = ?", (digest,)
    )


async def credentials_of(snapshot: Snapshot, agent_id: str) -> dict[str, bool]:
    """Map the digest of each of an agent's credentials to whether it is valid. Revoked credentials come last."""
    # `ORDER BY 2` sorts by the second result column, the validity.
    sql = "SELECT digest, revoked_at IS NULL FROM agent_credential WHERE agent_id = ? ORDER BY 2 DESC, digest"
    return {digest: bool(is_valid) for digest, is_valid in await snapshot.rows(sql, (agent_id,))}


#: Each COALESCE prefers the credential's own column. A credential that older masters created
#: (`granted_from IS NULL`) has no name or labels until `AdoptAdmissions` upgrades it. The fallbacks are then the name
#: and labels that the agent last registered with: `agent.name`, and the labels in the JSON column `agent.info`.
_GRANT: Final = """
SELECT granted_name, once,
  COALESCE(credential.name, CASE WHEN granted_from IS NULL THEN agent.name END) AS name,
  COALESCE(labels, CASE WHEN json_valid(info) THEN json_extract(info, '$.labels') END, '{}') AS labels
FROM agent_credential AS credential LEFT JOIN agent ON agent.id = credential.agent_id
WHERE digest = ? AND revoked_at IS NULL
"""


async def grant(snapshot: Snapshot, credential: str) -> Row | None:
    """Return the name and labels that an agent was granted when it joined.

    `credential` is the digest of the agent's secret. Return None if it is unknown or revoked.

    In the row, `granted_name` is the name that the join token specifies, if any. `name` is the name that the agent
    actually got, and is NULL until its first connection.
    """
    return await snapshot.row(_GRANT, (credential,))


#: The next three are conditions on a row of `agent_credential`. Its `at` is when it was last marked as in use.
_IS_REGISTERED: Final = "agent_id IN (SELECT id FROM agent)"
#: It is valid, and was last marked by the time `seen_before`, which is the parameter.
_NEEDS_NEW_MARK: Final = "revoked_at IS NULL AND at <= ?"
#: It was last marked by `obsolete_before`, and its join token is gone or has expired by `now`. Both are parameters.
_IS_OBSOLETE: Final = "at <= ? AND invitation NOT IN (SELECT digest FROM agent_invitation WHERE ends_at > ?)"
#: The last parameter is the size of the batch.
_TO_REFRESH = f"""
SELECT digest, {_IS_REGISTERED} AS is_known FROM agent_credential
WHERE CASE WHEN {_IS_REGISTERED} THEN {_NEEDS_NEW_MARK}
  ELSE {_IS_OBSOLETE} END
ORDER BY at, digest LIMIT ?
"""


async def credentials_to_refresh(snapshot: Snapshot, now: int, *, seen_before: int) -> list[Row]:
    """Return a batch of agent credentials that must be either marked as still in use or deleted.

    If a row's `is_known` is true, the credential belongs to a registered agent and was last marked at or before the
    time `seen_before`. Otherwise the credential is obsolete and should be deleted.
    """
    obsolete_before = now - limits.CREDENTIAL_KEPT_MS
    return await snapshot.rows(_TO_REFRESH, (seen_before, obsolete_before, now, limits.CREDENTIALS_REFRESHED_AT_ONCE))


_IS_ADOPTION_DUE: Final = """
SELECT EXISTS (SELECT 1 FROM agent_invitation WHERE token IS NOT ?)
OR EXISTS (SELECT 1 FROM agent_credential WHERE granted_from IS NULL)
"""


async def is_adoption_due(snapshot: Snapshot, token_digest: str) -> bool:
    """Return whether any stored join token or agent credential is in an outdated form.

    If so, the leader must propose the Raft command `AdoptAdmissions`, which handles three cases:

    - It deletes the join tokens of any cluster token but the current one, whose digest is `token_digest`.
    - It links the join tokens that older masters created to the current cluster token.
    - It upgrades the credentials that older masters created.
    """
    return bool(await snapshot.value(_IS_ADOPTION_DUE, (token_digest,)))


# --- users' passwords, browser sessions and login links --------------------------------------------------------------


async def password_of(snapshot: Snapshot, user: str) -> str | None:
    """Return a local user's password hash, or None if there is none."""
    row = await snapshot.row("SELECT password FROM user WHERE name = ? AND kind = 'local'", (user,))
    return None if row is None else row["password"]


async def login(snapshot: Snapshot, digest: str) -> Login | None:
    """Return a browser session, even if it has expired, or None if there is none."""
    row = await snapshot.row("SELECT owner, used_at, ends_at FROM login WHERE digest = ?", (digest,))
    return None if row is None else Login(**row)


async def login_link_owner(snapshot: Snapshot, digest: str, now: int) -> str | None:
    """Return the user that a login link belongs to, or None if the link does not exist or has expired."""
    row = await snapshot.row("SELECT owner FROM login_link WHERE digest = ? AND ends_at > ?", (digest, now))
    return None if row is None else str(row["owner"])


_HAS_ENDED: Final = """
SELECT EXISTS (SELECT 1 FROM login WHERE ends_at <= ?) OR EXISTS (SELECT 1 FROM login_link WHERE ends_at <= ?)
"""


async def has_ended_logins(snapshot: Snapshot, now: int) -> bool:
    """Return whether any browser session or login link has expired."""
    return bool(await snapshot.value(_HAS_ENDED, (now, now)))
