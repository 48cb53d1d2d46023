"""API routes that create a GitHub App from a manifest, and add it as a Git provider.

The console begins the flow and opens a page that posts the manifest to GitHub. GitHub returns the browser to the
console, which sends the code that the leader exchanges for the App's credentials. One pass through these steps is a
flow. Flows are kept only in the leader's memory.
"""

from __future__ import annotations

import hmac
import json
import secrets
import time
from contextlib import suppress
from html import escape
from ipaddress import ip_address
from typing import Annotated, Final
from urllib.parse import quote

from aiohttp import hdrs, web
from msgspec import Meta
from yarl import URL

from pistage.api_types.forges import CreatedApp
from pistage.api_types.requests.forges import AppCallbackBody, AppManifestBody, ForgeLoginBody
from pistage.config.addresses import is_loopback
from pistage.core.machine.create_only import already_exists
from pistage.core.repositories.addresses import check_name, checked_url
from pistage.core.repositories.app_permissions import needed_permissions
from pistage.core.repositories.settings import Forge, ForgeKind, Repository
from pistage.errors import Code, PistageError
from pistage.master.api.callers import Callers
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.repositories.forge_store import ForgeStore, provider_errors_as_conflict, with_login
from pistage.master.api.views.setup_problems import FORGE_HOOK_PATH
from pistage.master.repositories.forges.http import ForgeHttp, ForgeItem, forge_ssl_context
from pistage.master.repositories.forges.interface import ForgeCredentials
from pistage.master.repositories.remotes import Remotes
from pistage.master.sso.flows import CALLBACK_PATH
from pistage.master.sso.roles import organization_of
from pistage.master.web import bodies, csrf, http
from pistage.master.web.console import plain_page
from pistage.master.web.permissions import Permission
from pistage.value import Hidden, Mutable, replace
lazy from pistage.master.repositories.forges import github
lazy from pistage.master.repositories.forges.github import api_url_of

_PATH: Final = "/api/v1/github-app"
_FLOW_S: Final = 3600.0  # GitHub also allows one hour to complete a flow
_NAME_CHARS_MAX: Final = 34  # GitHub's limit for the name of an App
_FORM: Final = """\
<p>GitHub asks you to confirm the App's name, and then to choose its repositories. The App gets these permissions:</p>
<ul>{permissions}</ul>{polling}
<form method="post" action="{action}">
  <input type="hidden" name="manifest" value="{manifest}"><button class="main">Continue to GitHub</button>
</form>"""
_POLLING: Final = "<p>GitHub cannot reach this server, so the App has no webhook, and Pistage polls instead.</p>"


class _Owner(ForgeItem):
    login: str = ""


class _App(ForgeItem):
    """GitHub's description of a newly created App. `pem` is its private key."""

    owner: _Owner
    html_url: Annotated[str, Meta(pattern="^https?://")]
    pem: Hidden[str]
    client_id: str
    client_secret: Hidden[str]
    webhook_secret: Hidden[str | None] = None


class _Flow(Mutable):
    """One App that is being created.

    `sent` is the request that began the flow, and `forge` is the Git provider to add. `state` is a random value that
    GitHub passes back, which shows that a callback belongs to this flow.
    """

    project: str
    sent: AppManifestBody
    forge: Forge
    state: Hidden[str]
    ends_at_s: float
    app: _App | None = None  # set once GitHub has returned the App, in case storing it fails


class AppManifestHandlers(Mutable, kw_only=False, dict=True):
    """The routes under /api/v1/github-app."""

    callers: Callers
    remotes: Remotes
    forge_store: ForgeStore

    def __post_init__(self) -> None:
        self._flows: dict[str, _Flow] = {}  # the latest flow of each browser session, by its credential

    @Route("POST", _PATH, Permission.OPERATOR, By.LEADER, query="project", body=AppManifestBody, answers={204: None})
    @summary("""Begin to create a GitHub App as the Git provider {"name"} of ?project=: {"url", "organization",
    "authority", "groups", "comments", "webhook"}. The same browser session must complete it within an hour.""")
    async def begin(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        base = csrf.url_of(request)
        now_s = time.monotonic()
        sent = await bodies.read(request, AppManifestBody, expected='{"name": "git", "url": "https://github.com"}')
        check_name(sent.name, "a Git provider")
        forge_ssl_context(sent.authority)  # raises if the CA certificates are invalid
        if request.headers.get(hdrs.ORIGIN) not in {None, str(URL(base).origin())}:
            raise PistageError(Code.CONFLICT, f"GitHub would return you to {base}", hint="open the console there")
        _refuse_unusable_groups(sent)
        forge = Forge(kind=ForgeKind.GITHUB, url=checked_url(sent.url), authority=sent.authority)
        if sent.webhook and not _is_out_of_reach(base, forge.url):
            forge = replace(forge, hook_url=base + http.in_project(FORGE_HOOK_PATH + sent.name, project))
        flow = _Flow(
            project=project, sent=sent, forge=forge, state=secrets.token_urlsafe(32), ends_at_s=now_s + _FLOW_S
        )
        await self._refuse_unless_possible(flow)
        self._flows = {key: one for key, one in self._flows.items() if one.ends_at_s > now_s}
        self._flows[self.callers.caller_of(request).credential] = flow
        return web.Response(status=204)

    @Route("GET", _PATH, Permission.OPERATOR, By.LEADER, answers={200: {"text/html": str}})
    @summary("Get the page that sends the App's manifest to GitHub.")
    async def show_form(self, request: web.Request) -> web.Response:
        flow = self._flow_of(request)
        owner = f"/organizations/{flow.sent.organization}" if flow.sent.organization else ""
        permissions = _permissions_of(flow.sent)
        form = _FORM.format(
            permissions="".join(
                f"<li>{name.replace('_', ' ').capitalize()}: {one}</li>" for name, one in permissions.items()
            ),
            polling="" if flow.forge.hook_url else _POLLING,
            action=escape(f"{flow.forge.url}{owner}/settings/apps/new?state={flow.state}"),
            manifest=escape(json.dumps(_manifest_of(flow, csrf.url_of(request)))),
        )
        return plain_page(request, "Create a GitHub App", form, has_form=True)

    @Route(
        "POST",
        _PATH + "/callback",
        Permission.OPERATOR,
        By.LEADER,
        query="project",
        body=AppCallbackBody,
        answers={201: CreatedApp},
    )
    @summary("""Add the App that GitHub has created, given the {"code", "state"} with which it returned the browser.
    The project is the one in which the flow began, whatever ?project= says.""")
    async def finish(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, AppCallbackBody, expected='{"code": text, "state": text}')
        async with self.forge_store.locks.forges:
            flow = self._flow_of(request, sent.state)
            await self._refuse_unless_possible(flow)
            if flow.app is None:  # a code works only once, so a repeated request uses the App that the first one got
                flow.app = await self._convert(flow.forge, sent.code)
            forge, credentials = _provider_of(flow, flow.app)
            forge = self.forge_store.with_public_url(forge)
            await self.forge_store.put(request, flow.project, flow.sent.name, forge, credentials)
            self._flows.pop(self.callers.caller_of(request).credential, None)
        return http.answer(CreatedApp(install_url=forge.install_url), status=201)

    def _flow_of(self, request: web.Request, state: str | None = None) -> _Flow:
        """Return the unexpired flow of the caller's browser session. If `state` is given, it must be the flow's."""
        flow = self._flows.get(self.callers.caller_of(request).credential)
        if flow and time.monotonic() < flow.ends_at_s and (state is None or hmac.compare_digest(state, flow.state)):
            return flow
        message = "this App was not begun in this browser session, is already added, or has expired"
        hint = "if the Git provider is missing, delete any App that GitHub has created, and add the provider again"
        raise PistageError(Code.NOT_FOUND, message, hint=hint)

    async def _refuse_unless_possible(self, flow: _Flow) -> None:
        """Raise PistageError if the Git provider could not be stored.

        This is checked before the App is fetched, because GitHub returns the App's key only once.
        """
        store = self.forge_store
        name = flow.sent.name
        store.refuse_unless_ready()
        if await store.load(flow.project, name) is not None:
            raise already_exists("Git provider", name)
        await store.refuse_bad_login(flow.project, name, flow.forge.url, flow.sent.groups)

    async def _convert(self, forge: Forge, code: str) -> _App:
        """Exchange the code that GitHub gave the browser for the new App and its credentials."""
        api = ForgeHttp(self.remotes.session, github.api_url_of(forge.url), forge.authority, headers=github.API_VERSION)
        try:
            async with provider_errors_as_conflict():
                return await api.fetch(_App, f"/app-manifests/{code}/conversions", "", {})
        except PistageError as error:  # the message hides the code, because an unused code gives access to the key
            hint = "reload this page to try again, or delete the App at GitHub and add the provider again"
            raise PistageError(Code.CONFLICT, error.message.replace(code, "CODE"), hint=hint) from None


def _refuse_unusable_groups(sent: AppManifestBody) -> None:
    """Raise PistageError `invalid` unless the groups whose members may log in all belong to the App's organization."""
    if sent.groups and not sent.organization:
        message = "only its owner can log in with the App of a personal account"
        raise PistageError(Code.INVALID, message, hint="name an organization, or no groups")
    organizations = {organization_of(group) for group in sent.groups or ()}
    others = sorted(organizations - {sent.organization.lower()})
    if others:
        message = f"the App of {sent.organization} cannot see the members of {others[0]}"
        raise PistageError(Code.INVALID, message, hint=f"name only {sent.organization} and its teams")


def _provider_of(flow: _Flow, app: _App) -> tuple[Forge, ForgeCredentials]:
    """Return the settings and the credentials of the Git provider that uses a newly created App."""
    forge = replace(flow.forge, app_id=str(app.id), install_url=f"{app.html_url}/installations/new")
    credentials = ForgeCredentials(app_key=app.pem, hook_secret=app.webhook_secret or "")
    login = ForgeLoginBody(groups=flow.sent.groups or {}, client_id=app.client_id, client_secret=app.client_secret)
    organization_ids = {app.owner.login.lower(): str(app.owner.id)} if login.groups else {}
    return with_login(forge, credentials, login, organization_ids)


def _permissions_of(sent: AppManifestBody) -> dict[str, str]:
    needed = needed_permissions(Repository(url="", has_comments=sent.comments))
    permissions = {"metadata": "read"} | {one.name: one.level for one in needed}
    return permissions | ({"members": "read"} if sent.groups else {})


def _is_out_of_reach(base: str, github_url: str) -> bool:
    """Return whether the GitHub at `github_url` cannot reach this server at the URL `base`.

    GitHub rejects a manifest with such a webhook. Only a GitHub on this machine reaches a loopback address, and only a
    self-hosted one reaches a private IP address. Any other host name is assumed to be reachable.
    """
    host = URL(base).host or ""
    if _is_local(host):
        return not _is_local(URL(github_url).host or "")
    is_self_hosted = api_url_of(github_url).startswith(github_url)  # GitHub's cloud has a separate host for its API
    if is_self_hosted:
        return False
    with suppress(ValueError):  # the host is a name, not an IP address
        return not ip_address(host).is_global
    return False


def _is_local(host: str) -> bool:
    return is_loopback(host) or host.endswith(".localhost")


def _manifest_of(flow: _Flow, base: str) -> dict[str, object]:
    webhook = {"hook_attributes": {"url": flow.forge.hook_url}, "default_events": ["push", "pull_request"]}
    return {
        "name": f"Pistage {flow.sent.organization or URL(base).host}"[:_NAME_CHARS_MAX],
        "url": base,
        "public": False,
        "redirect_url": f"{base}/repositories",
        "setup_url": f"{base}/repositories?project={quote(flow.project)}&add={quote(flow.sent.name)}",
        "callback_urls": [base + CALLBACK_PATH],
        "setup_on_update": True,
        **(webhook if flow.forge.hook_url else {}),
        "default_permissions": _permissions_of(flow.sent),
    }
