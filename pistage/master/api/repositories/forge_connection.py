"""Turns a request to add or reconnect a Git provider ("forge") into the settings and credentials to store.

If a provider is already stored under the request's name, the request is one of three things:

- A reconnection: it names the same server at the same URL. Settings that it does not replace carry over.
- A move: it names the same server at a new URL, which the user has confirmed with `--move`. Settings carry over too,
  but stored credentials are never sent to the new URL.
- A replacement: it names another server. Nothing carries over.

A provider's `login` lets users log in to Pistage with their accounts there, through an OAuth application. Its `groups`
map the provider's organizations and teams to roles. A login without groups is stored, but turned off.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import AsyncExitStack, suppress

from pistage.api_types.requests.forges import ForgeBody, ForgeLoginBody
from pistage.core.commands import versions
from pistage.core.machine.access.linked_accounts import provider_of
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.repositories.addresses import checked_url
from pistage.core.repositories.settings import Forge, ForgeKind
from pistage.errors import Code, PistageError
from pistage.master.api.repositories import same_server
from pistage.master.api.repositories.forge_login import CreateApplication, LoginSetup
from pistage.master.api.repositories.forge_store import (
    ForgeStore,
    plain_http_warnings,
    provider_errors_as_conflict,
    with_login,
)
from pistage.master.api.views.setup_problems import FORGE_HOOK_PATH, public_url_known_to
from pistage.master.repositories.forge_monitor import expiry_warnings, with_expiries
from pistage.master.repositories.forges.http import ForgeRefusalError
from pistage.master.repositories.forges.interface import ForgeApi, ForgeCredentials
from pistage.master.repositories.forges.login_probe import LoginProbe
from pistage.master.repositories.remotes import Remotes
from pistage.master.sso.roles import organization_of
from pistage.master.state.queries.repositories import forge_queries, repository_queries
from pistage.master.web import http
from pistage.value import Mutable, field, replace
lazy from pistage.master.repositories.forges.gitea_account import GiteaAccount
lazy from pistage.master.repositories.forges.github import GitHubApi
lazy from pistage.master.repositories.forges.gitlab import GitLabApi

_SCOPES_S = 5.0  # the timeout of the optional requests that check token scopes and teams


class ForgeConnection(Mutable):
    """The Git provider that one request adds or reconnects.

    Call `prepare` while you hold the lock that covers all providers, then store `forge` and `credentials`.
    """

    store: ForgeStore
    remotes: Remotes
    project: str
    name: str
    sent: ForgeBody  # the request
    forge: Forge  # starts with the settings in the request, and is completed by `prepare`
    credentials: ForgeCredentials
    is_move: bool = False
    # Stored with a move: user accounts stay linked to the former URL, because the `sso` setting still uses that URL.
    keeps_logins: bool = False
    warnings: list[str] = field(default_factory=list)
    created_tokens: tuple[str, ...] = ()  # their names at Gitea

    @staticmethod
    def of(store: ForgeStore, remotes: Remotes, project: str, name: str, sent: ForgeBody) -> ForgeConnection:
        """Validate a request, and raise PistageError unless the cluster can store it."""
        forge, credentials = _forge_in(sent)
        store.refuse_unless_ready(_required_version(sent))
        return ForgeConnection(
            store=store, remotes=remotes, project=project, name=name, sent=sent, forge=forge, credentials=credentials
        )

    async def prepare(self, known: Forge | None, stack: AsyncExitStack) -> None:
        """Test the credentials, and update the provider's applications.

        `known` is the provider that is stored under this name, if any. `stack` undoes creations after an error.
        """
        predecessor = await self._find_predecessor(known)
        if predecessor is not None:
            await self._keep_omitted(predecessor)
        requested_login = self._requested_login(predecessor)
        # A login needs TLS and a public URL, for example, and only one provider may have one.
        groups = requested_login.groups if requested_login else None
        await self.store.refuse_bad_login(self.project, self.name, self.forge.url, groups)

        # Try the new credentials.
        create_at_gitea = None
        async with provider_errors_as_conflict():
            if self.sent.password:
                create_at_gitea = await self._create_gitea_tokens(stack)
            api = self.remotes.api_of(self.forge, self.credentials)
            await api.check()
            if self.is_move and predecessor is not None:
                await self._prepare_move(api, predecessor.url)
        await self._note_expiries(api)

        if predecessor is not None:
            await self._inherit_settings(predecessor)

        # Point the OAuth application and the GitHub App's webhook at the masters' address, the "public URL".
        self.forge = self.store.with_public_url(self.forge)
        login = self._inherited_login() if requested_login is None else requested_login
        if login is not None:
            create_application = create_at_gitea or _creator_at_gitlab(self.forge, api)
            await self._prepare_login(api, login, predecessor, create_application)
        await self._configure_app_hook(api)

        if known is not None:
            self._warn_of_losses(known)

    async def fetch_warnings(self) -> list[str]:
        """Return all warnings, including those that need further requests."""
        api = self.remotes.api_of(self.forge, self.credentials)
        warnings = plain_http_warnings(self.forge.url) + self.warnings
        warnings += await group_warnings(api, self.sent.login.groups if self.sent.login else ())
        return warnings + await _scope_warnings(api, self.credentials)

    async def _find_predecessor(self, known: Forge | None) -> Forge | None:
        """Return the stored provider for a reconnection or a move, and otherwise None. Set `is_move`."""
        if known is None or known.kind is not self.forge.kind:
            return None
        if known.url == self.forge.url:
            return known
        self.is_move = self.sent.move
        if not self.is_move and await self._load_repositories():
            message = f"the Git provider {self.name} has repositories at {known.url}, so its address cannot change"
            hint = "if it is the same server at a new address, confirm that (--move); otherwise add another provider"
            raise PistageError(Code.CONFLICT, message, hint=hint)
        return known if self.is_move else None

    async def _keep_omitted(self, predecessor: Forge) -> None:
        """Keep the CA certificate and the clone token unless the request names them.

        Without its clone token, a provider would give agents the main token, which can push.
        """
        given = self.sent.model_fields_set
        if "authority" not in given:
            self.forge = replace(self.forge, authority=predecessor.authority)
        if not predecessor.has_clone_token or "clone_token" in given or self.sent.password:
            return
        hint = "give --clone-token-file, or remove it with --unset clone-token-file"
        if self.is_move:
            raise PistageError(Code.CONFLICT, "the stored clone token is not sent to a new address", hint=hint)
        try:
            stored = (await self.remotes.load_forge(self.project, self.name)).credentials
        except PistageError as error:
            raise PistageError(Code.CONFLICT, f"cannot keep the clone token: {error.message}", hint=hint) from None
        self.forge = replace(self.forge, has_clone_token=True)
        self.credentials = replace(self.credentials, clone_token=stored.clone_token)

    def _requested_login(self, predecessor: Forge | None) -> ForgeLoginBody | None:
        """Return the login in the request. Without one, a move requests the stored login again, at the new URL."""
        if self.sent.login is not None:
            return self.sent.login
        if self.is_move and predecessor and predecessor.login:
            return ForgeLoginBody(groups=predecessor.login.groups)
        return None

    def _inherited_login(self) -> ForgeLoginBody | None:
        """Return the login that `_inherit_settings` has copied to `forge`, if it is turned on."""
        if self.forge.login and has_login(self.forge):
            return ForgeLoginBody(groups=self.forge.login.groups)
        return None

    async def _load_repositories(self) -> list[StoredRepository]:
        async with self.store.replica.reader.single() as snapshot:
            stored = await repository_queries.of_project(snapshot, self.project)
        return [one for one in stored if one.settings.forge == self.name]

    async def _prepare_move(self, api: ForgeApi, former_url: str) -> None:
        """Refuse a move to another server, and decide whether the masters' own single sign-on (`sso`) follows."""
        await same_server.refuse_other_repositories(api, self.forge.url, await self._load_repositories())
        async with self.store.replica.reader.single() as snapshot:
            accounts = await forge_queries.accounts_at(snapshot, former_url, same_server.ACCOUNTS_COMPARED)
        await same_server.refuse_other_accounts(api, self.forge.url, former_url, accounts)
        sso = self.store.settings.sso
        if sso is None or provider_of(sso.issuer) != provider_of(former_url):
            return
        # The masters use this server for single sign-on. If the server now reports the new URL as its OIDC issuer,
        # logins fail until `sso.issuer` is changed. Otherwise they continue at the former URL.
        self.keeps_logins = await LoginProbe(self.remotes.session, self.forge).fetch_issuer() != self.forge.url
        if self.keeps_logins:
            self.warnings.append(f"logins stay at {former_url}, which the masters' setting sso.issuer names")
        else:
            self.warnings.append(f"users cannot log in until the masters' setting sso.issuer names {self.forge.url}")

    async def _create_gitea_tokens(self, stack: AsyncExitStack) -> CreateApplication:
        """Use the request's Gitea password to create the main token, and a read-only one with which agents clone.

        Return a function that creates an OAuth application.
        """
        account = GiteaAccount(self.remotes.session, self.forge, self.sent.username, self.sent.password)
        await stack.enter_async_context(account.undoing_on_error())
        self.credentials = await account.create_tokens()
        self.created_tokens = tuple(account.token_names)
        return account.create_application

    async def _note_expiries(self, api: ForgeApi) -> None:
        replica = self.store.replica
        forge_with_expiries = await with_expiries(self.forge, api, self.credentials, replica.now_ms())
        self.warnings += expiry_warnings(self.name, forge_with_expiries, replica.now_ms())
        if replica.command_version >= versions.TOKEN_EXPIRY_SINCE:  # older masters cannot store the expiry times
            self.forge = forge_with_expiries

    async def _inherit_settings(self, predecessor: Forge) -> None:
        """Copy the stored settings that new credentials do not replace.

        These are the patterns of followed repositories, the login and, if the GitHub App is the same, its webhook and
        its installation page. If the stored credentials cannot be decrypted, only the patterns are copied.

        After a move, the client secret is dropped, because a login would send it to the new URL. The webhook's secret
        stays, to verify incoming webhooks. `_configure_app_hook` does not send it to the new URL.
        """
        self.forge = replace(self.forge, followed=predecessor.followed)
        try:
            stored = (await self.remotes.load_forge(self.project, self.name)).credentials
        except PistageError:  # credentials whose cluster key is lost must be replaceable
            return
        self.forge = replace(self.forge, login=predecessor.login)
        if not self.is_move:
            self.credentials = replace(self.credentials, client_secret=stored.client_secret)
        if self.forge.app_id == predecessor.app_id:  # the same App, or none before and after
            self.forge = replace(
                self.forge,
                install_url=predecessor.install_url.replace(predecessor.url, self.forge.url, 1),
                hook_url=predecessor.hook_url,
                is_hook_confirmed=predecessor.is_hook_confirmed,
            )
            self.credentials = replace(self.credentials, hook_secret=stored.hook_secret)

    async def _prepare_login(
        self, api: ForgeApi, login: ForgeLoginBody, predecessor: Forge | None, create: CreateApplication | None
    ) -> None:
        """Check `login` against the provider, and store it in `forge` and `credentials` in place of an inherited one.

        `create` makes an OAuth application, if Pistage can do that at this provider.
        """
        has_inherited_login = self.forge.login is not None
        ids = await self._organization_ids(api, login, predecessor)
        setup = LoginSetup(
            probe=LoginProbe(self.remotes.session, self.forge),
            forge=self.forge,
            credentials=self.credentials,
            public_url=self.store.settings.public_url,
            former_public_url=public_url_known_to(predecessor) if predecessor else "",
        )
        is_turned_on = bool(login.groups)
        if is_turned_on and setup.public_url:
            await setup.check_issuer(is_new=self.is_move or not has_login(self.forge))
            async with provider_errors_as_conflict():
                # Tests the OAuth application. If `create` replaces a missing or broken one, `login` gets the new one.
                login = await setup.with_application(login, create)
        has_lost_client_secret = self.is_move and has_inherited_login and not login.client_secret
        if has_lost_client_secret:
            self._remove_login_if_turned_off(login)
            return
        self.forge, self.credentials = with_login(self.forge, self.credentials, login, ids)
        self.warnings += setup.warnings
        # The OAuth application's redirect URI must lead to the masters. It is in doubt if their address has changed,
        # and the provider does not report redirect URIs. The login is then shown as broken until somebody logs in.
        if setup.has_wrong_address or setup.is_address_in_doubt:
            self.forge = self.store.with_redirect_problem(self.forge)

    async def _organization_ids(
        self, api: ForgeApi, login: ForgeLoginBody, predecessor: Forge | None
    ) -> dict[str, str]:
        """Return the IDs of the organizations in the groups of `login`, by name."""
        inherited = self.forge.login
        if inherited and self.sent.login is None and not self.is_move:  # the login is unchanged
            return inherited.organization_ids
        # Without a predecessor, `self.forge` has no stored IDs, so all are fetched.
        return await fetch_organization_ids(api, login.groups, known=predecessor or self.forge)

    def _remove_login_if_turned_off(self, login: ForgeLoginBody) -> None:
        """Remove a login that a move has left without a client secret. Refuse the move if the login is turned on."""
        if login.groups:
            message = "the login's stored client secret is not sent to a new address"
            raise PistageError(Code.INVALID, message, hint="enter it again under Replace tokens in the console")
        self.forge = replace(self.forge, login=None)

    async def _configure_app_hook(self, api: ForgeApi) -> None:
        """Point the App's webhook, if it has one, at this cluster's current public URL."""
        if not self.forge.hook_url:
            return
        assert isinstance(api, GitHubApi)
        base = self.store.settings.public_url or public_url_known_to(self.forge)
        url = base + http.in_project(FORGE_HOOK_PATH + self.name, self.project)
        secret = "" if self.is_move else self.credentials.hook_secret  # "" leaves the secret at GitHub unchanged
        try:
            await api.configure_hook(url, secret)
        except PistageError as error:
            self.warnings.append(f"the App's webhook could not be set to {url}: {error.message}")
        else:
            self.forge = replace(self.forge, hook_url=url)

    def _warn_of_losses(self, known: Forge) -> None:
        """Warn of what the stored provider had and the new settings lack, and of old tokens that stay valid."""
        # From this command version on, the cluster renews each repository's webhook itself.
        renews_hooks = self.store.replica.command_version >= versions.RECONNECTS_SINCE
        has_lost_app_hook = known.hook_url and not self.forge.hook_url
        if has_lost_app_hook and not renews_hooks:
            self.warnings.append("the App's webhook is out of use: repeat `pistage repo add` for each repository")
        if has_login(known) and not self.forge.login:
            self.warnings.append(
                "the login and its roles were removed, because its client secret is unusable: set it up again"
            )
        if self.created_tokens:
            self.warnings.append(
                "the previous tokens stay valid: delete them at Gitea, under Settings, Applications. Keep "
                f"{' and '.join(self.created_tokens)}, which this provider uses, and those of other projects"
            )


def has_login(forge: Forge) -> bool:
    """Return whether users can log in with a Git provider."""
    return forge.login is not None and bool(forge.login.groups)


async def fetch_organization_ids(api: ForgeApi, groups: Iterable[str], known: Forge) -> dict[str, str]:
    """Return the IDs of the groups' organizations, by name.

    A stored ID is never fetched again. Otherwise, an edit would give the roles to whoever has since taken the name.
    """
    stored = known.login.organization_ids if known.login else {}
    found = {}
    for name in sorted(set(map(organization_of, groups))):
        try:
            found[name] = stored.get(name) or await api.fetch_group_id(name)
        except PistageError as error:
            hint = "check the name, and that the token can read it (read:organization on Gitea) or the App is installed"
            message = f"cannot find the organization {name}: {error.message}"
            raise PistageError(Code.CONFLICT, message, hint=hint) from None
    return found


async def group_warnings(api: ForgeApi, groups: Iterable[str]) -> list[str]:
    """Warn of each team that is not known to exist, because a member could create one with a mistyped name."""
    # A group is either a whole organization or one of its teams. Only the teams are looked up.
    unknown = {group.lower() for group in groups if group.lower() != organization_of(group)}
    with suppress(TimeoutError):
        async with asyncio.timeout(_SCOPES_S):
            for team in sorted(unknown):
                with suppress(PistageError):
                    await api.fetch_group_id(team)
                    unknown.remove(team)
    return [
        f"Pistage cannot find {one}: check the name, because whoever creates that team gets its role"
        for one in sorted(unknown)
    ]


async def _scope_warnings(api: ForgeApi, credentials: ForgeCredentials) -> list[str]:
    """Warn of a token that may do too little, and of a clone token that is wrong or may do too much."""
    warnings = []
    with suppress(PistageError, TimeoutError):  # older servers do not report scopes
        async with asyncio.timeout(_SCOPES_S):
            # `fetch_may_write` returns None if it cannot tell.
            if credentials.token and await api.fetch_may_write(credentials.token) is False:
                warnings.append("the token cannot write, so Pistage can neither post statuses nor create webhooks")
            try:
                if credentials.clone_token and await api.fetch_may_write(credentials.clone_token):
                    warnings.append("the clone token can write, and agents get it: replace it with a read-only one")
            except ForgeRefusalError as refusal:
                if refusal.status == 401:
                    warnings.append(f"the clone token was rejected: {refusal.message}")
    return warnings


def _required_version(sent: ForgeBody) -> int:
    """Return the version of the Raft command format that all masters must support to store this request."""
    if sent.move:
        return versions.RECONNECTS_SINCE
    if sent.login is not None and sent.login.groups:
        return versions.PROVIDER_SETUP_SINCE
    return versions.REPOSITORIES_SINCE


def _forge_in(sent: ForgeBody) -> tuple[Forge, ForgeCredentials]:
    kind = ForgeKind(sent.kind)
    _refuse_unless_one_credential(sent, kind)
    forge = Forge(
        kind=kind,
        url=checked_url(sent.url),
        authority=sent.authority,
        app_id=sent.app_id,
        has_clone_token=bool(sent.clone_token or sent.password),
    )
    return forge, ForgeCredentials(token=sent.token, app_key=sent.app_key, clone_token=sent.clone_token)


def _refuse_unless_one_credential(sent: ForgeBody, kind: ForgeKind) -> None:
    """Check that the request has exactly one of: a token, a GitHub App, or a Gitea user's name and password."""
    is_app = bool(sent.app_id or sent.app_key)
    if is_app and kind is not ForgeKind.GITHUB:
        raise PistageError(Code.INVALID, "only GitHub has Apps", hint="give a token")
    if sent.username or sent.password:
        is_gitea_login = kind is ForgeKind.GITEA and sent.username and sent.password
        if not is_gitea_login or sent.token or sent.clone_token:
            raise PistageError(Code.INVALID, "expected either tokens, or on Gitea a user name and a password")
        return
    has_only_token = sent.token and not is_app
    has_only_app = sent.app_id and sent.app_key and not sent.token
    if not (has_only_token or has_only_app):
        raise PistageError(Code.INVALID, "expected either a token, or the id and the key of a GitHub App")


def _creator_at_gitlab(forge: Forge, api: ForgeApi) -> CreateApplication | None:
    """Return a function that creates an OAuth application at GitLab, or None for any other provider."""
    if forge.kind is not ForgeKind.GITLAB:
        return None
    assert isinstance(api, GitLabApi)

    async def create(redirect_uri: str) -> tuple[str, str]:
        try:
            return await api.create_application(redirect_uri)
        except PistageError as error:
            hint = "create the OAuth application yourself, and give its client ID and secret"
            raise PistageError(Code.CONFLICT, error.message, hint=hint) from None

    return create
