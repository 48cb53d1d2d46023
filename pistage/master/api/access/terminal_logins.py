"""API routes for `pistage login`, which issue an API token to a terminal.

The user authenticates with a password, an invitation, or a device code that they confirm in a browser.
"""

from __future__ import annotations

from typing import Final

from aiohttp import web

from pistage.api_types.logins import DeviceLogin, NewDeviceLogin, TerminalToken
from pistage.api_types.requests.common import Body
from pistage.api_types.requests.logins import DeviceLoginBody, DeviceSecretBody, TerminalTokenBody
from pistage.core import limits
from pistage.core.commands import CreateToken, SetPassword
from pistage.errors import Code, PistageError
from pistage.master.access import device_codes
from pistage.master.access.device_codes import DeviceCode, DeviceCodes
from pistage.master.access.directory import Directory
from pistage.master.access.login_throttle import origin_of
from pistage.master.access.passwords import Passwords
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.audit.requests import CLAIMED_USER
from pistage.master.logins import verification
from pistage.master.logins.sessions import Logins
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import bodies, csrf, http
from pistage.master.web.caller import digest_of_token, new_token
from pistage.master.web.permissions import Permission
from pistage.value import field

_TOKEN_NAME: Final = "pistage login"
_ASK_EVERY_S: Final = 1.0
_NOT_STORED: Final = {"Cache-Control": "no-store"}


class TerminalLoginHandlers(ClientHandlers, kw_only=False):
    """The routes that issue API tokens to terminals: /api/v1/session/token and /api/v1/device-logins."""

    logins: Logins
    directory: Directory
    passwords: Passwords
    _codes: DeviceCodes = field(default_factory=DeviceCodes)

    @Route(
        "POST",
        "/api/v1/session/token",
        Permission.PUBLIC,
        By.LEADER,
        body=TerminalTokenBody,
        answers={201: TerminalToken},
        body_bytes_max=limits.LOGIN_BODY_BYTES_MAX,
    )
    @summary("""Create a token for a {"user"} with the {"password"}, or use the code of an {"invitation"} to set the
    {"password"} and create a token. The token is for the {"project"}, by default for all of the user's projects.""")
    async def log_in(self, request: web.Request) -> web.Response:
        sent = await self._read(request, TerminalTokenBody, '{"user", "password"} or {"invitation", "password"}')
        address = self.callers.address_of(request)
        async with verification.delay_auth_failures():
            if sent.user is not None and sent.invitation is None:
                user = request[CLAIMED_USER] = verification.normalize_user_name(sent.user)
                async with verification.by_password(self.replica, self.passwords, user, sent.password, address):
                    made = await self._make_token(user, sent.project)
            elif sent.invitation is not None and sent.user is None:
                link_digest = self.logins.digest_of(sent.invitation)
                user = await self._accept(link_digest, sent, address)
                made = await self._make_token(user, sent.project)
            else:
                raise PistageError(Code.INVALID, "expected either user or invitation", hint="use `pistage login`")
        return http.answer(made, status=201, headers=_NOT_STORED)

    async def _accept(self, link_digest: str, sent: TerminalTokenBody, address: str) -> str:
        """Redeem an invitation link: set the invited user's password, and return the user name.

        If this fails, the link stays valid.
        """
        user = await verification.load_link_owner(self.replica, link_digest)
        if user == self.callers.cluster_owner:
            raise PistageError(
                Code.INVALID,
                "this link is not an invitation: it logs in a browser with the cluster token",
                hint="open it in a browser; `pistage user add NAME` prints an invitation",
            )
        await self._refuse_unless_member(user, sent.project)
        stored = await self.passwords.hash(sent.password, address)
        await self.replica.propose(SetPassword(user=user, password=stored, by=link_digest))
        return user

    @Route(
        "POST",
        "/api/v1/device-logins",
        Permission.PUBLIC,
        By.LEADER,
        body=DeviceLoginBody,
        needs_body=False,
        answers={201: NewDeviceLogin},
        body_bytes_max=limits.LOGIN_BODY_BYTES_MAX,
        changes_nothing=True,
    )
    @summary("""Start a device login: get a code that the user confirms in a browser within ten minutes. The token is
    for the {"project"}, by default for all of the user's projects. The code is stored only in the leader's memory.""")
    async def begin(self, request: web.Request) -> web.Response:
        sent = await self._read(request, DeviceLoginBody, '{"project": name}, or nothing')
        made, secret = self._codes.add(self.callers.address_of(request), sent.project)
        shown: NewDeviceLogin = {
            "code": made.code,
            "secret": secret,
            "path": f"/device?code={made.code}",
            "expires_in_s": device_codes.AGE_S,
            "interval_s": _ASK_EVERY_S,
        }
        if csrf.has_public_url(request):
            shown["url"] = csrf.url_of(request) + shown["path"]
        return http.answer(shown, status=201, headers=_NOT_STORED)

    @Route(
        "POST",
        "/api/v1/device-logins/token",
        Permission.PUBLIC,
        By.LEADER,
        body=DeviceSecretBody,
        answers={200: TerminalToken, 204: None},
        body_bytes_max=limits.LOGIN_BODY_BYTES_MAX,
        changes_nothing=True,
    )
    @summary("""Get the token of a login code by its {"secret"}: 204 until the code is confirmed, 404 once it has
    expired.""")
    async def fetch_token(self, request: web.Request) -> web.Response:
        sent = await self._read(request, DeviceSecretBody, '{"secret": the login code\'s secret}')
        token = self._codes.of_secret(sent.secret).token
        return web.Response(status=204) if token is None else http.answer(token, headers=_NOT_STORED)

    @Route("GET", "/api/v1/device-logins/{code}", Permission.USER, By.LEADER, answers={200: DeviceLogin})
    @summary("Show the address that requested a login code, and the requested project. Needs a user's browser session.")
    async def show(self, request: web.Request) -> web.Response:
        waiting = self._waiting_for(request)
        shown: DeviceLogin = {
            "code": waiting.code,
            "address": waiting.address,
            "is_same_address": waiting.origin == origin_of(self.callers.address_of(request)),
            "age_s": self._codes.age_s(waiting),
            "project": waiting.project,
        }
        return http.answer(shown, headers=_NOT_STORED)

    @Route("POST", "/api/v1/device-logins/{code}/confirm", Permission.USER, By.LEADER, answers={204: None})
    @summary("Confirm a login code, so that its terminal gets a token for this user. Needs a user's browser session.")
    async def confirm(self, request: web.Request) -> web.Response:
        waiting = self._waiting_for(request)
        # Claim the code before the `await`, so that a concurrent request cannot confirm it too. If no token is made,
        # `finally` releases the code again.
        waiting.is_taken = True
        try:
            waiting.token = await self._make_token(self.callers.owner_of(request), waiting.project)
        finally:
            waiting.is_taken = waiting.token is not None
        return web.Response(status=204)

    def _waiting_for(self, request: web.Request) -> DeviceCode:
        """Return the pending `pistage login` request that a user is about to confirm in the browser.

        The request path has the login's device code. The caller must have a browser session. Otherwise the holder of an
        API token could confirm a login, and so obtain a token with more rights and a longer lifetime.
        """
        caller = self.callers.caller_of(request)
        if caller.session is None or caller.name not in self.directory.accounts:
            raise PistageError(
                Code.FORBIDDEN,
                "a login code must be confirmed in a browser that is logged in as a user",
                hint="if you logged in with the cluster token, log out and log in with your own name",
            )
        return self._codes.unconfirmed(request.match_info["code"])

    async def _read[T: Body](self, request: web.Request, kind: type[T], expected: str) -> T:
        csrf.reject_cross_origin(request)
        body = await http.read_body(request, bytes_max=limits.LOGIN_BODY_BYTES_MAX)
        sent = bodies.parse(body, kind, expected=expected)
        if not self.callers.has_token:
            raise PistageError(Code.CONFLICT, "this master requires no login", hint="send requests without a token")
        return sent

    async def _make_token(self, user: str, project: str | None) -> TerminalToken:
        await self._refuse_unless_member(user, project)
        token_id, token = new_token()
        requested_ends_at = self.replica.now_ms() + limits.TOKEN_S * 1000
        made = await self.replica.propose(
            CreateToken(
                id=token_id,
                digest=digest_of_token(token),
                user=user,
                name=_TOKEN_NAME,
                project=project,
                ends_at=requested_ends_at,
                owner=user,
            )
        )
        ends_at = int(str(made.value["ends_at"]))  # the state machine may have shortened the token's lifetime
        return {"token": token, "id": token_id, "user": user, "project": project, "expires_at": rfc3339(ends_at)}

    async def _refuse_unless_member(self, user: str, project: str | None) -> None:
        await self.directory.until_current()
        account = self.directory.accounts.get(user)
        if project is None:
            return
        is_member = project in self.directory.projects and account and account.role_in(project)
        if not is_member:
            hint = "leave out --project, or ask an admin of the project for a role"
            raise PistageError(Code.NOT_FOUND, f"{user} has no project {project[:50]!r}", hint=hint)
