"""Commands about agents that are let in without the cluster's token. Of their secrets there are only digests."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Tagged, field


class InviteAgents(Tagged, tag="invite_agents", since=2):
    """Let up to `agents_max` new agents in that show the secret of this invitation."""

    at: int = 0
    digest: str  # of the secret
    owner: str
    age_ms: int
    agents_max: int
    token: Annotated[str, Since(4)] = ""  # a digest of the cluster's token: with another token the invitation has ended
    maker: Annotated[str, Since(4)] = (
        ""  # the digest of the credential that made it, and with which it ends; "" for the token itself
    )
    name: Annotated[str, Since(4)] = ""  # of its agents; "" for any that is free
    labels: Annotated[Mapping[str, str], Since(4)] = field(default_factory=dict)  # of its agents
    projects: Annotated[tuple[str, ...], Since(4)] = ()  # to which its agents are given; without any they are shared
    is_once: Annotated[bool, Since(5)] = False  # each of its agents gets one task, or one gang, and is then retired


class AdmitAgent(Tagged, tag="admit_agent", since=2):
    """Let in an agent that was invited: from now on it shows a secret of its own. A repetition changes nothing."""

    at: int = 0
    invitation: str  # its digest
    digest: str  # of the agent's own secret
    agent_id: str
    #: The digest of the secret that it showed so far; "" if it has proven none, so that its id must be free. None if
    #: it may have any id: it has the cluster's token, or was let in by masters that did not ask.
    former: Annotated[str | None, Since(3)] = None


class RefreshCredentials(Tagged, tag="refresh_credentials", since=3):
    """Record that agents with these credentials are still known, and forget credentials whose agents are gone."""

    at: int = 0
    known: tuple[str, ...]  # digests
    gone: tuple[str, ...]


class RevokeAgent(Tagged, tag="revoke_agent", since=2):
    """Let an agent in no more."""

    at: int = 0
    agent_id: str


class RevokeInvitation(Tagged, tag="revoke_invitation", since=4):
    """Let no more agents in by an invitation. The answer lists those that are revoked `with_agents`."""

    at: int = 0
    digest: str
    with_agents: bool  # those that came by it


class NameAgent(Tagged, tag="name_agent", since=4):
    """Give the agent with this credential the name that it keeps."""

    at: int = 0
    digest: str
    name: str


class AdoptAdmissions(Tagged, tag="adopt_admissions", since=4):
    """End the invitations of other tokens of the cluster, and adopt what masters left that knew no grants.

    Their invitations count as made with this token, and grant nothing. Their agents are granted what they have.
    """

    at: int = 0
    token: str  # its digest


AdmissionCommand = (
    InviteAgents | AdmitAgent | RevokeAgent | RefreshCredentials | RevokeInvitation | NameAgent | AdoptAdmissions
)
