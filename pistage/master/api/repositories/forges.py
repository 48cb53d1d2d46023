"""API routes that add, list and remove Git providers ("forges" in identifiers)."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from sqlite3 import Row
from typing import Final
from urllib.parse import urlsplit

from aiohttp import web

from pistage import wire
from pistage.api_types.forges import AddedForge, ListedForge
from pistage.api_types.requests.forges import ForgeBody
from pistage.config.addresses import is_loopback
from pistage.core import codec
from pistage.core.commands import DeleteForge, PutForge, versions
from pistage.core.plans.secrets import SECRET_OF_FORGE
from pistage.core.repositories.addresses import check_name, checked_url
from pistage.core.repositories.settings import Forge, ForgeKind
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import paginated_response
from pistage.master.repositories.forge_monitor import expiry_warnings, with_expiries
from pistage.master.repositories.forges.interface import ForgeCredentials
from pistage.master.repositories.remotes import Remotes
from pistage.master.secrets.store import SecretStore
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories import forge_queries
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission

_EXPECTED: Final = '{"kind": "gitea", "url": "https://git.example.org", "token": text}'


class ForgeHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/forges, which manage a project's Git providers."""

    secrets: SecretStore
    remotes: Remotes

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
    "url", "token" or "app_id" and "app_key", "clone_token", "authority"}.""")
    async def put(self, request: web.Request) -> web.Response:
        project, name = self.callers.project_of(request), request.match_info["name"]
        check_name(name, "a Git provider")
        forge, credentials = _forge_in(await bodies.read(request, ForgeBody, expected=_EXPECTED))
        own = request.headers.get("Authorization", "").partition(" ")[2]
        if own and own in {credentials.token, credentials.clone_token}:
            raise PistageError(
                Code.INVALID, "that is your token for this cluster", hint="give the Git provider's token"
            )
        self.secrets.refuse_unless_ready(since=versions.REPOSITORIES_SINCE)
        async with provider_errors_as_conflict():
            await (api := self.remotes.api_of(forge, credentials)).check()
        dated = await with_expiries(forge, api, credentials, self.replica.now_ms())
        forge = dated if self.replica.command_version >= versions.TOKEN_EXPIRY_SINCE else forge
        async with self.secrets.sealing(project, SECRET_OF_FORGE + name) as seal:
            if seal is None:
                raise key_not_shared_error()
            sealed, new_key = seal(codec.to_json(ForgeCredentials, credentials).encode())
            owner = self.callers.owner_of(request)
            command = PutForge(project=project, owner=owner, name=name, forge=forge, sealed=sealed, new_key=new_key)
            is_new = bool((await self.replica.propose(command)).value["is_new"])
        warnings = plain_http_warnings(forge.url) + expiry_warnings(name, dated, self.replica.now_ms())
        added = AddedForge(name=name, is_new=is_new, warnings=warnings)
        return http.answer(added, status=201 if is_new else 200)

    @Route("DELETE", "/api/v1/forges/{name}", Permission.OPERATOR, By.LEADER, query="project", answers={204: None})
    @summary("Remove a Git provider of ?project= and its credentials; refused while it has repositories.")
    async def delete(self, request: web.Request) -> web.Response:
        project, name = self.callers.project_of(request), request.match_info["name"]
        await self.replica.propose(DeleteForge(project=project, name=name))
        return web.Response(status=204)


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
        raise PistageError(Code.CONFLICT, error.message, hint=error.hint) from None


def key_not_shared_error() -> PistageError:
    """Build the error for a request to store credentials while some master may lack the cluster key that would encrypt
    them.
    """
    return PistageError(
        Code.UNAVAILABLE,
        "not every master is known to have the first key of cluster_key_file, which encrypts credentials",
        hint="copy the file to all of them, restart them, and check `pistage cluster status`",
    )


def plain_http_warnings(url: str) -> list[str]:
    """Return a warning if credentials sent to `url` would cross the network without TLS."""
    parts = urlsplit(url)
    is_open = parts.scheme == "http" and not is_loopback(parts.hostname or "")
    return [f"{url} has no TLS: anyone on the network can read the credentials"] if is_open else []


def _forge_in(sent: ForgeBody) -> tuple[Forge, ForgeCredentials]:
    kind, is_app = ForgeKind(sent.kind), bool(sent.app_id or sent.app_key)
    if is_app and kind is not ForgeKind.GITHUB:
        raise PistageError(Code.INVALID, "only GitHub has Apps", hint="give a token")
    if is_app == bool(sent.token) or bool(sent.app_id) != bool(sent.app_key):
        raise PistageError(Code.INVALID, "expected either a token, or the id and the key of a GitHub App")
    forge = Forge(
        kind=kind,
        url=checked_url(sent.url),
        authority=sent.authority,
        app_id=sent.app_id,
        has_clone_token=bool(sent.clone_token),
    )
    return forge, ForgeCredentials(token=sent.token, app_key=sent.app_key, clone_token=sent.clone_token)


async def _listed(_: Snapshot, row: Row) -> ListedForge:
    forge: Forge = codec.from_json(Forge, row["spec"])
    return {
        "name": row["name"],
        "kind": forge.kind,
        "url": forge.url,
        "app_id": forge.app_id or None,
        "has_clone_token": forge.has_clone_token,
        "token_expires_at": rfc3339(forge.token_expires_at or None),
        "clone_token_expires_at": rfc3339(forge.clone_token_expires_at or None),
        "warnings": expiry_warnings(row["name"], forge, wire.now_ms()),
        "repositories": row["repositories"],
        "owner": row["owner"],
        "at": rfc3339(row["at"]),
    }
