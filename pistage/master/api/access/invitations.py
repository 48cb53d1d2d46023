"""API routes for join tokens ("invitations"), with which agents join the cluster without the cluster token."""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Mapping
from sqlite3 import Row
from typing import Any, Final

from aiohttp import web

from pistage.api_types.cluster import AgentToken, ListedInvitation, RevokedAgent, RevokedInvitation
from pistage.api_types.requests.cluster import InvitationBody, JoinBody
from pistage.core import limits
from pistage.core.commands import AdmitAgent, InviteAgents, RefreshCredentials, RevokeAgent, RevokeInvitation, versions
from pistage.core.machine.cluster.invitations import used_invitation
from pistage.core.wording import displayed_error
from pistage.errors import Code, PistageError
from pistage.master.access.directory import Directory
from pistage.master.access.token_rules import refuse_outside_pool
from pistage.master.agents.credentials import AgentCredentials
from pistage.master.agents.sessions import Sessions
from pistage.master.api.callers import Callers
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.known_projects import refuse_unknown_projects
from pistage.master.api.masters import Masters
from pistage.master.api.pagination import page
from pistage.master.consensus.clock import MasterClock
from pistage.master.consensus.replica import Replica
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import agent_queries, invitation_queries
from pistage.master.state.queries.invitation_queries import ID_CHARS
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.value import Mutable
from pistage.wire.invitations import JOIN_PATH, PROOF, Invitation, digest_of

_SECRET_BYTES: Final = 32
#: The value of `AdmitAgent.former` for an agent that has not proved that it owns its id.
_NO_PROOF: Final = ""


class JoinTokenHandlers(Mutable, kw_only=False):
    """The routes that create, list and revoke join tokens, and that admit and revoke the agents that use them."""

    replica: Replica
    masters: Masters
    callers: Callers
    directory: Directory
    authority: str
    clock: MasterClock
    sessions: Sessions
    agent_credentials: AgentCredentials

    @Route(
        "POST",
        "/api/v1/agents/invitations",
        Permission.AUTOSCALER,
        By.LEADER,
        body=InvitationBody,
        needs_body=False,
        answers={201: AgentToken},
    )
    @summary("""Create a join token (`line` in the response) that {"agents"} agents can use within {"age_s"} seconds.
    These agents get the {"name"} and the {"labels"}, and are assigned to the {"projects"}. With {"is_once"}, each
    gets one task and is then retired. The token expires with the token or session that created it, or
    when its creator is no longer a cluster administrator.""")
    async def invite(self, request: web.Request) -> web.Response:
        expected = '{"agents": number, "age_s": seconds, "name": text, "labels": {label: value}, "projects": [name]}'
        sent = await bodies.read(request, InvitationBody, expected=f"{expected}, or nothing")
        # An autoscaler's API token has a `scope`, which restricts the labels and projects of the agents that it adds.
        refuse_outside_pool(sent, self.callers.caller_of(request).scope)
        refuse_unknown_projects(self.directory, sent.projects)
        secret = secrets.token_urlsafe(_SECRET_BYTES)
        # A join token is stored with the digest of the current cluster token. Older masters cannot store that digest,
        # so it is then left empty, and is filled in later. The field came in the same version as `RevokeInvitation`.
        can_store_cluster_token = self.replica.command_version >= versions.SINCE[RevokeInvitation]
        age_ms = round(1000 * sent.age_s)
        if (api_token := self.callers.caller_of(request).token) is not None:
            age_ms = min(age_ms, api_token.ends_at - self.replica.now_ms())
        command = InviteAgents(
            digest=digest_of(secret),
            owner=self.callers.owner_of(request),
            age_ms=age_ms,
            agents_max=sent.agents,
            name=sent.name,
            labels=sent.labels,
            projects=tuple(sent.projects),
            is_once=sent.is_once,
            maker=self._maker_of(request),
            token=self.agent_credentials.token_digest if can_store_cluster_token else "",
        )
        made = (await self.replica.propose(command)).value
        members = self.replica.membership.members
        urls = [self.masters.url_of(member) for member in members]
        masters = tuple(url for url in urls if url)
        invitation = Invitation(masters=masters, authority=self.authority, secret=secret)
        ends_at = rfc3339(int(str(made["ends_at"])))
        short_id = command.digest[:ID_CHARS]
        return http.answer(
            AgentToken(line=invitation.line(), id=short_id, agents=sent.agents, expires_at=ends_at), status=201
        )

    def _maker_of(self, request: web.Request) -> str:
        """Identify the credential with which a caller creates a join token.

        Return the digest of the caller's API token or browser session, or "" for the cluster token.
        """
        caller = self.callers.caller_of(request)
        credential = caller.token or caller.session
        return "" if credential is None else credential.digest

    @Route(
        "GET",
        "/api/v1/agents/invitations",
        Permission.OPERATOR,
        By.READ,
        query="all",
        answers={200: PageOf(ListedInvitation)},
    )
    @summary("List valid join tokens. ?all=1 adds invalid ones that agents have joined with.")
    async def list(self, request: web.Request) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            rows = await invitation_queries.invitations(
                snapshot, self.clock.now_ms(), self.agent_credentials.token_digest
            )
            items = {row["digest"]: _invitation(row) for row in rows}
            for digest, agent_id, name in await invitation_queries.joined_agents(snapshot):
                item = items.setdefault(digest, {"id": digest[:ID_CHARS], "is_open": False, "joined": []})
                item["joined"].append({"id": agent_id, "name": name})
            shown = [item for item in items.values() if _is_listed(item, shows_all=http.is_set(request, "all"))]
            return await page(snapshot, shown)

    @Route(
        "DELETE",
        "/api/v1/agents/invitations/{id}",
        Permission.OPERATOR,
        By.LEADER,
        query="agents",
        answers={200: RevokedInvitation},
    )
    @summary("Revoke a join token. Agents that joined with it keep their access, unless ?agents=1 is set.")
    async def revoke_invitation(self, request: web.Request) -> web.Response:
        wanted = request.match_info["id"]
        async with self.replica.reader.single() as snapshot:
            digest = await invitation_queries.invitation_with_id(snapshot, wanted)
        if digest is None:
            raise PistageError(Code.NOT_FOUND, f"no join token {wanted[:50]!r}", hint="see `pistage invitation ls`")
        command = RevokeInvitation(digest=digest, with_agents=http.is_set(request, "agents"))
        revoked: Any = (await self.replica.propose(command)).value["revoked"]
        for agent_id in revoked:
            self.sessions.drop(agent_id)
        return http.answer(RevokedInvitation(id=wanted, revoked=revoked))

    @Route("POST", JOIN_PATH, Permission.INVITATION, By.LEADER, body_bytes_max=limits.LOGIN_BODY_BYTES_MAX)
    @summary("Admit an agent that presents the secret of a join token.")
    async def join(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, JoinBody, expected="a join token from `pistage agent token`")
        invitation = digest_of(sent.invitation)
        cluster_token_digest = self.agent_credentials.token_digest
        async with self.replica.reader.single() as snapshot:
            # `sent.digest` is the digest of the agent's own secret, with which it authenticates from now on.
            is_known = await invitation_queries.is_known(snapshot, invitation, sent.digest, cluster_token_digest)
        if not is_known:  # a guessed secret must not cause a Raft log entry
            await asyncio.sleep(limits.LOGIN_REFUSAL_S)  # delay failed attempts only
            raise displayed_error(used_invitation())
        # An agent that joins again proves with its previous credential that it owns its id. `former` is the digest of
        # that credential, or `_NO_PROOF`. None allows any id. It is used if the agent proves that it has the cluster
        # token, and while some master is too old to check `former`.
        former = None
        if self.replica.command_version >= versions.SINCE[RefreshCredentials]:
            proof = request.headers.get(PROOF, "")
            former = await self.agent_credentials.former(sent.agent_id, sent.invitation, proof)
        if former == _NO_PROOF:
            await self._refuse_used_id(sent.agent_id)
        await self.replica.propose(
            AdmitAgent(invitation=invitation, digest=sent.digest, agent_id=sent.agent_id, former=former)
        )
        return web.Response(status=204)

    async def _refuse_used_id(self, agent_id: str) -> None:
        """Raise PistageError if a joining agent may not use this id.

        That is the case if the id is another agent's name, or if it belongs to a revoked agent that still has tasks
        assigned.
        """
        async with self.replica.reader.single() as snapshot:
            if await invitation_queries.is_name_of_other_agent(snapshot, word=agent_id, agent_id=agent_id):
                raise PistageError(Code.CONFLICT, "this id is the name of another agent", hint="remove the file `id`")
            if await invitation_queries.is_revoked_with_work(snapshot, agent_id):
                raise PistageError(Code.UNAVAILABLE, "a revoked agent with this id still has tasks assigned")

    @Route("POST", "/api/v1/agents/{id}/revoke", Permission.OPERATOR, By.LEADER, answers={200: RevokedAgent})
    @summary("Revoke an agent that joined with a join token. Its running tasks are lost, and may be retried.")
    async def revoke(self, request: web.Request) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            agent_id, name = await _admitted_agent(snapshot, request.match_info["id"])
        revoked = (await self.replica.propose(RevokeAgent(agent_id=agent_id))).value
        if not revoked["is_revoked"]:
            raise PistageError(
                Code.CONFLICT,
                f"agent {name} joined with the cluster token, not with a join token",
                hint="replace the cluster token: see docs/concepts/security.md",
            )
        self.sessions.drop(agent_id)
        return http.answer(RevokedAgent(id=agent_id, name=name))


def _invitation(row: Row) -> ListedInvitation:
    """Describe a join token for the listing.

    `maker` is the digest of the API token or browser session that created it. `maker_token` is that API token's id.
    """
    return {
        "id": row["digest"][:ID_CHARS],
        "is_open": bool(row["is_open"]),
        "owner": row["owner"],
        "expires_at": rfc3339(row["ends_at"]),
        "ends_with_session": row["maker"] is not None and row["maker_token"] is None,
        "ends_with_token": row["maker_token"],
        "agents": row["agents_max"],
        "agents_left": row["agents_left"],
        "name": row["name"],
        "labels": json.loads(row["labels"] or "{}"),
        "projects": json.loads(row["projects"] or "null"),
        "is_once": row["once"] is not None,
        "joined": [],
    }


async def _admitted_agent(snapshot: Snapshot, reference: str) -> tuple[str, str]:
    """Look up an agent by `reference`, an id or a name, and return (id, name).

    An agent that was removed or has never connected is also found, provided that it has a credential. Such an agent has
    no recorded name, so its id is returned in both places.
    """
    try:
        return await agent_queries.resolve_agent(snapshot, reference)
    except PistageError:
        if not await invitation_queries.has_credential(snapshot, reference):
            raise
        return reference, reference


def _is_listed(item: Mapping[str, Any], *, shows_all: bool) -> bool:
    """Return whether a join token is listed. A closed one is listed only on request, and if an agent has used it."""
    return bool(item["is_open"] or (shows_all and item["joined"]))
