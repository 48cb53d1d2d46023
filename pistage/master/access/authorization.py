"""Admits the requests of clients: finds the caller of a credential, checks the permission of the route, and hangs up
on readers who lose it."""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, Protocol, assert_never

from aiohttp import web

from pistage.core import limits
from pistage.core.access import CLUSTER, DEFAULT_PROJECT, LOCAL, Session, Token
from pistage.errors import Code, PistageError
from pistage.master.access.directory import Directory
from pistage.master.web.caller import (
    CALLER,
    CONFIRM,
    NOBODY,
    WITHDRAWN,
    Caller,
    Confirm,
    Credential,
    CredentialKind,
    digest_of_token,
    project_named,
)
from pistage.master.web.http import Handler
from pistage.master.web.permissions import LEAST_ROLE, Permission, refuse_unless_permitted
from pistage.value import Mutable

_EXPIRY_LOOK_S: Final = 30.0  # how long a stream may outlast the expiry of its credential
_SESSION_ID_CHARS: Final = 12
_LOG_IN: Final = "log in again: pistage login"


class LoginDigests(Protocol):
    """Names logins, and reports the use of credentials."""

    cookie: str  # its name

    def digest_of(self, secret: str) -> str:
        """The digest of the secret in a cookie."""

    def note_used(self, digests: Iterable[str]) -> None:
        """Record these as used, some time soon."""


class _Admission(Mutable, kw_only=False, eq=False):
    """A request that is under way. It was last checked when the directory had seen `changes`."""

    request: web.Request
    credential: Credential
    needed: Permission
    changes: int = -1


class ClientGate:
    """Decides on every request of a client. Run `serve` on every master; `now_ms` is the time that they agree on.

    `is_cut_off` says whether this master has been without a leader for too long to know who may read.
    """

    def __init__(
        self,
        directory: Directory,
        logins: LoginDigests,
        token: str | None,
        now_ms: Callable[[], int],
        is_cut_off: Callable[[], bool] = lambda: False,
    ) -> None:
        self._directory, self._logins, self._now_ms = directory, logins, now_ms
        self._is_cut_off = is_cut_off
        key = (token or "").encode("utf-8", "surrogateescape")
        #: By this `RevokeClusterToken` names the cluster's token.
        self.cluster_token_digest = hmac.new(key, b"pistage clients", "sha256").hexdigest()
        self._readers: set[_Admission] = set()
        directory.on_change(self._hang_up_on_refused)

    @property
    def is_cluster_token_revoked(self) -> bool:
        return self._directory.revoked_token == self.cluster_token_digest

    async def admit(
        self, request: web.Request, credential: Credential, needed: Permission, handler: Handler
    ) -> web.StreamResponse:
        """Answer the request by `handler`, or raise PistageError: `unauthenticated`, `forbidden` or `not_found`."""
        admission = _Admission(request, credential, needed)
        try:
            self._check(admission)
        except PistageError:  # maybe it was allowed a moment ago, and this master is behind
            await self._directory.until_fresh()
            self._check(admission)
        self._note_use(request[CALLER].token)
        confirm: Confirm = partial(self._confirm, admission)
        request[CONFIRM] = confirm
        if request.method not in {"GET", "HEAD"}:  # a change may take the right of its own caller away
            return await handler(request)
        self._readers.add(admission)
        try:
            return await handler(request)
        finally:
            self._readers.discard(admission)

    async def serve(self) -> None:
        """Hang up on readers whose credential has expired or cannot be checked, until cancelled."""
        while True:
            await asyncio.sleep(_EXPIRY_LOOK_S)
            self._hang_up_on_refused()

    def caller_of(self, credential: Credential) -> Caller:
        """Who has this credential now. PistageError `unauthenticated` if it is nobody's."""
        match credential.kind:
            case CredentialKind.NOTHING:
                return NOBODY
            case CredentialKind.NOT_NEEDED:
                return Caller(name=LOCAL, credential="none", is_operator=True)
            case CredentialKind.CLUSTER_TOKEN:
                self._refuse_if_cluster_token_is_revoked()
                return Caller(name=CLUSTER, credential="cluster token", is_operator=True)
            case CredentialKind.USER_TOKEN:
                return self.caller_of_token(self._directory.tokens.get(digest_of_token(credential.secret)))
            case CredentialKind.COOKIE:
                return self.caller_of_session(self._directory.sessions.get(self._logins.digest_of(credential.secret)))
            case other:
                assert_never(other)

    def caller_of_token(self, token: Token | None) -> Caller:
        """The user of a token, with the roles that it leaves them. PistageError `unauthenticated`."""
        account = None if token is None else self._directory.accounts.get(token.user)
        if token is None or account is None:
            raise PistageError(Code.UNAUTHENTICATED, "this token is wrong, or was revoked", hint=_LOG_IN)
        if token.ends_at <= self._now_ms():
            raise PistageError(Code.UNAUTHENTICATED, "this token has expired", hint=_LOG_IN)
        is_operator, roles = account.is_operator, account.roles
        if token.is_narrowed:
            projects = self._directory.projects if token.project is None else (token.project,)
            left = {project: token.narrow(project, account.role_in(project)) for project in projects}
            is_operator, roles = False, {project: role for project, role in left.items() if role is not None}
        return Caller(
            name=token.user, credential=f"token {token.id}", is_operator=is_operator, roles=roles, token=token
        )

    def caller_of_session(self, session: Session | None) -> Caller:
        """Who is logged in. PistageError `unauthenticated`."""
        if session is not None and session.ends_at > self._now_ms():
            caller = partial(
                Caller, name=session.owner, credential=f"session {session.digest[:_SESSION_ID_CHARS]}", session=session
            )
            if session.owner == CLUSTER:
                self._refuse_if_cluster_token_is_revoked()
                return caller(is_operator=True)
            if (account := self._directory.accounts.get(session.owner)) is not None:
                return caller(is_operator=account.is_operator, roles=account.roles)
        raise PistageError(Code.UNAUTHENTICATED, "this session has ended", hint="log in again")

    def refuse_if_cut_off(self, caller: Caller, needed: Permission) -> None:
        """PistageError `unavailable` if the caller's right may have been revoked long ago, unknown to this master.

        The cluster's token goes on, and so do operators outside projects: they must find the fault, and save the state.
        """
        is_exempt = caller.name in {CLUSTER, LOCAL} or (caller.is_operator and needed not in LEAST_ROLE)
        if not is_exempt and self._is_cut_off():
            raise PistageError(
                Code.UNAVAILABLE,
                "this master has no leader, so it cannot check permissions",
                hint="try again, or ask another master; a cluster administrator can check `pistage cluster status`",
            )

    def is_outsider(self, request: web.Request) -> bool:
        """Whether a request has the cookie of a user without a role in the default project. It admits nothing."""
        secret = request.cookies.get(self._logins.cookie, "")
        session = self._directory.sessions.get(self._logins.digest_of(secret)) if secret.isascii() else None
        account = None if session is None else self._directory.accounts.get(session.owner)
        return account is not None and account.role_in(DEFAULT_PROJECT) is None

    def _refuse_if_cluster_token_is_revoked(self) -> None:
        if self.is_cluster_token_revoked:
            hint = (
                "use a user's token: pistage login. If no user can log in, give the masters a new token in token_file"
            )
            raise PistageError(Code.UNAUTHENTICATED, "the cluster's token was revoked", hint=hint)

    def _check(self, admission: _Admission) -> None:
        request = admission.request
        caller = request[CALLER] = self.caller_of(admission.credential)
        refuse_unless_permitted(caller, admission.needed, project_named(request, caller), self._directory.projects)
        if request.method in {"GET", "HEAD"}:  # a change is checked again by the leader
            self.refuse_if_cut_off(caller, admission.needed)
        admission.changes = self._directory.changes

    async def _confirm(self, admission: _Admission) -> None:
        await self._directory.until_current()
        if admission.changes != self._directory.changes:
            self._check(admission)

    def _note_use(self, token: Token | None) -> None:
        if token is not None and (token.used_at or 0) < self._now_ms() - limits.LOGIN_USE_KNOWN_MS:
            self._logins.note_used([token.digest])

    def _hang_up_on_refused(self) -> None:
        """A reader who may see less than before is cut off, too: what its stream shows was chosen at its start."""
        for admission in list(self._readers):
            request = admission.request
            before = request[CALLER]
            try:
                self._check(admission)
            except PistageError:
                is_allowed = False
            else:
                is_allowed = not _has_less(request[CALLER], before, project_named(request, before))
            if not is_allowed:
                self._readers.discard(admission)
                if (withdrawn := request.get(WITHDRAWN)) is not None:
                    withdrawn.set()
                else:
                    request.protocol.force_close()


def _has_less(now: Caller, before: Caller, project: str) -> bool:
    role, former = now.role_in(project), before.role_in(project)
    is_lowered = former is not None and (role is None or not role.includes(former))
    return is_lowered or before.is_operator > now.is_operator
