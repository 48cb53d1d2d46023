"""API routes that add, reconnect, list and remove Git providers ("forges" in identifiers).

Users can log in with a provider through an OAuth application there. The login has a "redirect problem" if that
application lacks the right redirect URI. In this module, `known` is the provider as it was stored before the request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage import wire
from pistage.api_types.forges import AddedForge, ListedForge, SetupProblem
from pistage.api_types.requests.forges import ForgeBody, ForgeLoginBody
from pistage.config.services import MasterConfig
from pistage.core import codec
from pistage.core.access import RESERVED_NAMES
from pistage.core.commands import DeleteForge, NoteWebhook
from pistage.core.machine.access.forge_logins import without_redirect_problem
from pistage.core.repositories.addresses import check_name
from pistage.core.repositories.settings import FollowedPattern, Forge, HookState
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import paginated_response
from pistage.master.api.repositories.forge_connection import (
    ForgeConnection,
    fetch_organization_ids,
    group_warnings,
    has_login,
)
from pistage.master.api.repositories.forge_login import LoginSetup
from pistage.master.api.repositories.forge_store import (
    ForgeStore,
    checked_create_key,
    with_login,
)
from pistage.master.api.repositories.hook_setup import HookSetup
from pistage.master.api.repositories.hooks import fetch_app_hook
from pistage.master.api.repositories.setup_locks import SetupLocks
from pistage.master.api.views.setup_problems import forge_problems, public_url_known_to, warning_of
from pistage.master.repositories.forges.login_probe import LoginProbe
from pistage.master.repositories.remotes import Remotes
from pistage.master.secrets.store import SecretStore
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.access import account_queries
from pistage.master.state.queries.repositories import forge_queries
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.value import field

_ANSWER_S = 38.0  # clients wait 45 s for a response
_EXPECTED: Final = '{"kind": "gitea", "url": "https://git.example.org", "token": text}'


class ForgeHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/forges, which manage a project's Git providers."""

    secrets: SecretStore
    remotes: Remotes
    setup_locks: SetupLocks = field(default_factory=SetupLocks)
    settings: MasterConfig = field(default_factory=MasterConfig)
    hook_setup: HookSetup | None = None  # without it, reconnecting leaves the webhooks alone

    @property
    def _store(self) -> ForgeStore:
        return ForgeStore(self.replica, self.callers, self.secrets, self.setup_locks, self.settings)

    @Route(
        "GET", "/api/v1/forges", Permission.VIEWER, By.READ, query="limit cursor", answers={200: PageOf(ListedForge)}
    )
    @summary("List Git providers by name, without their credentials; ?limit= &cursor=.")
    async def list(self, request: web.Request) -> web.Response:
        view = partial(_listed, public_url=self.settings.public_url)
        return await paginated_response(self.replica, self.callers, request, forge_queries.forges, view)

    @Route(
        "PUT",
        "/api/v1/forges/{name}",
        Permission.OPERATOR,
        By.LEADER,
        query="project",
        body=ForgeBody,
        answers={201: AddedForge, 200: AddedForge},
    )
    @summary("""Add a Git provider to ?project=, or reconnect it, if the provider accepts the credentials: {"kind",
    "url", "token" or "app_id" and "app_key", "clone_token", "authority", "login"}. On Gitea, {"username",
    "password"} create the tokens and the OAuth application. Reconnecting also renews and tests the login and all
    webhooks. With "move": true, repositories and accounts follow the server to a new "url".""")
    async def put(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        check_name(name, "a Git provider")
        until = asyncio.get_running_loop().time() + _ANSWER_S
        sent = await bodies.read(request, ForgeBody, expected=_EXPECTED)
        _refuse_callers_own_token(request, sent)
        store = self._store
        connection = ForgeConnection.of(store, self.remotes, project, name, sent)
        async with store.locks.forges, AsyncExitStack() as stack:
            known = await store.load(project, name)
            # A create-only request must not replace a provider. Its key lets a retry of the same request succeed.
            create_key = await checked_create_key(self.replica, request, "Git provider", exists=known is not None)
            # Test the credentials and update the provider's applications. After an error, `stack` undoes any creation.
            await connection.prepare(known, stack)
            is_new = await store.put(
                request,
                project,
                name,
                connection.forge,
                connection.credentials,
                is_move=connection.is_move,
                keeps_logins=connection.keeps_logins,
                create_key=create_key,
            )
        warnings = await connection.fetch_warnings()
        if known is not None:
            warnings += await self._renew_hooks(connection, known, until)
        return http.answer(AddedForge(name=name, is_new=is_new, warnings=warnings), status=201 if is_new else 200)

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
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        store = self._store
        sent = await bodies.read(request, ForgeLoginBody, expected='{"groups": {"shop": "editor"}}')
        store.refuse_unless_ready()
        async with store.locks.forges:
            known = await self.remotes.load_forge(project, name)
            await store.refuse_bad_login(project, name, known.settings.url, sent.groups)
            ids = await fetch_organization_ids(known.api, sent.groups, known.settings)
            forge, credentials = with_login(known.settings, known.credentials, sent, ids)
            setup = LoginSetup(
                probe=LoginProbe(self.remotes.session, known.settings),
                forge=without_redirect_problem(known.settings),
                credentials=known.credentials,
                public_url=self.settings.public_url,
                former_public_url=public_url_known_to(known.settings),
            )
            if sent.groups:  # the login is on, so test it; `setup` collects the results
                await setup.check_issuer(is_new=not has_login(known.settings))
                await setup.with_application(sent, create=None)  # only tests the OAuth application, and creates none
            if setup.has_wrong_address:
                forge = store.with_redirect_problem(forge)
            await store.put(request, project, name, forge, credentials)
        warnings = setup.warnings + await group_warnings(known.api, sent.groups)
        return http.answer(AddedForge(name=name, is_new=False, warnings=warnings))

    @Route("DELETE", "/api/v1/forges/{name}", Permission.OPERATOR, By.LEADER, query="project", answers={204: None})
    @summary("Remove a Git provider of ?project= and its credentials; refused while it has repositories.")
    async def delete(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        async with self.setup_locks.forges:
            await self.replica.propose(DeleteForge(project=project, name=name))
        return web.Response(status=204)

    async def _renew_hooks(self, connection: ForgeConnection, known: Forge, until: float) -> Sequence[str]:
        """Renew and test the webhooks of a provider that was reconnected, and return warnings.

        `known` holds the settings from before, and `until` is a deadline on the event loop's clock.
        """
        project = connection.project
        name = connection.name
        if self.hook_setup is None or not self.hook_setup.has_states:  # an older master cannot store a `HookState`
            return []
        is_github_app = bool(connection.forge.hook_url)
        if not is_github_app:
            # Each repository has its own webhook. Mark them all as due for renewal, and create them again.
            await self.replica.propose(NoteWebhook(project=project, forge=name, state=HookState.DUE))
            return await self.hook_setup.renew_due(project, name, until=until)
        # A GitHub App has one webhook for all repositories. That webhook is only checked.
        if connection.forge.hook_url != known.hook_url:
            await self.replica.propose(NoteWebhook(project=project, forge=name, state=HookState.UNCONFIRMED))
        hook = await fetch_app_hook(await self.remotes.load_forge(project, name))
        return [] if hook["has_arrived"] else [f"the masters poll until the webhook delivers: {hook['problem']}"]


async def why_not_followed(snapshot: Snapshot, followed: FollowedPattern) -> str:
    """Return why a followed pattern is paused, or "" if it is not.

    Following a pattern such as `shop/*` adds the provider's matching repositories as they appear. This works only while
    all users who own the pattern are cluster administrators.
    """
    for name in followed.owners:
        if name in RESERVED_NAMES:  # these stand for callers such as the cluster token, and have no account
            continue
        user = await account_queries.user(snapshot, name)
        if not (user and (user["is_operator"] or user["is_operator_by_group"])):
            return f"{followed.pattern} is paused, because {name} is not a cluster administrator: follow it again"
    return ""


def _refuse_callers_own_token(request: web.Request, sent: ForgeBody) -> None:
    """Catch a caller who gives their Pistage token by mistake, before it is sent to the Git provider."""
    _scheme, _, callers_token = request.headers.get("Authorization", "").partition(" ")
    if callers_token and callers_token in {sent.token, sent.clone_token}:
        raise PistageError(Code.INVALID, "that is your token for this cluster", hint="give the Git provider's token")


async def _listed(snapshot: Snapshot, row: Row, *, public_url: str) -> ListedForge:
    forge: Forge = codec.from_json(Forge, row["spec"])
    reasons = [await why_not_followed(snapshot, one) for one in forge.followed]
    problems = forge_problems(row["name"], forge, public_url, wire.now_ms())
    problems += [SetupProblem(kind="pattern", message=reason) for reason in reasons if reason]
    return {
        "name": row["name"],
        "kind": forge.kind,
        "url": forge.url,
        "app_id": forge.app_id or None,
        "has_clone_token": forge.has_clone_token,
        "token_expires_at": rfc3339(forge.token_expires_at or None),
        "clone_token_expires_at": rfc3339(forge.clone_token_expires_at or None),
        "problems": problems,
        "warnings": [warning_of(one) for one in problems],
        "install_url": forge.install_url or None,
        "authority": forge.authority,
        "client_id": forge.login.client_id if forge.login else None,
        "groups": dict(forge.login.groups) if forge.login else {},
        "followed": [one.pattern for one in forge.followed],
        "repositories": row["repositories"],
        "owner": row["owner"],
        "at": rfc3339(row["at"]),
    }
