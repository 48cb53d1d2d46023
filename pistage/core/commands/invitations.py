"""Raft commands for agent join tokens ("invitations" in identifiers) and per-agent credentials.

These let agents join without the cluster token. The commands contain only digests of the secrets.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Tagged, field


class InviteAgents(Tagged, tag="invite_agents", since=2):
    """Create a join token that lets up to `agents_max` new agents join the cluster."""

    at: int = 0
    digest: str  # digest of the join token's secret
    owner: str
    age_ms: int
    agents_max: int
    # Digest of the cluster token; changing the cluster token invalidates the join token.
    token: Annotated[str, Since(4)] = ""
    # Digest of the credential that created the join token and limits its lifetime; "" for the cluster token.
    maker: Annotated[str, Since(4)] = ""
    name: Annotated[str, Since(4)] = ""  # name for the joining agents; "" allows any unused name
    labels: Annotated[Mapping[str, str], Since(4)] = field(default_factory=dict)  # labels for the joining agents
    # Projects that the joining agents are assigned to; if empty, the agents are shared.
    projects: Annotated[tuple[str, ...], Since(4)] = ()
    # Each agent runs one task, or one group of co-located tasks, and is then retired.
    is_once: Annotated[bool, Since(5)] = False


class AdmitAgent(Tagged, tag="admit_agent", since=2):
    """Enroll an agent that presented a join token.

    Afterwards the agent authenticates with its own secret. Repeating the command has no effect.
    """

    at: int = 0
    invitation: str  # digest of the join token
    digest: str  # digest of the agent's own secret
    agent_id: str
    #: Digest of the agent's previous secret, which proves that the agent owns `agent_id`. It is "" if the agent
    #: presented no previous secret; the id must then be unused. It is None if the agent may use any id, because it has
    #: the cluster token or was enrolled by masters that did not check ids.
    former: Annotated[str | None, Since(3)] = None


class RefreshCredentials(Tagged, tag="refresh_credentials", since=3):
    """Mark agent credentials as still in use, and delete the credentials of agents that no longer exist."""

    at: int = 0
    known: tuple[str, ...]  # digests of the credentials that are still in use
    gone: tuple[str, ...]  # digests of the credentials to delete


class RevokeAgent(Tagged, tag="revoke_agent", since=2):
    """Revoke an agent's credential, so that the agent can no longer connect."""

    at: int = 0
    agent_id: str


class RevokeInvitation(Tagged, tag="revoke_invitation", since=4):
    """Revoke a join token. With `with_agents`, the result lists the agents that were revoked along with it."""

    at: int = 0
    digest: str
    with_agents: bool  # also revoke the agents that joined with this token


class NameAgent(Tagged, tag="name_agent", since=4):
    """Record the permanent name of the agent that has this credential."""

    at: int = 0
    digest: str
    name: str


class AdoptAdmissions(Tagged, tag="adopt_admissions", since=4):
    """Revoke the agents' join tokens that were created under a cluster token other than the current one.

    The command also migrates the join tokens of earlier releases, which are treated as created under the current
    cluster token. Unlike newer join tokens, these assign no name or labels. Agents that joined with such a token
    therefore retain their current name and labels.
    """

    at: int = 0
    token: str  # digest of the current cluster token


AdmissionCommand = (
    InviteAgents | AdmitAgent | RevokeAgent | RefreshCredentials | RevokeInvitation | NameAgent | AdoptAdmissions
)
