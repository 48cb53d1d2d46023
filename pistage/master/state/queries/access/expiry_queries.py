"""Queries for the tokens, join tokens and CA certificates whose expiry could stop runs."""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core.machine.cluster.invitations import IS_OPEN
from pistage.master.state.database import Snapshot

# Selects tokens that expire after the time ?1, and at or before the time ?2. ?3 is a user's name.
_USED_TOKENS: Final = """
SELECT id, token.name, user, project, made_at, ends_at, kind
FROM token JOIN user ON user.name = token.user
WHERE ends_at > ?1 AND ends_at <= ?2 AND used_at IS NOT NULL AND (kind = 'service' OR user = ?3)
ORDER BY ends_at, id
"""
# The parameter is the current time, for `IS_OPEN`. `maker` is the digest of the credential that created a join token.
# - `ends_at` is the join token's own expiry, or that of the API token that created it if that is earlier.
# - `used_at` is the time of its first use. It stands in for the time of its creation, which the state does not record.
# - NOT EXISTS leaves out the join tokens that a browser session (`login`) created.
# - `ORDER BY 2` sorts by the computed `ends_at`.
_USED_JOIN_TOKENS: Final = f"""
SELECT digest,
  MIN(ends_at, COALESCE((SELECT token.ends_at FROM token WHERE token.digest = maker), ends_at)) AS ends_at,
  (SELECT MIN(at) FROM agent_credential WHERE invitation = agent_invitation.digest) AS used_at
FROM agent_invitation
WHERE {IS_OPEN} AND used_at IS NOT NULL AND NOT EXISTS (SELECT 1 FROM login WHERE login.digest = maker)
ORDER BY 2, digest
"""
_AUTHORITIES: Final = """
SELECT name, json_extract(spec, '$.url') AS url, json_extract(spec, '$.authority') AS authority FROM repository
WHERE project = ? AND forge = '' AND json_extract(spec, '$.authority') != '' ORDER BY name
"""


async def used_tokens(snapshot: Snapshot, user: str, *, after: int, until: int) -> list[Row]:
    """Return the API tokens of `user` and of service accounts that have been used, and expire in the given period."""
    return await snapshot.rows(_USED_TOKENS, (after, until, user))


async def used_join_tokens(snapshot: Snapshot, now: int) -> list[Row]:
    """Return the join tokens that agents have used and more can use, unless they end with a browser session."""
    return await snapshot.rows(_USED_JOIN_TOKENS, (now,))


async def repository_authorities(snapshot: Snapshot, project: str) -> list[Row]:
    """Return the name, URL and CA certificates of a project's repositories that have a CA and no Git provider."""
    return await snapshot.rows(_AUTHORITIES, (project,))
