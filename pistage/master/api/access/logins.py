"""API routes for browser sessions: login, logout, login links and password changes."""

from __future__ import annotations

import json
import secrets
from typing import TYPE_CHECKING, Final

from aiohttp import web

from pistage.api_types.cluster import BrowserSession, LoginLink
from pistage.api_types.logins import LoginOptions, ProviderLogout
from pistage.api_types.requests.cluster import LoginBody, LoginLinkBody
from pistage.api_types.requests.logins import PasswordBody
from pistage.config.services import MasterConfig
from pistage.core import limits
from pistage.core.access import CLUSTER, UserKind
from pistage.core.commands import LogOut, MakeLoginLink, SetPassword, versions
from pistage.errors import Code, PistageError
from pistage.master.access.authorization import ClientGate
from pistage.master.access.directory import Directory
from pistage.master.access.passwords import Passwords, refuse_bad_password
from pistage.master.api.access.stored_sso import StoredSso, provider_in_use
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.audit.requests import CLAIMED_USER
from pistage.master.consensus.members import Members
from pistage.master.logins import verification
from pistage.master.logins.sessions import Logins
from pistage.master.sso.logout import LogoutCookies
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import bodies, csrf, http
from pistage.master.web.caller import TOKEN_PREFIX, Credential, CredentialKind
from pistage.master.web.permissions import Permission, visible_projects

if TYPE_CHECKING:
    from pistage.master.sso.provider import IdentityProvider

_SECRET_BYTES: Final = 32
_NOT_STORED: Final = {"Cache-Control": "no-store"}
_EXPECTED_LOGIN: Final = '{"user", "password"}, {"token": cluster token} or {"code": login link code}'


class LoginHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/session, which log browsers in and out and set passwords."""

    settings: MasterConfig
    members: Members
    logins: Logins
    directory: Directory
    gate: ClientGate
    passwords: Passwords
    identity_provider: IdentityProvider | None
    stored_sso: StoredSso | None = None

    async def refuse_until_upgraded(self) -> None:
        """Raise PistageError `unavailable` if any master runs a version that is too old for browser logins.

        Without this check, a login that is forwarded to such an old leader would fail with status 404.
        """
        if self._seems_too_old_for_logins():
            # A new cluster accepts requests shortly before it knows its Raft command version. Wait, and check again.
            await self.members.until_known()
        if self._seems_too_old_for_logins():
            raise PistageError(
                Code.UNAVAILABLE,
                "browsers can log in once every master has been upgraded",
                hint="`pistage cluster status` shows the version of each; until then use the token",
            )

    def _seems_too_old_for_logins(self) -> bool:
        needs_login = self.callers.has_token  # a cluster without a cluster token needs no login
        return needs_login and self.replica.command_version == versions.FIRST

    @Route("GET", "/api/v1/session", Permission.USER, By.THIS_MASTER, answers={200: BrowserSession})
    @summary("Show the caller, their credential and its expiry, and their projects and roles.")
    async def show(self, request: web.Request) -> web.Response:
        caller = self.callers.caller_of(request)
        account = self.directory.accounts.get(caller.name)
        shown: BrowserSession = {
            "owner": caller.name,
            "expires_at": rfc3339(caller.ends_at),
            "needs_login": self.callers.has_token,
            "kind": None if account is None else account.kind,
            "credential": caller.credential,
            "is_operator": caller.is_operator,
            "project": caller.default_project,
            "projects": [
                {"name": project.name, "role": caller.role_in(project.name), "is_public": project.is_public}
                for project in visible_projects(caller, self.directory.projects)
            ],
        }
        if caller.session is not None and caller.session.is_invited:
            shown["is_invited"] = True
        return http.answer(shown, headers=_NOT_STORED)

    @Route("GET", "/api/v1/session/options", Permission.PUBLIC, By.THIS_MASTER, answers={200: LoginOptions})
    @summary("Show the login methods and the public projects.")
    async def show_options(self, request: web.Request) -> web.Response:
        has_token = self.callers.has_token
        provider = await provider_in_use(self.identity_provider, self.stored_sso)
        shown: LoginOptions = {
            "needs_login": has_token,
            "takes_passwords": has_token
            and any(one.kind is UserKind.LOCAL for one in self.directory.accounts.values()),
            "takes_cluster_token": has_token and not self.gate.is_cluster_token_revoked,
            "sso": None if provider is None else provider.settings.label,
            "public_projects": sorted(name for name, one in self.directory.projects.items() if one.is_public),
        }
        return http.answer(shown, headers=_NOT_STORED)

    @Route(
        "POST",
        "/api/v1/session",
        Permission.PUBLIC,
        By.LEADER,
        body=LoginBody,
        answers={200: BrowserSession},
        body_bytes_max=limits.LOGIN_BODY_BYTES_MAX,
        is_in_trial=True,
        before=refuse_until_upgraded,
    )
    @summary("""Log in a browser with {"user"} and {"password"}, the cluster {"token"}, or the {"code"} of a login link.
    The response sets a session cookie.""")
    async def log_in(self, request: web.Request) -> web.Response:
        csrf.reject_cross_origin(request)
        body = await http.read_body(request, bytes_max=limits.LOGIN_BODY_BYTES_MAX)
        sent = bodies.parse(body, LoginBody, expected=_EXPECTED_LOGIN)
        response = web.Response(content_type="application/json", headers=_NOT_STORED)
        owner = self.callers.cluster_owner
        ends_at = None
        if self.callers.has_token:  # a cluster without a cluster token needs no login
            async with verification.delay_auth_failures():
                owner, ends_at = await self._make_login(request, response, sent)
        shown: BrowserSession = {"owner": owner, "expires_at": rfc3339(ends_at), "needs_login": self.callers.has_token}
        if sent.code is not None and owner != self.callers.cluster_owner:
            shown["is_invited"] = True
        response.text = json.dumps(shown)
        return response

    async def _make_login(self, request: web.Request, response: web.Response, sent: LoginBody) -> tuple[str, int]:
        """Verify the credentials and set the session cookie. Returns the session's owner and expiry time."""
        match sent:
            case LoginBody(user=str(name), password=str(password), token=None, code=None):
                return await self._log_in_by_password(request, response, name, password)
            case LoginBody(token=str(token), code=None, user=None, password=None):
                self._refuse_unless_cluster_token(token.strip())
                await self._refuse_retired_cluster_token()
                return CLUSTER, await self.logins.log_in(request, response, CLUSTER)
            case LoginBody(code=str(code), token=None, user=None, password=None):
                return await self._log_in_by_link(request, response, code, sent)
            case _:
                raise PistageError(
                    Code.INVALID, f"expected one of {_EXPECTED_LOGIN}", hint="`pistage open` creates a link"
                )

    async def _log_in_by_password(
        self, request: web.Request, response: web.Response, name: str, password: str
    ) -> tuple[str, int]:
        address = self.callers.address_of(request)
        user = verification.normalize_user_name(name)
        request[CLAIMED_USER] = user  # for the audit log
        async with verification.by_password(self.replica, self.passwords, user, password, address):
            return user, await self.logins.log_in(request, response, user)

    async def _log_in_by_link(
        self, request: web.Request, response: web.Response, code: str, sent: LoginBody
    ) -> tuple[str, int]:
        """Log in with the code of a one-time link. A link belongs to the cluster token, or is a user's invitation."""
        link_digest = self.logins.digest_of(code)
        owner = await verification.load_link_owner(self.replica, link_digest)
        request[CLAIMED_USER] = owner  # for the audit log
        if owner == CLUSTER:
            await self._refuse_retired_cluster_token()
        elif sent.unconfirmed:
            # An attacker's site could send the browser to an invitation link for the attacker's own account. The user
            # must therefore confirm the account's name first.
            raise PistageError(Code.CONFLICT, f"this link logs you in as {owner}", hint='omit "unconfirmed"')
        return owner, await self.logins.log_in(request, response, owner, link=link_digest)

    async def _refuse_retired_cluster_token(self) -> None:
        await self.directory.until_current()
        self.gate.caller_of(Credential(CredentialKind.CLUSTER_TOKEN))  # raises if the cluster token is retired

    def _refuse_unless_cluster_token(self, token: str) -> None:
        if self.logins.is_token(token):
            return
        if token.startswith(TOKEN_PREFIX):  # a session would have more rights than the token, and outlive it
            hint = "log in with your name and password, or by single sign-on"
            raise PistageError(Code.UNAUTHENTICATED, "an API token cannot be used to log in a browser", hint=hint)
        raise PistageError(
            Code.UNAUTHENTICATED,
            "this is not the cluster token",
            hint="the token is in the masters' token_file; `pistage open` logs you in without it",
        )

    @Route(
        "PUT",
        "/api/v1/session/password",
        Permission.USER,
        By.LEADER,
        body=PasswordBody,
        answers={204: None},
    )
    @summary("""Set your own {"password"} in a browser session, and end your other sessions. Needs the {"current"}
    password, unless the session started with an invitation.""")
    async def set_password(self, request: web.Request) -> web.Response:
        caller = self.callers.caller_of(request)
        address = self.callers.address_of(request)
        account = self.directory.accounts.get(caller.name)
        if caller.session is None or account is None or account.kind is not UserKind.LOCAL:
            raise PistageError(
                Code.FORBIDDEN,
                "only a local user who is logged in with a browser can set a password",
                hint="open the page /password; `pistage user invite NAME` prints a link for a user who cannot log in",
            )
        sent = await bodies.read(request, PasswordBody, expected='{"current": text, "password": text}')
        refuse_bad_password(sent.password)
        if not caller.session.is_invited:
            await self._check_current_password(caller.name, sent.current, address)
        new_hash = await self.passwords.hash(sent.password, address)
        await self.replica.propose(SetPassword(user=caller.name, password=new_hash, by=caller.session.digest))
        return web.Response(status=204)

    async def _check_current_password(self, user: str, current: str | None, address: str) -> None:
        if current is None:
            raise PistageError(Code.INVALID, "the current password is missing", hint='send it as "current"')
        stored = await verification.load_password(self.replica, user)
        if not await self.passwords.check(user, current, stored, address):
            hint = (
                "if you have forgotten it, ask a cluster administrator for a new invitation: `pistage user invite NAME`"
            )
            raise PistageError(Code.FORBIDDEN, "the current password is wrong", hint=hint)

    @Route(
        "DELETE",
        "/api/v1/session",
        Permission.PUBLIC,
        By.LEADER,
        answers={204: None, 200: ProviderLogout},
        body_bytes_max=limits.LOGIN_BODY_BYTES_MAX,
        is_in_trial=True,
    )
    @summary("""Log out the browser that sends the cookie, on all masters. After single sign-on, the response may have
    the `logout_url` that ends the provider's session.""")
    async def log_out(self, request: web.Request) -> web.Response:
        logins = self.logins
        csrf.reject_cross_origin(request, is_by_cookie=logins.cookie in request.cookies)
        secret = request.cookies.get(logins.cookie, "")
        if secret and await logins.find(secret):
            await self.replica.propose(LogOut(digest=logins.digest_of(secret)))
        response = await self._log_out_at_provider(request)
        csrf.set_cookie(request, response, logins.cookie, "")
        return response

    async def _log_out_at_provider(self, request: web.Request) -> web.Response:
        """Build the response to a logout, so that the browser's next SSO login needs credentials."""
        response = web.Response(status=204)
        provider = await provider_in_use(self.identity_provider, self.stored_sso)
        if provider is not None:
            cookies = LogoutCookies(self.settings.public_url, self.logins.cookie)
            id_token = cookies.id_token_in(request)
            url = None if id_token is None else await provider.logout_url(id_token)
            if url:
                response = http.answer(ProviderLogout(logout_url=url), headers=_NOT_STORED)
            cookies.note_logout(response)
        return response

    @Route(
        "POST",
        "/api/v1/session/links",
        Permission.USER,
        By.LEADER,
        body=LoginLinkBody,
        needs_body=False,
        answers={201: LoginLink, 200: LoginLink},
        is_in_trial=True,
        before=refuse_until_upgraded,
    )
    @summary("""Create a link that logs in a browser once, within ten minutes, and opens the page {"path"}. Needs
    the cluster token; with a user's API token, the response is a plain link that does not log in.""")
    async def make_link(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, LoginLinkBody, expected='{"path": page to open, such as "/runs"}')
        is_by_browser_session = csrf.LOGIN in request
        if is_by_browser_session:  # with links, a session could extend itself forever
            raise PistageError(
                Code.FORBIDDEN, "creating a link requires a token, not a browser session", hint="use `pistage open`"
            )
        # Only the cluster token gets a link that logs in. For a user's API token, the resulting session would have more
        # rights than the token, outlive it, and allow setting a password.
        if not self.callers.has_token or self.callers.owner_of(request) != CLUSTER:
            return http.answer({**csrf.link_to(request, sent.path or "/"), "expires_at": None})
        code = secrets.token_urlsafe(_SECRET_BYTES)
        command = MakeLoginLink(
            digest=self.logins.digest_of(code),
            owner=self.callers.owner_of(request),
            age_ms=limits.LOGIN_LINK_MS,
        )
        made = (await self.replica.propose(command)).value
        link = csrf.link_to(request, f"/login#{code}{sent.path}")
        return http.answer({**link, "expires_at": rfc3339(int(str(made["ends_at"])))}, status=201)
