"""Queries for who is let in: invitations and credentials of agents, and logins of browsers."""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core import limits
from pistage.core.machine.access.rows import CLOSED_TOKEN
from pistage.core.machine.cluster.invitations import AGENTS_LEFT, IS_OPEN
from pistage.master.state.database import Snapshot
from pistage.master.web.csrf import Login

ID_CHARS: Final = 12  # of its digest, by which people name an invitation


async def invitations(snapshot: Snapshot, now: int, token_digest: str) -> list[Row]:
    """Every invitation. One that was made with another token than this one is not open."""
    return await snapshot.rows(_INVITATIONS, (now, token_digest))


async def joined_agents(snapshot: Snapshot) -> list[Row]:
    """Digest of the invitation, id and name of each agent that came by one and is not revoked."""
    return await snapshot.rows(_JOINED)


async def invitation_with_id(snapshot: Snapshot, invitation_id: str) -> str | None:
    """The digest of an invitation that exists, or by which agents came."""
    digest: str | None = await snapshot.value(_WITH_ID, (invitation_id,))
    return digest


async def is_known(snapshot: Snapshot, invitation: str, credential: str, token_digest: str) -> bool:
    """Whether there is such an invitation, or such a credential already. Both are given as digests."""
    return await snapshot.row(_IS_KNOWN, (invitation, credential, token_digest)) is not None


async def has_credential(snapshot: Snapshot, agent_id: str) -> bool:
    """Whether the agent ever came by an invitation."""
    return await snapshot.row("SELECT 1 FROM agent_credential WHERE agent_id = ?", (agent_id,)) is not None


async def is_revoked_with_work(snapshot: Snapshot, agent_id: str) -> bool:
    """Whether all credentials of the agent are revoked, and it still has attempts."""
    return await snapshot.row(_HAS_WORK_LEFT, (agent_id,)) is not None


async def login_link_owner(snapshot: Snapshot, digest: str, now: int) -> str | None:
    """Whom the link with this digest logs in; None if there is none, or if it has ended."""
    row = await snapshot.row("SELECT owner FROM login_link WHERE digest = ? AND ends_at > ?", (digest, now))
    return None if row is None else str(row["owner"])


async def password_of(snapshot: Snapshot, user: str) -> str | None:
    """The hash of the password of a local user, if there is one."""
    row = await snapshot.row("SELECT password FROM user WHERE name = ? AND kind = 'local'", (user,))
    return None if row is None else row["password"]


#: Who was let in asks again if the answer was lost, and maybe only after the invitation is gone.
_IS_KNOWN: Final = """
SELECT 1 FROM agent_invitation WHERE digest = ?1 AND COALESCE(token, ?3) = ?3
UNION ALL SELECT 1 FROM agent_credential WHERE digest = ?2
"""
_INVITATIONS: Final = f"""
SELECT digest, owner, ends_at, maker, (SELECT id FROM token WHERE token.digest = maker) AS maker_token,
  agents_max, {AGENTS_LEFT} AS agents_left, name, labels, projects, once,
  {IS_OPEN} AND COALESCE(token, ?2) = ?2 AS is_open
FROM agent_invitation ORDER BY ends_at, digest
"""
_JOINED: Final = """
SELECT invitation, agent_id, COALESCE(credential.name, agent.name, agent_id) AS name
FROM agent_credential AS credential LEFT JOIN agent ON agent.id = agent_id WHERE revoked_at IS NULL ORDER BY 3, agent_id
"""
_WITH_ID: Final = f"""
SELECT digest FROM (SELECT digest FROM agent_invitation UNION SELECT invitation FROM agent_credential)
WHERE substr(digest, 1, {ID_CHARS}) = ?
"""
_HAS_WORK_LEFT: Final = """
SELECT 1 FROM attempt WHERE agent_id = ?1 AND state IN ('queued', 'running')
AND (SELECT MIN(revoked_at IS NOT NULL) FROM agent_credential WHERE agent_id = ?1)
"""


async def is_shut_out(snapshot: Snapshot, agent_id: str, token_digest: str) -> bool:
    """Whether the cluster's token admits no new agents, and this one is not listed."""
    sql = "SELECT 1 FROM meta WHERE key = ? AND value = ? AND NOT EXISTS (SELECT 1 FROM agent WHERE id = ?)"
    return await snapshot.row(sql, (CLOSED_TOKEN, token_digest, agent_id)) is not None


async def is_anothers(snapshot: Snapshot, word: str, agent_id: str) -> bool:
    """Whether this is the name or the id of any agent but that one, connected or not."""
    return bool(await snapshot.value(_IS_ANOTHERS, (word, agent_id)))


_IS_ANOTHERS: Final = """
SELECT EXISTS (SELECT 1 FROM agent WHERE ?1 IN (id, name) AND id != ?2)
OR EXISTS (SELECT 1 FROM agent_credential WHERE (agent_id = ?1 OR name = ?1) AND agent_id != ?2 AND revoked_at IS NULL)
"""


async def credential(snapshot: Snapshot, digest: str) -> Row | None:
    """`agent_id`, `revoked_at`, `granted_from` and `once` of a credential."""
    return await snapshot.row(
        "SELECT agent_id, revoked_at, granted_from, once FROM agent_credential WHERE digest = ?", (digest,)
    )


async def credentials_of(snapshot: Snapshot, agent_id: str) -> dict[str, bool]:
    """The digests of an agent's credentials, each with whether it is valid. Revoked ones come last."""
    sql = "SELECT digest, revoked_at IS NULL FROM agent_credential WHERE agent_id = ? ORDER BY 2 DESC, digest"
    return {digest: bool(is_valid) for digest, is_valid in await snapshot.rows(sql, (agent_id,))}


async def credentials_to_refresh(snapshot: Snapshot, now: int, *, seen_before: int) -> list[Row]:
    """Some credentials of listed agents (`is_known`) that were last seen then, and some that nobody needs any more."""
    bounds = (seen_before, now - limits.CREDENTIAL_KEPT_MS, now)
    return await snapshot.rows(_TO_REFRESH, (*bounds, limits.CREDENTIALS_REFRESHED_AT_ONCE))


async def is_adoption_due(snapshot: Snapshot, token_digest: str) -> bool:
    """Whether there are invitations of another token, or credentials that an older master admitted."""
    return bool(await snapshot.value(_IS_ADOPTION_DUE, (token_digest,)))


async def grant(snapshot: Snapshot, credential: str) -> Row | None:
    """The name and the labels that a credential grants; None if it is revoked."""
    return await snapshot.row(_GRANT, (credential,))


async def is_promised(snapshot: Snapshot, name: str, now: int) -> bool:
    """Whether an open invitation or a valid credential grants this name."""
    return bool(await snapshot.value(_IS_PROMISED, (now, name)))


_TO_REFRESH = """
SELECT digest, agent_id IN (SELECT id FROM agent) AS is_known FROM agent_credential
WHERE CASE WHEN agent_id IN (SELECT id FROM agent) THEN revoked_at IS NULL AND at <= ?
  ELSE at <= ? AND invitation NOT IN (SELECT digest FROM agent_invitation WHERE ends_at > ?) END
ORDER BY at, digest LIMIT ?
"""
_IS_ADOPTION_DUE: Final = """
SELECT EXISTS (SELECT 1 FROM agent_invitation WHERE token IS NOT ?)
OR EXISTS (SELECT 1 FROM agent_credential WHERE granted_from IS NULL)
"""
#: Until its credential is adopted, an agent that older masters admitted has what it was last registered with.
_GRANT: Final = """
SELECT granted_name, once,
  COALESCE(credential.name, CASE WHEN granted_from IS NULL THEN agent.name END) AS name,
  COALESCE(labels, CASE WHEN json_valid(info) THEN json_extract(info, '$.labels') END, '{}') AS labels
FROM agent_credential AS credential LEFT JOIN agent ON agent.id = credential.agent_id
WHERE digest = ? AND revoked_at IS NULL
"""
#: A name is kept for the agent that it is granted to, also before that has joined, or connected.
_IS_PROMISED: Final = f"""
SELECT EXISTS (SELECT 1 FROM agent_invitation WHERE name = ?2 AND {IS_OPEN})
OR EXISTS (SELECT 1 FROM agent_credential WHERE granted_name = ?2 AND revoked_at IS NULL)
"""


async def login(snapshot: Snapshot, digest: str) -> Login | None:
    """The login of a browser, even if it has ended."""
    row = await snapshot.row("SELECT owner, used_at, ends_at FROM login WHERE digest = ?", (digest,))
    return None if row is None else Login(**row)


async def has_ended_logins(snapshot: Snapshot, now: int) -> bool:
    """Whether there is a login or a link that has ended."""
    return bool(await snapshot.value(_HAS_ENDED, (now, now)))


_HAS_ENDED: Final = """
SELECT EXISTS (SELECT 1 FROM login WHERE ends_at <= ?) OR EXISTS (SELECT 1 FROM login_link WHERE ends_at <= ?)
"""
