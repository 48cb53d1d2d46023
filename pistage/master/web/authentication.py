"""Authentication middleware: identifies a request's credential, and checks that its route accepts that kind.

A credential is the cluster token, a user's API token, a session cookie, an agent's secret or the masters' credential.

`needed` is the permission that the request's route requires. It is in `OPEN` if this middleware asks for no credential,
and in `INTERNAL` if the route is for masters or agents. The "gate" is the `ClientAuthorizer`, which checks users.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Callable, Collection
from typing import Final, Protocol

from aiohttp import web
from aiohttp.typedefs import Middleware

from pistage.background import running
from pistage.errors import Code, PistageError
from pistage.master.web import csrf
from pistage.master.web.caller import TOKEN_PREFIX, Credential, CredentialKind
from pistage.master.web.credentials import KEY_PROOFS, credential_of
from pistage.master.web.http import Handler
from pistage.master.web.permissions import INTERNAL, OPEN, Permission, Permissions, no_credential, permission_for
from pistage.value import Frozen, Hidden

#: The request key that holds the id of an agent that authenticated with its own secret.
AGENT: Final = web.RequestKey("agent_id", str)


class AgentRegister(Protocol):
    """The interface for identifying agents that authenticate with their own secret."""

    async def find(self, secret: str) -> str | None:
        """Return the id of the agent that has this secret, or None."""


class ClientAuthorizer(Protocol):
    """The interface that resolves a client's credential to a user and authorizes the request."""

    async def admit(
        self, request: web.Request, credential: Credential, needed: Permission, handler: Handler
    ) -> web.StreamResponse:
        """Run `handler` if the credential has the permission `needed`, otherwise raise PistageError."""


def require_token(
    token: str | None,
    logins: csrf.LoginRegister | None = None,
    names: Collection[str] = (),
    agents: AgentRegister | None = None,
    permissions: Permissions | None = None,
    *,
    gate: ClientAuthorizer | None = None,
) -> Middleware:
    """Return middleware that rejects a missing (401) or insufficient (403) credential before the body is read.

    The accepted credentials are the cluster token (`token`), a session cookie (verified by `logins`), an agent's secret
    (verified by `agents`), and a user's API token (verified by `gate`). Routes between masters accept only the masters'
    credential, so that no client can impersonate a master.

    If `token` is None, no credential is required, and browsers must use a loopback address or a host name in `names`.
    """
    reader = _CredentialReader(token, logins, names, agents, has_gate=gate is not None)
    declared = permissions or {}

    @web.middleware
    async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
        needed = permission_for(request, declared)
        if needed in OPEN:
            return await handler(request)
        credential = await reader.credential_in(request, needed)
        if gate is not None and needed not in INTERNAL:
            return await gate.admit(request, credential, needed, handler)
        # Without a gate, this middleware itself ends a browser's stream when its session ends.
        if logins is not None and credential.kind is CredentialKind.COOKIE and csrf.is_stream(request):
            async with running(_disconnect_when_session_ends(logins, credential.secret, request)):
                return await handler(request)
        return await handler(request)

    return middleware


def require_cluster_key(
    key_proofs: Collection[str], is_needed: Callable[[], bool], permissions: Permissions | None = None
) -> Middleware:
    """Return middleware that restricts the master-to-master routes to callers who have a cluster key.

    A request must carry one of `key_proofs`, values that prove possession of a key, or else gets status 403. The check
    applies only while `is_needed()` is true.

    The usual credential of masters is not enough, because clients and agents can derive that credential from the
    cluster token. Only masters have the cluster key.
    """
    known = {_digest(proof) for proof in key_proofs}
    declared = permissions or {}

    @web.middleware
    async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
        needs_proof = permission_for(request, declared) is Permission.PEER and is_needed()
        if not needs_proof:
            return await handler(request)
        proofs = request.headers.get(KEY_PROOFS, "").split()
        if not any(_digest(proof) in known for proof in proofs):
            raise PistageError(
                Code.FORBIDDEN,
                "this route is for masters that have the cluster key",
                hint="give every master the same cluster_key_file, and upgrade one before it joins",
            )
        return await handler(request)

    return middleware


class _Authorization(Frozen):
    """A request's `Authorization` header. `secret` is "" if there is none."""

    is_bearer: bool
    secret: Hidden[str]

    @classmethod
    def of(cls, request: web.Request) -> _Authorization:
        scheme, _, secret = request.headers.get("Authorization", "").partition(" ")
        return cls(is_bearer=scheme.lower() == "bearer", secret=secret.strip())

    @property
    def is_user_token(self) -> bool:
        return self.is_bearer and self.secret.startswith(TOKEN_PREFIX)

    def bearer_digest(self) -> bytes:
        """Return the digest of a bearer token, or b"", which matches no token."""
        digest = _digest(self.secret) if self.is_bearer else None
        return digest or b""


class _CredentialReader:
    """Identifies the credential of a request. `require_token` describes the parameters."""

    def __init__(
        self,
        token: str | None,
        logins: csrf.LoginRegister | None,
        names: Collection[str],
        agents: AgentRegister | None,
        *,
        has_gate: bool,
    ) -> None:
        self._token_digest = _digest(token)
        self._masters_digest = _digest(credential_of(token))
        self._logins = logins
        self._names = names
        self._agents = agents
        self._has_gate = has_gate

    async def credential_in(self, request: web.Request, needed: Permission) -> Credential:
        """Return the request's credential, or raise PistageError. A user's API token is left to the gate to verify."""
        authorization = _Authorization.of(request)
        accepts_users = self._has_gate and needed not in INTERNAL
        user_token = authorization.secret if accepts_users and authorization.is_user_token else None
        if self._token_digest is None or self._masters_digest is None:  # the cluster has no token
            return self._credential_in_open_cluster(request, user_token=user_token)

        cookie = await self._session_cookie_in(request, needed)
        if cookie is not None:
            return cookie

        digest = authorization.bearer_digest()
        is_cluster_token = hmac.compare_digest(digest, self._token_digest)
        is_of_master = hmac.compare_digest(digest, self._masters_digest)
        if is_cluster_token or is_of_master:
            _refuse_on_wrong_route(needed, is_of_master=is_of_master)
            return Credential(CredentialKind.CLUSTER_TOKEN)  # the masters' credential is derived from that token

        if user_token is not None:
            return Credential(CredentialKind.USER_TOKEN, user_token)

        if accepts_users and needed is Permission.VISITOR and not authorization.secret:  # an anonymous visitor
            return Credential(CredentialKind.NOTHING)

        # The only remaining possibility is an agent's secret. An agent is not a client, so its `Credential` is empty.
        # Handlers find its id under the request key `AGENT`.
        request[AGENT] = await _agent_of(request, authorization.secret, needed, self._agents, self._logins)
        return Credential(CredentialKind.NOTHING)

    def _credential_in_open_cluster(self, request: web.Request, *, user_token: str | None) -> Credential:
        """Identify a request to a cluster that has no token. Only the checks against foreign web pages apply."""
        csrf.reject_unknown_host(request, self._names)
        csrf.reject_cross_origin(request)
        if user_token is None:
            return Credential(CredentialKind.NOT_NEEDED)
        return Credential(CredentialKind.USER_TOKEN, user_token)

    async def _session_cookie_in(self, request: web.Request, needed: Permission) -> Credential | None:
        """Return the credential of a valid session cookie, and store its login in the request."""
        if self._logins is None:
            return None
        secret = _cookie_secret_in(request, self._logins.cookie, needed)
        login = await self._logins.find(secret) if secret else None
        if not login:
            return None
        csrf.reject_cross_origin(request, is_by_cookie=True)
        request[csrf.LOGIN] = login
        return Credential(CredentialKind.COOKIE, secret)


def _refuse_on_wrong_route(needed: Permission, *, is_of_master: bool) -> None:
    """Accept the masters' credential only on the routes between masters, and the cluster token only on the others."""
    is_route_of_masters = needed is Permission.PEER
    if is_of_master != is_route_of_masters:
        hint = "only masters use /raft/; give agents and commands the token, and URLs without a path"
        raise PistageError(Code.FORBIDDEN, "this credential is not valid for this route", hint=hint)


async def _agent_of(
    request: web.Request,
    secret: str,
    needed: Permission,
    agents: AgentRegister | None,
    logins: csrf.LoginRegister | None,
) -> str:
    """Return the id of the agent that presented this secret.

    Raises PistageError if the secret is unknown, or if the route is not for agents.
    """
    if agents is None or (agent_id := await agents.find(secret)) is None:
        raise _unauthenticated(request, logins.cookie if logins else "")
    if needed is not Permission.AGENT:
        raise PistageError(
            Code.FORBIDDEN,
            "this is an agent's credential, which is valid only for agent routes",
            hint="commands and masters need the cluster token: set token_file",
        )
    return agent_id


def _unauthenticated(request: web.Request, cookie: str) -> PistageError:
    if cookie in request.cookies and not request.headers.get("Authorization"):
        return PistageError(
            Code.UNAUTHENTICATED, "this session has ended", hint="log in again; `pistage open` creates a login link"
        )
    return no_credential()


def _cookie_secret_in(request: web.Request, cookie: str, needed: Permission) -> str:
    """Return the secret from the session cookie.

    Returns "" if there is no cookie, if the request has an Authorization header, or if the route is internal.
    """
    # A path without a route can be in `INTERNAL` too. A logged-in user should get a 404 there, so the cookie counts.
    has_route = request.match_info.http_exception is None
    is_internal = needed in INTERNAL and has_route
    return "" if is_internal or request.headers.get("Authorization") else request.cookies.get(cookie, "")


async def _disconnect_when_session_ends(logins: csrf.LoginRegister, secret: str, request: web.Request) -> None:
    await logins.until_ended(secret)
    request.protocol.force_close()


def _digest(secret: str | None) -> bytes | None:
    return None if secret is None else hashlib.sha256(secret.encode("utf-8", "surrogateescape")).digest()
