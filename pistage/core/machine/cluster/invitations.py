"""Stores agent join tokens ("invitations" in identifiers), and the credentials of the agents that joined with them.

An agent presents a join token once, and from then on authenticates with a secret of its own, its credential. Secrets
are stored only as digests.

`agent_invitation` has a row for each join token:

- `token` is the digest of the cluster token at the time of creation.
- `maker` is the digest of the session or API token that created the join token, or NULL if the cluster token did.
- `name`, `labels` and `projects` are what the join token grants to its agents.
- `once` is 'fresh' if its agents run only one task each, and otherwise NULL.

`agent_credential` has a row for each credential:

- `invitation` is the digest of its join token. `granted_name`, `labels` and `once` are copied from there. `once`
  becomes 'spent' when the agent gets its task.
- `name` is the name that the agent actually has. It is NULL until the agent has connected.
- `granted_from` is the Raft log index of the grant. It is NULL in the rows of older masters, until `_adopt` sets it.
- `at` is when the agent joined, or a later time at which it was still registered.
"""

from __future__ import annotations

import json
from typing import Final, assert_never

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.machine import task_results
from pistage.core.machine.cluster import agents
from pistage.core.machine.outcome import Transaction
from pistage.errors import Code, PistageError

#: SQL expression: how many more agents can join with an `agent_invitation` row.
AGENTS_LEFT: Final = "agents_max - (SELECT COUNT(*) FROM agent_credential WHERE invitation = agent_invitation.digest)"
#: SQL expression: whether a join token is valid at the time ?1. It must not be expired or used up, and the session or
#: API token that created it must still be valid. A new kind of credential that creates join tokens needs a check here.
IS_OPEN: Final = f"""(
  agent_invitation.ends_at > ?1 AND {AGENTS_LEFT} > 0
  AND (maker IS NULL
    OR EXISTS (SELECT 1 FROM login WHERE login.digest = maker AND login.ends_at > ?1)
    OR EXISTS (SELECT 1 FROM token WHERE token.digest = maker AND token.ends_at > ?1)))
"""
#: Finds the join token with the digest ?2, if it is valid at the time ?1.
_FIND: Final = f"SELECT name, labels, projects, once FROM agent_invitation WHERE digest = ?2 AND {IS_OPEN}"
#: An empty `token`, `maker` or `name` is stored as NULL. The last parameter is a boolean: agents run only one task.
_INVITE: Final = """
INSERT OR REPLACE INTO agent_invitation
  (digest, owner, ends_at, agents_max, token, maker, name, labels, projects, once)
VALUES (?, ?, ?, ?, NULLIF(?, ''), NULLIF(?, ''), NULLIF(?, ''), ?, ?, IIF(?, 'fresh', NULL))
"""
_ADMIT: Final = """
INSERT INTO agent_credential (digest, agent_id, invitation, at, granted_from, granted_name, labels, once)
VALUES (?, ?, ?, ?, ?, ?, ?, ?)
"""
#: Upgrades the credentials that older masters created, which have no `granted_from`. Each gets the name and labels that
#: its agent currently has. The parameter is the current index in the Raft log.
_ADOPT_CREDENTIALS: Final = """
UPDATE agent_credential SET granted_from = ?,
  name = COALESCE(name, (SELECT name FROM agent WHERE id = agent_id)),
  labels = COALESCE((SELECT json_extract(info, '$.labels') FROM agent WHERE id = agent_id AND json_valid(info)), '{}')
WHERE granted_from IS NULL
"""
#: SQL condition: a credential's agent is still trusted, so revoking it has an effect. A retired one-task agent counts
#: as trusted although its credential is already revoked, because its task's result can still be reused.
_IS_TRUSTED: Final = "(revoked_at IS NULL OR once IS NOT NULL)"
_AGENTS_BY: Final = f"SELECT agent_id FROM agent_credential WHERE invitation = ? AND {_IS_TRUSTED} ORDER BY agent_id"
_CREDENTIALS_OF: Final = "SELECT digest, revoked_at FROM agent_credential WHERE agent_id = ?"
_STILL_KNOWN: Final = "UPDATE agent_credential SET at = ? WHERE digest = ? AND agent_id IN (SELECT id FROM agent)"
#: Deletes the credential with the given digest, unless its agent is still registered. It is also kept while its join
#: token has not expired at the given time, because it counts towards that token's agent limit.
_FORGET: Final = """
DELETE FROM agent_credential WHERE digest = ? AND agent_id NOT IN (SELECT id FROM agent)
AND invitation NOT IN (SELECT digest FROM agent_invitation WHERE ends_at > ?)
RETURNING agent_id
"""
_END_ITS_INVITATION: Final = """
DELETE FROM agent_invitation WHERE digest IN (SELECT invitation FROM agent_credential WHERE agent_id = ?)
"""
#: Keeps only the given number of join tokens, those that expire last. `LIMIT -1` means no limit.
_REMOVE_SURPLUS: Final = """
DELETE FROM agent_invitation
WHERE digest IN (SELECT digest FROM agent_invitation ORDER BY ends_at DESC, digest DESC LIMIT -1 OFFSET ?)
"""


def carry_out(tx: Transaction, command: c.AdmissionCommand) -> dict[str, object]:  # noqa: PLR0911 - one branch per command
    """Apply a command for join tokens or agent credentials."""
    match command:
        case c.InviteAgents():
            return _invite(tx, command)
        case c.AdmitAgent():
            return _admit(tx, command)
        case c.RevokeAgent():
            return _revoke_agent(tx, command)
        case c.RefreshCredentials():
            tx.db.executemany(_STILL_KNOWN, [(tx.at, digest) for digest in command.known])
            for digest in command.gone:
                _forget(tx, digest)
            return {}
        case c.RevokeInvitation():
            return _revoke_invitation(tx, command)
        case c.NameAgent():
            tx.db.execute("UPDATE agent_credential SET name = ? WHERE digest = ?", (command.name, command.digest))
            return {}
        case c.AdoptAdmissions():
            return _adopt(tx, command)
        case _:
            assert_never(command)


def _invite(tx: Transaction, command: c.InviteAgents) -> dict[str, object]:
    tx.db.execute("DELETE FROM agent_invitation WHERE ends_at <= ?", (tx.at,))
    tx.db.execute(_REMOVE_SURPLUS, (limits.INVITATIONS_MAX - 1,))  # leave room for the new one
    ends_at = tx.at + command.age_ms
    # The commands of older masters have no `token`. Their rows have NULL labels until `_adopt` upgrades them.
    labels = json.dumps(dict(command.labels), sort_keys=True) if command.token else None
    projects = json.dumps(sorted(set(command.projects))) if command.projects else None
    tx.db.execute(
        _INVITE,
        (
            command.digest,
            command.owner,
            ends_at,
            command.agents_max,
            command.token,
            command.maker,
            command.name,
            labels,
            projects,
            command.is_once,
        ),
    )
    return {"ends_at": ends_at}


def _forget(tx: Transaction, digest: str) -> None:
    """Delete an agent credential.

    An agent with no credentials left cannot return, so its project assignment is deleted too.
    """
    for (agent_id,) in tx.db.execute(_FORGET, (digest, tx.at)).fetchall():
        if not tx.db.execute(_CREDENTIALS_OF, (agent_id,)).fetchall():
            agents.set_agent_projects(tx, agent_id, None)


def _revoke_agent(tx: Transaction, command: c.RevokeAgent) -> dict[str, object]:
    tx.db.execute(_END_ITS_INVITATION, (command.agent_id,))  # the agent's machine may still have the join token
    revoked = tx.db.execute(
        f"UPDATE agent_credential SET revoked_at = ? WHERE agent_id = ? AND {_IS_TRUSTED}", (tx.at, command.agent_id)
    )
    task_results.forget_agent(tx, command.agent_id)
    return {"is_revoked": revoked.rowcount > 0}


def _revoke_invitation(tx: Transaction, command: c.RevokeInvitation) -> dict[str, object]:
    tx.db.execute("DELETE FROM agent_invitation WHERE digest = ?", (command.digest,))
    if not command.with_agents:
        return {"revoked": []}
    revoked = [agent_id for (agent_id,) in tx.db.execute(_AGENTS_BY, (command.digest,))]
    tx.db.execute(
        "UPDATE agent_credential SET revoked_at = ? WHERE invitation = ? AND revoked_at IS NULL",
        (tx.at, command.digest),
    )
    for agent_id in revoked:
        task_results.forget_agent(tx, agent_id)
    return {"revoked": revoked}


def _adopt(tx: Transaction, command: c.AdoptAdmissions) -> dict[str, object]:
    """Delete the join tokens that were created under a former cluster token, and upgrade the rows of older masters.

    `command.token` is the current cluster token.

    The upgrade is a command and not a schema migration. Masters run migrations at different Raft log positions, and
    agents that register in between would make their states differ.
    """
    tx.db.execute("DELETE FROM agent_invitation WHERE token != ?", (command.token,))
    tx.db.execute("UPDATE agent_invitation SET token = ?, labels = '{}' WHERE token IS NULL", (command.token,))
    tx.db.execute(_ADOPT_CREDENTIALS, (tx.index,))
    return {}


def _admit(tx: Transaction, command: c.AdmitAgent) -> dict[str, object]:
    """Store the credential of an agent that joins with a valid join token. A revoked credential cannot join again.

    `command.former` decides whether the agent may use the id that it asks for:

    - The digest of the agent's previous secret proves that it owns the id.
    - "" means a new agent, whose id must be unused.
    - None allows any id. The agent has the cluster token, or the command is from masters that did not check ids.
    """
    known = tx.db.execute("SELECT revoked_at FROM agent_credential WHERE digest = ?", (command.digest,)).fetchone()
    if known is not None:
        (revoked_at,) = known
        if revoked_at is not None:
            raise used_invitation()
        return {}  # a retry after the first response was lost
    row = tx.db.execute(_FIND, (tx.at, command.invitation)).fetchone()
    if row is None:
        raise used_invitation()
    if command.former is not None:
        _take_id(tx, command.agent_id, command.former)
    name, labels, projects, once = row
    # An agent that rejoins with its previous secret retains its projects, unless the join token assigns others. A new
    # agent does not inherit the projects of an earlier agent with the same id.
    is_new_agent = command.former == ""
    if projects is not None:
        agents.set_agent_projects(tx, command.agent_id, json.loads(projects))
    elif is_new_agent:
        agents.set_agent_projects(tx, command.agent_id, None)
    # A join token without labels is from an older master. None then marks the credential for `_adopt` to upgrade.
    granted_from = None if labels is None else tx.index
    tx.db.execute(
        _ADMIT, (command.digest, command.agent_id, command.invitation, tx.at, granted_from, name, labels, once)
    )
    return {}


def _take_id(tx: Transaction, agent_id: str, former: str) -> None:
    """Give the id `agent_id` to an agent that is joining the cluster, and revoke the earlier credentials for that id.

    Raise PistageError `conflict` if another agent owns the id. The owner is the agent that has an unrevoked credential
    for the id. A rejoining agent proves ownership with `former`, the digest of its earlier credential. An agent that
    uses the shared cluster token has no credential, and owns its id while registered.
    """
    known = tx.db.execute(_CREDENTIALS_OF, (agent_id,)).fetchall()
    holders = [digest for digest, revoked_at in known if revoked_at is None]
    is_listed = tx.db.execute("SELECT 1 FROM agent WHERE id = ?", (agent_id,)).fetchone() is not None
    uses_cluster_token = is_listed and not known
    has_owner = bool(holders) or uses_cluster_token
    if has_owner and former not in holders:
        raise PistageError(
            Code.CONFLICT,
            f"another agent has the id {agent_id}",
            hint="remove the file `id` in data_dir to join as a new agent. If this machine replaces the other agent,"
            " first run `pistage agent revoke` for that agent, or `pistage agent rm` if it uses the cluster token",
        )
    tx.db.execute(
        "UPDATE agent_credential SET revoked_at = ? WHERE agent_id = ? AND revoked_at IS NULL", (tx.at, agent_id)
    )


def used_invitation() -> PistageError:
    """Return the error for a join token that is used up, expired or revoked."""
    return PistageError(
        Code.UNAUTHENTICATED,
        "this line of `pistage agent token` was used already, or is too old",
        hint="create a new join token; a join token also becomes invalid when it is revoked, when the token or session"
        " that created it expires, or when its creator loses cluster administrator rights",
    )
