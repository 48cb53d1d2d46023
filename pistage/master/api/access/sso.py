"""API routes for single sign-on (SSO) with OIDC.

`begin` redirects the browser to the identity provider, which returns it to `finish`. That exchange, a "flow", has one
of two purposes. A login creates or updates the user, and starts a session. A link logs nobody in: a user who is already
logged in proves that the account at the provider is theirs.
"""

from __future__ import annotations

import logging
import shlex
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

from aiohttp import hdrs, web
from yarl import URL

from pistage.config.services import MasterConfig, SingleSignOn
from pistage.core import limits
from pistage.core.access import UserKind
from pistage.core.commands import SyncSsoUser, versions
from pistage.core.machine.access.linked_accounts import login_not_chosen
from pistage.core.values.text import truncate_end
from pistage.errors import Code, PistageError
from pistage.master.access.directory import Directory
from pistage.master.api.access.stored_sso import StoredSso, provider_in_use
from pistage.master.api.declaration import By, Route, summary
from pistage.master.audit.requests import CLAIMED_USER
from pistage.master.consensus.clock import MasterClock
from pistage.master.consensus.members import Members
from pistage.master.consensus.replica import Replica
from pistage.master.logins.sessions import Logins
from pistage.master.sso import flows, roles
from pistage.master.sso.account_proofs import AccountProofs, ProvenAccount
from pistage.master.sso.claims import ProviderUser
from pistage.master.sso.flows import CALLBACK_PATH
from pistage.master.sso.logout import LogoutCookies
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.access import sso_queries
from pistage.master.web import csrf, http
from pistage.master.web.permissions import Permission
from pistage.remedies import RemedyCode
from pistage.value import Mutable, replace

if TYPE_CHECKING:
    from pistage.master.sso.provider import IdentityProvider

log = logging.getLogger(__name__)

_LOGIN_PATH: Final = "/api/v1/sso/login"
_COOKIE: Final = "pistage_sso"
_ACCOUNTS_PAGE: Final = "/accounts"
_IF_INVITED: Final = (
    "if you were invited, log in with your invitation link or your password first, then link this account under "
    "Linked accounts and allow it to log you in"
)


class SsoHandlers(Mutable, kw_only=False):
    """The routes under /api/v1/sso, which start and complete a single sign-on login."""

    settings: MasterConfig
    replica: Replica
    members: Members
    directory: Directory
    logins: Logins
    identity_provider: IdentityProvider | None
    clock: MasterClock
    stored_sso: StoredSso | None = None

    @property
    def _flows(self) -> flows.SsoFlows:
        key = self.logins.digest_of("the key of single sign-on")  # an HMAC of a fixed label derives a secret key
        return flows.SsoFlows(key, self.clock.now_ms)

    @property
    def _logout_cookies(self) -> LogoutCookies:
        return LogoutCookies(self.settings.public_url, self.logins.cookie)

    async def refuse_unless_ready(self) -> None:
        """Raise PistageError `not_found` if SSO is not configured, or `unavailable` until all masters support it."""
        await self._provider()
        if self.replica.command_version < versions.SINCE[SyncSsoUser]:
            # A new cluster accepts requests shortly before it knows its Raft command version.
            await self.members.until_known()
        if self.replica.command_version < versions.SINCE[SyncSsoUser]:
            raise PistageError(
                Code.UNAVAILABLE,
                "single sign-on works once every master has been upgraded",
                hint="`pistage cluster status` shows the version of each; until then use the token",
            )

    @Route(
        "GET",
        _LOGIN_PATH,
        Permission.PUBLIC,
        By.THIS_MASTER,
        query="next moved link",
        answers={302: None},
        before=refuse_unless_ready,
    )
    @summary("""Redirect a browser to the SSO provider, which returns it to the path ?next= after the login. A
    request to a host other than the `public_url` host is first redirected there, with ?moved=1. With ?link=1,
    nobody logs in: the browser returns to /accounts with a proof of the account, for POST /api/v1/session/accounts.""")
    async def begin(self, request: web.Request) -> web.Response:
        page = flows.checked_page(request.query.get("next") or "/")
        is_link = http.is_set(request, "link")
        if not (csrf.is_at_public_url(request) or http.is_set(request, "moved")):
            # The cookie must be set on the callback's host. Redirect only once, because a proxy may hide the host.
            query = {"next": page, "moved": "1"} | ({"link": "1"} if is_link else {})
            return _redirect(str(URL(self.settings.public_url + _LOGIN_PATH).with_query(query)))
        if is_link:
            self._refuse_link_until_upgraded()
            if await self._session_of(request) is None:
                return _redirect(f"{self.settings.public_url}/login#{_ACCOUNTS_PAGE}")
        secret = flows.secret_for(request.cookies.get(_COOKIE, ""))
        flow = self._flows.begin(secret, page, is_link=is_link)
        provider = await self._provider()
        # After a logout, force the provider to ask again, instead of silently reusing the browser's session there.
        response = _redirect(await provider.login_url(flow, is_forced=self._logout_cookies.has_logged_out(request)))
        public = URL(self.settings.public_url + "/api/v1/sso/")
        response.set_cookie(
            _COOKIE,
            secret,
            max_age=flows.FLOW_S,
            path=public.raw_path,
            httponly=True,
            samesite="Lax",  # the browser returns from the provider's site
            secure=public.scheme == "https",
        )
        return response

    @Route(
        "GET",
        CALLBACK_PATH,
        Permission.PUBLIC,
        By.LEADER,
        query="code state iss error error_description",
        answers={302: None},
        body_bytes_max=limits.LOGIN_BODY_BYTES_MAX,
        before=refuse_unless_ready,
    )
    @summary(
        "Complete an SSO login. The provider redirects here with ?code= and ?state=; the response sets the cookie."
    )
    async def finish(self, request: web.Request) -> web.Response:
        provider = await self._provider()
        flow = self._flows.resume(request.cookies.get(_COOKIE, ""), request.query.get("state", ""))
        user = await provider.fetch_user(flow, request.query)
        if flow.is_link:
            return await self._offer_link(request, provider, user, flow.page)
        if provider.is_git_provider and self.stored_sso is not None:
            user = await self.stored_sso.with_confirmed_groups(provider, user)
        name = await self._admit(request, provider, user)
        response = _redirect(self.settings.public_url + flow.page)
        # This comes before `log_in`, because older masters forward only the last cookie.
        self._logout_cookies.note_login(response, user.id_token)
        await self.logins.log_in(request, response, name)
        return response

    def _refuse_link_until_upgraded(self) -> None:
        """Raise PistageError `unavailable` while a master could not complete the flow, or store the link."""
        if self.replica.command_version < versions.SELF_LINKS_SINCE:
            hint = "until then, a cluster administrator can link it with `pistage user link`"
            raise PistageError(
                Code.UNAVAILABLE, "you can link an account once every master has been upgraded", hint=hint
            )

    async def _session_of(self, request: web.Request) -> str | None:
        """Return the digest of the browser's session, or None if it is not logged in."""
        secret = request.cookies.get(self.logins.cookie, "")
        return self.logins.digest_of(secret) if await self.logins.find(secret) else None

    async def _offer_link(
        self, request: web.Request, provider: IdentityProvider, user: ProviderUser, page: str
    ) -> web.Response:
        """Send the browser to the console, which asks whether to link the account.

        The user must confirm, because another website could have logged the browser in to an attacker's account at the
        provider, and then started this flow.
        """
        if (session := await self._session_of(request)) is None:
            message = "your session ended before the account was linked"
            raise PistageError(Code.UNAUTHENTICATED, message, remedy=RemedyCode.LINK_OWN_ACCOUNT.of())
        # This command is not proposed. It is only built to get the login names that an ordinary login would store.
        logins = roles.sync_command(provider.settings, replace(user, groups=()), projects=()).logins
        account = ProvenAccount(
            provider=provider.settings.issuer, account_id=user.subject, login=next(iter(logins), "")
        )
        proof = proofs_of(self.logins, self.clock).issue(session, account)
        return _redirect(f"{self.settings.public_url}{_ACCOUNTS_PAGE}#{urlencode({'proof': proof, 'next': page})}")

    async def _admit(self, request: web.Request, provider: IdentityProvider, user: ProviderUser) -> str:
        """Update an authenticated user's roles from their groups at the provider, and return their user name.

        Raises PistageError `forbidden` if the user then has no role in the cluster.
        """
        name, command = await self._prepare_sync(request, provider, user)
        if user.why_no_groups:
            self._refuse_if_groups_matter(provider, name, user)
        # Anyone may have an account at the provider, so a stranger's login must not write to the Raft log. Stored
        # groups are corrected even for a user without a role, because the user's repositories still rely on them.
        gets_role = bool(command.roles) or command.is_operator
        if gets_role or self._has_role(name) or self._has_groups(name):
            name = await self._sync(command, user)
        if self._has_role(name):
            return name
        refusal = _no_role_error(user, command, name)
        is_known_user = bool(name)
        raise refusal if is_known_user else self._with_linking_advice(refusal)

    async def _prepare_sync(
        self, request: web.Request, provider: IdentityProvider, user: ProviderUser
    ) -> tuple[str, SyncSsoUser]:
        """Return the user's stored name, or "" for a new user, and the command that would create or update the user."""
        settings = provider.settings
        async with self.replica.reader.snapshot() as snapshot:
            subject, stored_name = await load_account(snapshot, settings, user.subject)
            # An existing user may have linked this account to themselves without allowing it to log them in.
            if not stored_name and (owner := await sso_queries.self_linked_by(snapshot, settings.issuer, user.subject)):
                raise login_not_chosen(owner)
            free_names = [name for name in roles.names_for(user) if not await sso_queries.is_taken(snapshot, name)]
        await self.directory.until_current()
        request[CLAIMED_USER] = stored_name  # for the audit log
        command = roles.sync_command(settings, user, self.directory.projects, ignores_case=provider.is_git_provider)
        name_if_new = free_names[0] if free_names else stored_name  # an existing user keeps their name
        supports_logins = self.replica.command_version >= versions.LINKED_ACCOUNTS_SINCE
        logins = command.logins if supports_logins else ()
        return stored_name, replace(command, subject=subject, name=name_if_new, logins=logins)

    async def _sync(self, command: SyncSsoUser, user: ProviderUser) -> str:
        """Create or update the user, and return their name."""
        if not command.name:
            raise self._with_linking_advice(_no_name_error(user))
        outcome = await self.replica.propose(command)
        name = str(outcome.value["name"])
        await self.directory.until_current()
        return name

    def _with_linking_advice(self, refusal: PistageError) -> PistageError:
        """Add advice on linking accounts to an error, if the cluster has users who log in with a password.

        The person whose login is refused may be one of those users.
        """
        has_local_users = any(one.kind is UserKind.LOCAL for one in self.directory.accounts.values())
        if not has_local_users or self.replica.command_version < versions.SELF_LINKS_SINCE:
            return refusal
        hint = f"{_IF_INVITED}. Otherwise, {refusal.hint}"
        return PistageError(refusal.code, refusal.message, hint=hint, remedy=RemedyCode.LINK_OWN_ACCOUNT.of())

    def _refuse_if_groups_matter(self, provider: IdentityProvider, name: str, user: ProviderUser) -> None:
        """Reject a single sign-on login with unknown groups if the user had groups at the previous login.

        Call this when the identity provider did not supply the user's groups. The login is rejected because the stored
        groups, which grant roles, can be neither confirmed nor removed.
        """
        account = self.directory.accounts.get(name)
        if account is not None and account.groups:
            hint = "try again later"
            if provider.settings.kind == "oidc" and not provider.is_git_provider:
                hint += ", or have the provider add groups to the ID token and set sso.userinfo to false"
            raise PistageError(Code.UNAVAILABLE, f"your groups are unknown: {user.why_no_groups}", hint=hint)
        if account is not None:
            log.warning("the groups of %s are unknown: %s", name, user.why_no_groups)

    def _has_groups(self, name: str) -> bool:
        account = self.directory.accounts.get(name)
        return account is not None and bool(account.groups)

    def _has_role(self, name: str) -> bool:
        account = self.directory.accounts.get(name)
        return account is not None and (account.is_operator or bool(account.roles))

    async def _provider(self) -> IdentityProvider:
        if (provider := await provider_in_use(self.identity_provider, self.stored_sso)) is None:
            raise PistageError(
                Code.NOT_FOUND,
                "single sign-on is not configured on this master",
                hint="masters need public_url, and sso or a Git provider with a login; a test restore ignores them",
            )
        return provider


def proofs_of(logins: Logins, clock: MasterClock) -> AccountProofs:
    """Return the issuer of the proofs with which users link their own accounts."""
    return AccountProofs(logins.digest_of("the key of account proofs"), clock.now_ms)


async def load_account(snapshot: Snapshot, settings: SingleSignOn, sub: str) -> tuple[str, str]:
    """Return a user's stored subject and name, or the subject of a new user and "".

    A subject is "ISSUER_URL SUB". The same issuer may have been stored with or without a trailing slash, because the
    `sso` setting keeps that slash and a Git provider's URL does not. Both spellings are therefore tried.
    """
    issuer = settings.issuer.removesuffix("/")
    subject = roles.subject_of(settings, sub)
    for spelling in dict.fromkeys((subject, f"{issuer} {sub}", f"{issuer}/ {sub}")):
        if name := await sso_queries.name_of(snapshot, spelling):
            return spelling, name
    return subject, ""


def _no_name_error(user: ProviderUser) -> PistageError:
    """Build the error for an SSO user who has no usable user name.

    A generated numeric name would not identify the person, so a cluster administrator must choose a name.
    """
    subject = shlex.quote(user.subject)
    reason = user.why_no_name or f"{user.name[:70]!r} is not a valid user name"
    hint = f"ask a cluster administrator to choose one: `pistage user add NAME --sso {subject}`"
    if taken := roles.names_for(user):
        reason = f"the name {taken[0]!r} belongs, or belonged, to another user"
        hint += f". If you have a user here already: `pistage user link NAME --sso {subject}`"
    return PistageError(Code.FORBIDDEN, f"you are authenticated, but need a user name: {reason}", hint=hint)


def _no_role_error(user: ProviderUser, command: SyncSsoUser, name: str) -> PistageError:
    """Build the error for an SSO user who has no role. `name` is "" if the cluster does not know the user."""
    add_command = f"pistage user add {command.name or 'NAME'} --sso {shlex.quote(user.subject)}"
    manual_fix = f"give the user {name} a role" if name else f"add you with `{add_command}` and give you a role"
    if user.why_no_groups:
        groups = f"unknown, since {user.why_no_groups}"
    else:
        groups = truncate_end(", ".join(command.groups), 300) or "none"
    return PistageError(
        Code.FORBIDDEN,
        f"you are authenticated, but have no role in this cluster (your groups: {groups})",
        hint=f"ask a cluster administrator which group has a role, or to {manual_fix}",
    )


def _redirect(url: str) -> web.Response:
    headers = {hdrs.LOCATION: url, hdrs.CACHE_CONTROL: "no-store", "Referrer-Policy": "no-referrer"}
    return web.Response(status=302, headers=headers)
