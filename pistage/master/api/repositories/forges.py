"""API routes that add, list and remove Git providers ("forges" in identifiers)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage import wire
from pistage.api_types.forges import AddedForge, ListedForge
from pistage.api_types.requests.forges import ForgeBody, ForgeLoginBody
from pistage.config.services import MasterConfig
from pistage.core import codec
from pistage.core.access import RESERVED_NAMES
from pistage.core.commands import DeleteForge, versions
from pistage.core.repositories.addresses import check_name, checked_url
from pistage.core.repositories.settings import FollowedPattern, Forge, ForgeKind
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import paginated_response
from pistage.master.api.repositories.forge_store import (
    ForgeStore,
    plain_http_warnings,
    with_login,
)
from pistage.master.api.repositories.setup_locks import SetupLocks
from pistage.master.repositories.forge_monitor import expiry_warnings, with_expiries
from pistage.master.repositories.forges.http import ForgeRefusalError
from pistage.master.repositories.forges.interface import ForgeApi, ForgeCredentials, RateLimitedError
from pistage.master.repositories.remotes import Remotes
from pistage.master.secrets.store import SecretStore
from pistage.master.sso.flows import CALLBACK_PATH
from pistage.master.sso.roles import organization_of
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.access import account_queries
from pistage.master.state.queries.repositories import forge_queries
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.value import field, replace

_SCOPES_S = 5.0
_EXPECTED: Final = '{"kind": "gitea", "url": "https://git.example.org", "token": text}'


class ForgeHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/forges, which manage a project's Git providers."""

    secrets: SecretStore
    remotes: Remotes
    setup_locks: SetupLocks = field(default_factory=SetupLocks)
    settings: MasterConfig = field(default_factory=MasterConfig)

    @property
    def _store(self) -> ForgeStore:
        return ForgeStore(self.replica, self.callers, self.secrets, self.setup_locks, self.settings)

    @Route(
        "GET", "/api/v1/forges", Permission.VIEWER, By.READ, query="limit cursor", answers={200: PageOf(ListedForge)}
    )
    @summary("List Git providers by name, without their credentials; ?limit= &cursor=.")
    async def list(self, request: web.Request) -> web.Response:
        return await paginated_response(self.replica, self.callers, request, forge_queries.forges, _listed)

    @Route(
        "PUT",
        "/api/v1/forges/{name}",
        Permission.OPERATOR,
        By.LEADER,
        query="project",
        body=ForgeBody,
        answers={201: AddedForge, 200: AddedForge},
    )
    @summary("""Add a Git provider to ?project=, or replace it, if the provider accepts the credentials: {"kind",
    "url", "token" or "app_id" and "app_key", "clone_token", "authority", "login"}. On Gitea, {"username",
    "password"} create the tokens and the OAuth application.""")
    async def put(self, request: web.Request) -> web.Response:
        project, name = self.callers.project_of(request), request.match_info["name"]
        check_name(name, "a Git provider")
        forge, credentials = _forge_in(sent := await bodies.read(request, ForgeBody, expected=_EXPECTED))
        own = request.headers.get("Authorization", "").partition(" ")[2]
        if own and own in {credentials.token, credentials.clone_token}:
            raise PistageError(
                Code.INVALID, "that is your token for this cluster", hint="give the Git provider's token"
            )
        store, login = self._store, sent.login
        store.refuse_unless_ready(
            versions.PROVIDER_SETUP_SINCE if login and login.groups else versions.REPOSITORIES_SINCE
        )
        async with store.locks.forges, AsyncExitStack() as stack:
            await store.refuse_bad_login(project, name, forge.url, login.groups if login else None)
            async with provider_errors_as_conflict():
                if sent.password:
                    credentials, login = await self._create_at_gitea(forge, sent, stack)
                await (api := self.remotes.api_of(forge, credentials)).check()
            dated = await with_expiries(forge, api, credentials, self.replica.now_ms())
            forge = dated if self.replica.command_version >= versions.TOKEN_EXPIRY_SINCE else forge
            if (known := await store.load(project, name)) and (known.kind, known.url) == (forge.kind, forge.url):
                forge, credentials = await self._with_kept(project, name, known, forge, credentials)
            bound = known if known and known.url == forge.url else forge  # also if the client secret is unreadable
            ids = await _fetch_organization_ids(api, login.groups if login else (), bound)
            if login and login.groups and not (login.client_id or forge.login) and forge.kind is ForgeKind.GITLAB:
                login = await self._create_at_gitlab(api, login)
            if login is not None:
                forge, credentials = with_login(forge, credentials, login, ids)
            is_new = await store.put(request, project, name, forge, credentials)
        warnings = plain_http_warnings(forge.url) + expiry_warnings(name, dated, self.replica.now_ms())
        warnings += _replacement_warnings(known, forge, has_created_tokens=bool(sent.password)) if known else []
        warnings += await _group_warnings(api, login.groups if login else ())
        added = AddedForge(name=name, is_new=is_new, warnings=warnings + await _scope_warnings(api, credentials))
        return http.answer(added, status=201 if is_new else 200)

    @Route(
        "PUT",
        "/api/v1/forges/{name}/login",
        Permission.OPERATOR,
        By.LEADER,
        query="project",
        body=ForgeLoginBody,
        answers={200: AddedForge},
    )
    @summary("""Let users log in with a Git provider: {"groups"} maps organizations and teams to roles in ?project=, and
    turns the login off if empty; {"client_id", "client_secret"} replace the OAuth application.""")
    async def put_login(self, request: web.Request) -> web.Response:
        project, name, store = self.callers.project_of(request), request.match_info["name"], self._store
        sent = await bodies.read(request, ForgeLoginBody, expected='{"groups": {"shop": "editor"}}')
        store.refuse_unless_ready()
        async with store.locks.forges:
            known = await self.remotes.load_forge(project, name)
            await store.refuse_bad_login(project, name, known.settings.url, sent.groups)
            ids = await _fetch_organization_ids(known.api, sent.groups, known.settings)
            await store.put(request, project, name, *with_login(known.settings, known.credentials, sent, ids))
        return http.answer(AddedForge(name=name, is_new=False, warnings=await _group_warnings(known.api, sent.groups)))

    @Route("DELETE", "/api/v1/forges/{name}", Permission.OPERATOR, By.LEADER, query="project", answers={204: None})
    @summary("Remove a Git provider of ?project= and its credentials; refused while it has repositories.")
    async def delete(self, request: web.Request) -> web.Response:
        project, name = self.callers.project_of(request), request.match_info["name"]
        async with self.setup_locks.forges:
            await self.replica.propose(DeleteForge(project=project, name=name))
        return web.Response(status=204)

    async def _create_at_gitea(
        self, forge: Forge, sent: ForgeBody, stack: AsyncExitStack
    ) -> tuple[ForgeCredentials, ForgeLoginBody | None]:
        from pistage.master.repositories.forges.gitea_account import GiteaAccount  # noqa: PLC0415 - rarely needed

        account, login = GiteaAccount(self.remotes.session, forge, sent.username, sent.password), sent.login
        await stack.enter_async_context(account.undoing_on_error())
        credentials = await account.create_tokens()
        if login and login.groups and not login.client_id:
            client_id, secret = await account.create_application(self.settings.public_url + CALLBACK_PATH)
            login = replace(login, client_id=client_id, client_secret=secret)
        return credentials, login

    async def _create_at_gitlab(self, api: ForgeApi, login: ForgeLoginBody) -> ForgeLoginBody:
        from pistage.master.repositories.forges.gitlab import GitLabApi  # noqa: PLC0415 - imported on first use

        assert isinstance(api, GitLabApi)
        try:
            client_id, secret = await api.create_application(self.settings.public_url + CALLBACK_PATH)
        except PistageError as error:
            hint = "create the OAuth application yourself, and give its client ID and secret"
            raise PistageError(Code.CONFLICT, error.message, hint=hint) from None
        return replace(login, client_id=client_id, client_secret=secret)

    async def _with_kept(
        self, project: str, name: str, known: Forge, forge: Forge, credentials: ForgeCredentials
    ) -> tuple[Forge, ForgeCredentials]:
        """Add what new credentials do not replace: the patterns, the login, and the webhook of the same App."""
        forge = replace(forge, followed=known.followed)
        with suppress(PistageError):  # credentials whose cluster key is lost must be replaceable
            stored = (await self.remotes.load_forge(project, name)).credentials
            forge, credentials = (
                replace(forge, login=known.login),
                replace(credentials, client_secret=stored.client_secret),
            )
            if forge.app_id == known.app_id:
                forge = replace(forge, install_url=known.install_url, hook_url=known.hook_url)
                credentials = replace(credentials, hook_secret=stored.hook_secret)
        return forge, credentials


@asynccontextmanager
async def provider_errors_as_conflict() -> AsyncIterator[None]:
    """Report an unreachable Git provider as `conflict` instead of `unavailable`.

    Clients would mistake `unavailable` for a leader election, and keep retrying.
    """
    try:
        yield
    except PistageError as error:
        if error.code is not Code.UNAVAILABLE:
            raise
        details: dict[str, object] = {"wait_s": error.wait_s} if isinstance(error, RateLimitedError) else {}
        raise PistageError(Code.CONFLICT, error.message, hint=error.hint, details=details) from None


async def why_not_followed(snapshot: Snapshot, followed: FollowedPattern) -> str:
    """Return why a pattern adds no repositories, or "" if it does."""
    for name in (one for one in followed.owners if one not in RESERVED_NAMES):
        user = await account_queries.user(snapshot, name)
        if not (user and (user["is_operator"] or user["is_operator_by_group"])):
            return f"{followed.pattern} is paused, because {name} is not a cluster administrator: follow it again"
    return ""


def _replacement_warnings(known: Forge, forge: Forge, *, has_created_tokens: bool) -> list[str]:
    warnings = []
    if known.has_clone_token and not forge.has_clone_token:
        warnings.append("the clone token was removed, because none was given")
    if known.hook_url and not forge.hook_url:
        warnings.append("the App's webhook is out of use: repeat `pistage repo add` for each repository")
    if known.login and known.login.groups and not forge.login:
        warnings.append("the login and its roles were removed, because its client secret is unusable: set it up again")
    if has_created_tokens:
        warnings.append("the previous tokens stay valid: delete them at Gitea, under Settings, Applications")
    return warnings


async def _fetch_organization_ids(api: ForgeApi, groups: Iterable[str], known: Forge) -> dict[str, str]:
    """Return the IDs of the groups' organizations. A stored ID stays, so that no edit accepts a name's new holder."""
    stored, found = known.login.organization_ids if known.login else {}, {}
    for name in sorted(set(map(organization_of, groups))):
        try:
            found[name] = stored.get(name) or await api.fetch_group_id(name)
        except PistageError as error:
            hint = "check the name, and that the token can read it (read:organization on Gitea) or the App is installed"
            message = f"cannot find the organization {name}: {error.message}"
            raise PistageError(Code.CONFLICT, message, hint=hint) from None
    return found


async def _group_warnings(api: ForgeApi, groups: Iterable[str]) -> list[str]:
    """Warn of each team that is not known to exist, because a member could create one with a mistyped name."""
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
            if credentials.token and await api.fetch_may_write(credentials.token) is False:
                warnings.append("the token cannot write, so Pistage can neither post statuses nor create webhooks")
            try:
                if credentials.clone_token and await api.fetch_may_write(credentials.clone_token):
                    warnings.append("the clone token can write, and agents get it: replace it with a read-only one")
            except ForgeRefusalError as refusal:
                warnings += [f"the clone token was rejected: {refusal.message}"] if refusal.status == 401 else []
    return warnings


def _forge_in(sent: ForgeBody) -> tuple[Forge, ForgeCredentials]:
    kind, is_app = ForgeKind(sent.kind), bool(sent.app_id or sent.app_key)
    if is_app and kind is not ForgeKind.GITHUB:
        raise PistageError(Code.INVALID, "only GitHub has Apps", hint="give a token")
    if sent.username or sent.password:
        if kind is not ForgeKind.GITEA or not (sent.username and sent.password) or sent.token or sent.clone_token:
            raise PistageError(Code.INVALID, "expected either tokens, or on Gitea a user name and a password")
    elif is_app == bool(sent.token) or bool(sent.app_id) != bool(sent.app_key):
        raise PistageError(Code.INVALID, "expected either a token, or the id and the key of a GitHub App")
    forge = Forge(
        kind=kind,
        url=checked_url(sent.url),
        authority=sent.authority,
        app_id=sent.app_id,
        has_clone_token=bool(sent.clone_token or sent.password),
    )
    return forge, ForgeCredentials(token=sent.token, app_key=sent.app_key, clone_token=sent.clone_token)


async def _listed(snapshot: Snapshot, row: Row) -> ListedForge:
    forge: Forge = codec.from_json(Forge, row["spec"])
    paused = [reason for one in forge.followed if (reason := await why_not_followed(snapshot, one))]
    return {
        "name": row["name"],
        "kind": forge.kind,
        "url": forge.url,
        "app_id": forge.app_id or None,
        "has_clone_token": forge.has_clone_token,
        "token_expires_at": rfc3339(forge.token_expires_at or None),
        "clone_token_expires_at": rfc3339(forge.clone_token_expires_at or None),
        "warnings": expiry_warnings(row["name"], forge, wire.now_ms()) + paused,
        "install_url": forge.install_url or None,
        "authority": forge.authority,
        "client_id": forge.login.client_id if forge.login else None,
        "groups": dict(forge.login.groups) if forge.login else {},
        "followed": [one.pattern for one in forge.followed],
        "repositories": row["repositories"],
        "owner": row["owner"],
        "at": rfc3339(row["at"]),
    }
