"""Authentication and authorization of client requests.

Resolves a credential (API token, session cookie or cluster token) to a caller, such as a project member or a cluster
administrator, and checks the permission that the route requires. A client that is reading a streamed response is
disconnected if it loses that permission.
"""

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
    ANONYMOUS_CALLER,
    CALLER,
    CONFIRM,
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

_RECHECK_INTERVAL_S: Final = 30.0  # how long a stream may stay open after its credential expires
_SESSION_ID_CHARS: Final = 12
_NEVER_CHECKED: Final = -1  # differs from every value of `Directory.changes`
_LOG_IN: Final = "log in again: pistage login"


class LoginDigests(Protocol):
    """The part of the login service that `ClientGate` needs: hashing session cookies and recording credential use."""

    cookie: str  # name of the session cookie

    def digest_of(self, secret: str) -> str:
        """Return the digest of a session cookie's secret."""

    def note_used(self, digests: Iterable[str]) -> None:
        """Record that these login sessions or API tokens, identified by their digests, were just used.

        The record is written after a short delay.
        """


class _Admission(Mutable, kw_only=False, eq=False):
    """An authorized request that is still in progress, tracked so that it can be disconnected if it loses its
    permission.

    `changes` is the value of the counter `Directory.changes` when the permission was last checked.
    """

    request: web.Request
    credential: Credential
    needed: Permission
    changes: int = _NEVER_CHECKED


class ClientGate:
    """Authenticates and authorizes every client request. Run `serve` on every master.

    `now_ms` returns the time that the masters agree on. `is_cut_off` returns whether this master has been without a
    leader for so long that its view of permissions may be out of date.
    """

    def __init__(
        self,
        directory: Directory,
        logins: LoginDigests,
        token: str | None,
        now_ms: Callable[[], int],
        is_cut_off: Callable[[], bool] = lambda: False,
    ) -> None:
        self._directory = directory
        self._logins = logins
        self._now_ms = now_ms
        self._is_cut_off = is_cut_off
        key = (token or "").encode("utf-8", "surrogateescape")
        #: The digest by which `RevokeClusterToken` identifies the cluster token.
        self.cluster_token_digest = hmac.new(key, b"pistage clients", "sha256").hexdigest()
        self._readers: set[_Admission] = set()
        directory.on_change(self._hang_up_on_refused)

    @property
    def is_cluster_token_revoked(self) -> bool:
        return self._directory.revoked_token == self.cluster_token_digest

    async def admit(
        self, request: web.Request, credential: Credential, needed: Permission, handler: Handler
    ) -> web.StreamResponse:
        """Authorize the request and pass it to `handler`.

        Raises PistageError `unauthenticated`, `forbidden` or `not_found` if access is denied.
        """
        admission = _Admission(request, credential, needed)
        try:
            self._check(admission)
        except PistageError:  # access may have just been granted, and this master may be lagging
            await self._directory.until_fresh()
            self._check(admission)
        self._note_use(request[CALLER].token)
        confirm: Confirm = partial(self._confirm, admission)
        request[CONFIRM] = confirm
        # A write may revoke its own caller's permission, and must still complete.
        if request.method not in {"GET", "HEAD"}:
            return await handler(request)
        self._readers.add(admission)
        try:
            return await handler(request)
        finally:
            self._readers.discard(admission)

    async def serve(self) -> None:
        """Periodically recheck the credentials of clients that are reading a streamed response.

        A client is disconnected if its credential has expired or cannot be checked. Runs until cancelled.
        """
        while True:
            await asyncio.sleep(_RECHECK_INTERVAL_S)
            self._hang_up_on_refused()

    def caller_of(self, credential: Credential) -> Caller:
        """Return the caller that a credential identifies. Raises PistageError `unauthenticated` if it is not valid."""
        match credential.kind:
            case CredentialKind.NOTHING:
                return ANONYMOUS_CALLER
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
        """Return the caller for an API token, with the user's roles limited to the token's scope.

        Raises PistageError `unauthenticated` if the token is unknown, revoked or expired.
        """
        account = None if token is None else self._directory.accounts.get(token.user)
        if token is None or account is None:
            raise PistageError(Code.UNAUTHENTICATED, "this token is wrong, or was revoked", hint=_LOG_IN)
        if token.ends_at <= self._now_ms():
            raise PistageError(Code.UNAUTHENTICATED, "this token has expired", hint=_LOG_IN)
        is_operator = account.is_operator
        roles = account.roles
        if token.is_narrowed:
            projects = self._directory.projects if token.project is None else (token.project,)
            narrowed = {project: token.narrow(project, account.role_in(project)) for project in projects}
            is_operator = False
            roles = {project: role for project, role in narrowed.items() if role is not None}
        return Caller(
            name=token.user,
            credential=f"token {token.id}",
            is_operator=is_operator,
            roles=roles,
            token=token,
            sees_all_projects=account.is_operator and token.project is None,
        )

    def caller_of_session(self, session: Session | None) -> Caller:
        """Return the caller for a login session. Raises PistageError `unauthenticated` if it is unknown or expired."""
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
        """Raise PistageError `unavailable` if this master's view of permissions may be out of date.

        A master that has had no leader for a long time may have missed a revocation. Three kinds of request are still
        allowed: those with the cluster token, those of cluster administrators on routes outside projects, and requests
        for metrics. Administrators must be able to notice and diagnose the fault, and back up the state.
        """
        is_project_route = needed in LEAST_ROLE  # the permissions that a role in a project grants
        is_exempt = caller.name in {CLUSTER, LOCAL} or (caller.is_operator and not is_project_route)
        if not is_exempt and needed is not Permission.METRICS and self._is_cut_off():
            raise PistageError(
                Code.UNAVAILABLE,
                "this master has no leader, so it cannot check permissions",
                hint="try again, or ask another master; a cluster administrator can check `pistage cluster status`",
            )

    def is_outsider(self, request: web.Request) -> bool:
        """Return whether the request comes from a logged-in user who has no role in the default project.

        Only the session cookie is examined, and its expiry is not checked, so do not use the result to grant access.
        """
        secret = request.cookies.get(self._logins.cookie, "")
        session = self._directory.sessions.get(self._logins.digest_of(secret)) if secret.isascii() else None
        account = None if session is None else self._directory.accounts.get(session.owner)
        return account is not None and account.role_in(DEFAULT_PROJECT) is None

    def _refuse_if_cluster_token_is_revoked(self) -> None:
        if self.is_cluster_token_revoked:
            hint = (
                "use a user's token: pistage login. If no user can log in, give the masters a new token in token_file"
            )
            raise PistageError(Code.UNAUTHENTICATED, "the cluster token was retired", hint=hint)

    def _check(self, admission: _Admission) -> None:
        request = admission.request
        caller = request[CALLER] = self.caller_of(admission.credential)
        refuse_unless_permitted(caller, admission.needed, project_named(request, caller), self._directory.projects)
        if request.method in {"GET", "HEAD"}:  # writes are checked again by the leader
            self.refuse_if_cut_off(caller, admission.needed)
        admission.changes = self._directory.changes

    async def _confirm(self, admission: _Admission) -> None:
        """Authorize the request again if any user, token, session or project has changed since the last check.

        A handler calls this method as `request[CONFIRM]`.
        """
        await self._directory.until_current()
        if admission.changes != self._directory.changes:
            self._check(admission)

    def _note_use(self, token: Token | None) -> None:
        """Record that an API token was used, unless its recorded time of use is recent enough."""
        if token is not None and (token.used_at or 0) < self._now_ms() - limits.LOGIN_USE_KNOWN_MS:
            self._logins.note_used([token.digest])

    def _hang_up_on_refused(self) -> None:
        """Disconnect clients that are reading a streamed response but have lost the permission to do so.

        A client whose role was merely lowered is disconnected too, because the content of the stream was selected for
        the earlier role.
        """
        for admission in list(self._readers):
            request = admission.request
            before = request[CALLER]
            try:
                self._check(admission)
            except PistageError:
                is_allowed = False
            else:
                is_allowed = not _has_lost_rights(request[CALLER], before, project_named(request, before))
            if not is_allowed:
                self._readers.discard(admission)
                withdrawn = request.get(WITHDRAWN)  # a handler stores this event to be notified instead of disconnected
                if withdrawn is not None:
                    withdrawn.set()
                else:
                    request.protocol.force_close()


def _has_lost_rights(now: Caller, before: Caller, project: str) -> bool:
    role = now.role_in(project)
    former = before.role_in(project)
    is_lowered = former is not None and (role is None or not role.includes(former))
    is_no_longer_operator = before.is_operator and not now.is_operator
    return is_lowered or is_no_longer_operator
