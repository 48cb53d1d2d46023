"""Authentication of agents that used a join token, and so have their own credential instead of the cluster token.

The cluster token is a secret that masters and agents share. A join token, or "invitation", lets a new agent obtain a
secret of its own. The state stores only the digest of that secret, which is called the agent's credential.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
from typing import Final

from aiohttp import web

from pistage.core.commands import AdoptAdmissions, versions
from pistage.core.model import AgentInfo
from pistage.errors import Code, PistageError
from pistage.master.agents.grants import Grants, revoked_agent
from pistage.master.consensus.freshness import until_fresh
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import invitation_queries
from pistage.master.web.authentication import AGENT
from pistage.value import Frozen
from pistage.wire.invitations import digest_of, proof_of

log = logging.getLogger(__name__)

_CHECK_EVERY_S: Final = 60.0
_UNPROVEN: Final = ""  # the result of `former` if an agent cannot prove that an id is its own


class TakenIdError(PistageError):
    """A connecting agent claims an id that belongs to another agent."""


class InvitedAgent(Frozen, kw_only=False):
    """An agent that authenticated with its own secret, obtained with a join token.

    `credential` is the secret's digest.
    """

    agent_id: str
    credential: str


class AgentCredentials:
    """Authenticates agents by their secrets, and limits the id, name and labels that each agent may claim.

    Run `serve` while this master is the leader.
    """

    def __init__(self, replica: Replica, token: str | None) -> None:
        self._replica = replica
        self._token = token
        self._grants = Grants(replica)
        key = (token or "").encode("utf-8", "surrogateescape")
        #: The digest by which a join token records the cluster token that was in use when it was created.
        self.token_digest = hmac.new(key, b"pistage invitations", "sha256").hexdigest()

    async def serve(self) -> None:
        """Periodically update the stored records of agents' join tokens, until cancelled.

        If the cluster token has changed, the join tokens that were created under the previous cluster token are
        revoked.

        In older versions, join tokens did not grant names and labels. An agent that joined under such a version is
        granted its current name and labels.
        """
        replica = self._replica
        while replica.command_version < versions.SINCE[AdoptAdmissions]:  # until every master supports the command
            await replica.until_applied(replica.applied_index + 1)
        while True:
            try:
                async with replica.reader.single() as snapshot:
                    is_due = await invitation_queries.is_adoption_due(snapshot, self.token_digest)
                if is_due:
                    await replica.propose(AdoptAdmissions(token=self.token_digest))
            except PistageError as refusal:  # leadership was lost, or the disk is full
                log.info("join token maintenance failed; will retry: %s", refusal)
            await asyncio.sleep(_CHECK_EVERY_S)

    async def described(self, request: web.Request, claimed: AgentInfo) -> AgentInfo:
        """Check what a connecting agent claims about itself, and return the description to register for it.

        An agent that uses the cluster token is trusted as it is. Any other agent is limited to what its join token
        grants.

        Raises PistageError `forbidden` if the agent claims another agent's id, was revoked, or is new and uses a
        retired cluster token. Raises `TakenIdError` if its id belongs to an agent that used a join token.
        """
        refuse_other_agent(request, claimed.id)
        invited = invited_in(request)
        if invited is not None:
            return await self._grants.described(claimed, invited.credential)
        # The agent sent no secret of its own. Check whether its id was ever used with a join token.
        async with self._replica.reader.single() as snapshot:
            credentials = await invitation_queries.credentials_of(snapshot, claimed.id)
            credential = next(iter(credentials), None)  # valid credentials come before revoked ones
            is_enrollment_closed = await invitation_queries.is_enrollment_closed(
                snapshot, claimed.id, self.token_digest
            )
        if credential is None:
            if is_enrollment_closed:
                hint = "join with a token from `pistage agent token`"
                raise PistageError(Code.FORBIDDEN, "the cluster token was retired, and admits no new agent", hint=hint)
            return claimed
        if not self._token:  # without a cluster token, secrets are not checked
            return await self._grants.described(claimed, credential)
        # The id already has a credential from a join token. If this agent were accepted, its tasks would go to the
        # holder of that credential, or to any agent that takes the id after the credential is revoked.
        raise TakenIdError(Code.CONFLICT, f"the id {claimed.id} belongs to an agent that used a join token")

    async def find(self, secret: str) -> str | None:
        """Return the id of the agent with this secret, or None.

        Raises PistageError `forbidden` if the secret was revoked.
        """
        digest = digest_of(secret)
        agent_id = await self._read(digest)
        if agent_id is None:  # the agent may have just joined, and this master may be lagging
            await until_fresh(self._replica)
            agent_id = await self._read(digest)
        return agent_id

    async def former(self, agent_id: str, invitation: str, proof: str) -> str | None:
        """Verify that an agent which joins under an existing id is the previous owner of that id.

        `proof` is a value that the agent computed from its previous credential. The result is:

        - the digest of that credential, if it is a valid credential of `agent_id`;
        - None if the agent used the cluster token, which may claim any agent id;
        - "" (`_UNPROVEN`) if `proof` matches neither.
        """
        async with self._replica.reader.single() as snapshot:
            credentials = await invitation_queries.credentials_of(snapshot, agent_id)
        known = [digest for digest, is_valid in credentials.items() if is_valid]
        if self._token and _is_proof(proof, digest_of(self._token), invitation):
            return None
        return next((digest for digest in known if _is_proof(proof, digest, invitation)), _UNPROVEN)

    async def _read(self, digest: str) -> str | None:
        async with self._replica.reader.single() as snapshot:
            row = await invitation_queries.credential(snapshot, digest)
        if row is not None and row["revoked_at"] is not None:
            raise revoked_agent(is_once=row["once"] is not None)
        return None if row is None else str(row["agent_id"])


def _is_proof(proof: str, digest: str, invitation: str) -> bool:
    return hmac.compare_digest(proof.encode("utf-8", "surrogateescape"), proof_of(digest, invitation).encode())


def invited_in(request: web.Request) -> InvitedAgent | None:
    """Return the agent that sent this HTTP request, if the agent authenticated with its own secret.

    An agent obtains such a secret with a join token. Returns None for an agent that uses the shared cluster token.
    """
    agent_id = request.get(AGENT)
    if agent_id is None:
        return None
    _scheme, _, secret = request.headers["Authorization"].partition(" ")
    return InvitedAgent(agent_id, digest_of(secret.strip()))


def refuse_other_agent(request: web.Request, agent_id: str) -> None:
    """Raise PistageError `forbidden` if a request authenticated as one agent acts on behalf of a different agent."""
    known = request.get(AGENT)
    if known is not None and known != agent_id:
        raise PistageError(
            Code.FORBIDDEN,
            f"this credential belongs to agent {known}",
            hint="a copied data_dir? Remove `id` and `credential` in it, and join with a new join token",
        )
