"""API routes that create, list and revoke API tokens, and that retire the cluster token."""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage.api_types.access import ListedToken, NewToken
from pistage.api_types.requests.access import TokenBody
from pistage.core import limits
from pistage.core.access import CLUSTER, TokenScope
from pistage.core.commands import CreateToken, RevokeClusterToken, RevokeToken, versions
from pistage.core.machine.access.rows import scope_in
from pistage.errors import Code, PistageError
from pistage.master.access.authorization import ClientGate
from pistage.master.access.directory import Directory
from pistage.master.access.token_rules import grant_for
from pistage.master.agents.credentials import AgentCredentials
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.idempotency import digest_of_request
from pistage.master.api.pagination import limit_in, page
from pistage.master.state.queries.access import account_queries
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import bodies, http
from pistage.master.web.caller import TOKEN_PREFIX, digest_of_token, new_token
from pistage.master.web.permissions import Permission
from pistage.value import replace

_EXPECTED: Final = '{"user": name, "project": name, "role": role, "age_s": seconds, "name": text}, or nothing'
_CLUSTER_TOKEN: Final[ListedToken] = {
    "id": CLUSTER,
    "name": "the cluster's token",
    "user": None,
    "project": None,
    "role": None,
    "owner": None,
    "at": None,
    "expires_at": None,
    "used_at": None,
}


class TokenHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/tokens, which manage the API tokens of users and service accounts."""

    directory: Directory
    gate: ClientGate
    agent_credentials: AgentCredentials | None = None

    @Route(
        "GET", "/api/v1/tokens", Permission.USER, By.READ, query="user limit cursor", answers={200: PageOf(ListedToken)}
    )
    @summary("List the tokens that the caller may manage, without their secrets; ?user= &limit= &cursor=.")
    async def list(self, request: web.Request) -> web.Response:
        caller = self.callers.caller_of(request)
        user = request.query.get("user")
        limit = limit_in(request)
        after_user, _, after_id = request.query.get("cursor", "").partition("/")
        async with self.replica.reader.snapshot() as snapshot:
            # One extra row shows whether there is another page.
            rows = await account_queries.tokens(snapshot, caller, user, (after_user, after_id), limit + 1)
            items = [_token_view(row) for row in rows]
            # The cluster token has no row. While it is valid, cluster administrators see it at the top of the list.
            is_cluster_token_valid = self.callers.has_token and not self.gate.is_cluster_token_revoked
            is_first_page_of_all = user is None and not request.query.get("cursor")
            if is_cluster_token_valid and caller.is_operator and is_first_page_of_all:
                items.insert(0, _CLUSTER_TOKEN)
            cursor = None
            if len(items) > limit:
                last = items[limit - 1]
                cursor = f"{last['user'] or ''}/{last['id']}"
            return await page(snapshot, items[:limit], cursor)

    @Route(
        "POST",
        "/api/v1/tokens",
        Permission.USER,
        By.LEADER,
        query="project",
        not_in_query="user role age_s all_projects name",
        body=TokenBody,
        needs_body=False,
        answers={201: NewToken},
    )
    @summary("""Create a token of {"user"} for {"project"} or {"all_projects"}, limited to {"role"} and valid for
    {"age_s"} seconds. Users can create their own tokens, cluster administrators anyone's, and admins those of the
    project's service accounts. Only this response contains the secret. A repeated Idempotency-Key gets 409 with the
    `token_id`. With the {"scope"} `metrics`, the token can only read /metrics. With `autoscaler`, it can only read the
    demand and the agents, and add one-task agents with the {"agent_labels"} and {"agent_projects"}.""")
    async def create(self, request: web.Request) -> web.Response:
        asked = await bodies.read(request, TokenBody, expected=_EXPECTED)
        caller = self.callers.caller_of(request)
        now = self.replica.now_ms()
        grant = grant_for(
            asked,
            caller,
            configured=request.query.get("project"),  # the project that the request is addressed to
            accounts=self.directory.accounts,
            projects=self.directory.projects,
            now=now,
        )
        # A retried request gets the same token id, so it cannot create a second token.
        token_id, text = new_token(digest_of_request(request, caller.name, grant.account.name))
        command = CreateToken(
            id=token_id,
            digest=digest_of_token(text),
            user=grant.account.name,
            name=asked.name,
            project=grant.project,
            role=grant.role,
            ends_at=grant.ends_at,
            owner=caller.name,
            scope=grant.scope,
        )
        if self.replica.command_version >= versions.OFFBOARDING_SINCE:
            # Record who else has seen the token that the caller is using. Masters of older releases lack this field.
            others = tuple(name for name in caller.witnesses if name not in {command.owner, command.user})
            command = replace(command, known_by=others)
        outcome = await self.replica.propose(command)
        # The state machine may shorten the lifetime, if the user's role in a strict project comes from an SSO group.
        ends_at = int(str(outcome.value["ends_at"]))
        made: NewToken = {
            "id": token_id,
            "name": command.name,
            "user": command.user,
            "project": command.project,
            "role": command.role,
            "owner": command.owner,
            "at": rfc3339(now),
            "expires_at": _expiry(ends_at),
            "used_at": None,
            "token": text,
            "allows": grant.allows,
            "is_shortened": grant.is_shortened,
            "ends_with_groups": ends_at < grant.ends_at,
        }
        return http.answer({**made, **_scope_view(grant.scope)}, status=201, headers={"Cache-Control": "no-store"})

    @Route("DELETE", "/api/v1/tokens/{id}", Permission.USER, By.LEADER, query="end_joins", answers={204: None})
    @summary("""Revoke a token that the caller may manage. With the id `cluster`, a cluster administrator who is
    logged in as a user retires the cluster token for clients, and with ?end_joins=1 also for new agents.""")
    async def revoke(self, request: web.Request) -> web.Response:
        token_id = request.match_info["id"]
        if token_id == CLUSTER:
            await self._revoke_cluster_token(request)
            return web.Response(status=204)
        if http.is_set(request, "end_joins"):
            raise PistageError(Code.USAGE, "end_joins applies only to the cluster token", hint="use the id `cluster`")
        async with self.replica.reader.single() as snapshot:
            row = await account_queries.token(snapshot, self.callers.caller_of(request), token_id)
        if row is None:
            # Do not repeat the id in the error if the caller sent a whole token, which is a secret.
            named = "with this id" if token_id.startswith(TOKEN_PREFIX) else repr(token_id[:50])
            hint = f"`pistage token ls` lists yours; the id is what follows {TOKEN_PREFIX} in a token, up to the next _"
            raise PistageError(Code.NOT_FOUND, f"no token {named}", hint=hint)
        await self.replica.propose(RevokeToken(id=token_id))
        return web.Response(status=204)

    async def _revoke_cluster_token(self, request: web.Request) -> None:
        self.callers.require(request, Permission.OPERATOR)
        if not self.callers.has_token:
            raise PistageError(Code.NOT_FOUND, "this cluster has no token")
        if self.callers.owner_of(request) not in self.directory.accounts:
            raise PistageError(
                Code.CONFLICT,
                "the cluster token cannot revoke itself: that could lock everyone out",
                hint="add a cluster administrator (pistage user add NAME --operator), and do this with their token",
            )
        agents_digest = ""  # without this digest, new agents can still join with the cluster token
        if http.is_set(request, "end_joins") and self.agent_credentials is not None:
            agents_digest = self.agent_credentials.token_digest
        await self.replica.propose(
            RevokeClusterToken(digest=self.gate.cluster_token_digest, agents_digest=agents_digest)
        )


def _expiry(ends_at: int) -> str | None:
    """Format a token's expiry, or return None if it never expires."""
    # "Never" is stored as the far-off time `TOKEN_NEVER_MS`. A clock correction shifts all stored times, so an exact
    # comparison could miss it. Any time beyond half of that value therefore means "never".
    return None if ends_at > limits.TOKEN_NEVER_MS // 2 else rfc3339(ends_at)


def _scope_view(scope: TokenScope | None) -> ListedToken:
    if scope is None:
        return {}
    return {"scope": scope.kind, "agent_labels": dict(scope.labels), "agent_projects": list(scope.projects)}


def _token_view(row: Row) -> ListedToken:
    shown: ListedToken = {
        "id": row["id"],
        "name": row["name"],
        "user": row["user"],
        "project": row["project"],
        "role": row["role"],
        "owner": row["owner"],
        "at": rfc3339(row["made_at"]),
        "expires_at": _expiry(row["ends_at"]),
        "used_at": rfc3339(row["used_at"]),
    }
    return shown | _scope_view(scope_in(row["scope"]))
