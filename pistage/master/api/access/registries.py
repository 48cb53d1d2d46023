"""API routes for container registry logins: storing, listing and deleting them. Only agents receive passwords."""

from __future__ import annotations

from functools import partial
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage.api_types.requests.secrets import RegistryLoginBody, RegistrySourceBody
from pistage.api_types.secrets import KeptLogin
from pistage.config.services import MasterConfig
from pistage.core import codec, limits
from pistage.core.plans.registries import registry_host
from pistage.core.plans.secrets import PUSH_LOGIN, SECRET_OF_REGISTRY, SecretRule
from pistage.errors import Code, PistageError
from pistage.master.api.access.secrets import check_change_of_rule, check_login
from pistage.master.api.create_only import create_key_of
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import paginated_response
from pistage.master.audit.recorder import AuditRecorder
from pistage.master.audit.secret_access import handout_entries, refusal_noted
from pistage.master.secrets.registries import load_registry_login, login_for, push_login_for, store_registry_login
from pistage.master.secrets.sources import SecretSources, StoredLogin
from pistage.master.secrets.store import SecretStore
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import attempt_queries, secret_queries
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import bodies, http
from pistage.master.web.authentication import AGENT
from pistage.master.web.permissions import Permission
from pistage.wire.secrets import REGISTRY_LOGIN_PATH, RegistryLogin, RegistryLoginRequest
from pistage.wire.stored_files import pack_fields, unpack_fields

_EXPECTED: Final = '{"username": text, "password": text, "untrusted": false}'


class RegistryHandlers(ClientHandlers, kw_only=False, dict=True):
    """The routes under /api/v1/registries, and the route from which agents fetch a registry login."""

    secrets: SecretStore
    audit: AuditRecorder
    settings: MasterConfig

    def __post_init__(self) -> None:
        self._sources = SecretSources(self.settings)

    @Route(
        "GET", "/api/v1/registries", Permission.VIEWER, By.READ, query="limit cursor", answers={200: PageOf(KeptLogin)}
    )
    @summary("List the registries for which a login is stored, without passwords; ?limit= &cursor=.")
    async def list(self, request: web.Request) -> web.Response:
        return await paginated_response(self.replica, self.callers, request, secret_queries.registries, self._view)

    @Route(
        "PUT",
        "/api/v1/registries/{name}",
        Permission.KEEPER,
        By.LEADER,
        body=RegistryLoginBody,
        answers={200: KeptLogin},
    )
    @summary("""Store or replace a registry login: {"username", "password", "untrusted"}. `{name}` is the host, with
    its port if it has one. Agents use the login to pull the images of trusted runs, and with `untrusted` also those
    of untrusted runs. Only an admin can change `untrusted`, which stays if omitted. With `If-None-Match: *`, no login
    is replaced.""")
    async def put(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, RegistryLoginBody, expected=_EXPECTED)
        return await self._store(request, StoredLogin(username=sent.username, password=sent.password), sent)

    @Route(
        "PUT",
        "/api/v1/registries/{name}/source",
        Permission.OPERATOR,
        By.LEADER,
        body=RegistrySourceBody,
        answers={200: KeptLogin},
    )
    @summary("""Store or replace a registry login that the masters read on demand: {"source", "username", "untrusted"}.
    `source` is like that of a secret, or "helper:NAME" for a Docker credential helper.""")
    async def put_source(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, RegistrySourceBody, expected='{"source": "vault:a/b#c", "username": text}')
        return await self._store(request, StoredLogin(username=sent.username, password="", source=sent.source), sent)

    async def _store(
        self, request: web.Request, stored: StoredLogin, sent: RegistryLoginBody | RegistrySourceBody
    ) -> web.Response:
        project = self.callers.project_of(request)
        registry = registry_host(request.match_info["name"])
        await check_login(self, request, self._sources, stored, registry)
        login = RegistryLogin(username=stored.username, password=stored.password)
        owner = self.callers.owner_of(request)
        check = partial(check_change_of_rule, self.callers, request)
        await store_registry_login(
            self.secrets,
            project,
            registry,
            login,
            allows_untrusted=sent.untrusted if "untrusted" in sent.model_fields_set else None,
            owner=owner,
            source=stored.source,
            check=check,
            create_key=create_key_of(request),
        )
        async with self.replica.reader.snapshot() as snapshot:
            row = await secret_queries.registry(snapshot, project, registry)
            if row is None:
                raise PistageError(Code.CONFLICT, f"the login for {registry} has been removed", hint="try again")
            return http.answer(await self._view(snapshot, row))

    @Route("DELETE", "/api/v1/registries/{name}", Permission.KEEPER, By.LEADER, answers={204: None})
    @summary("Delete a registry login. Only an admin can delete a login with a source, or for untrusted runs.")
    async def delete(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        registry = registry_host(request.match_info["name"])
        # Deleting counts as a change to the default rule. Only an admin can delete a login that has any other rule.
        check = partial(check_change_of_rule, self.callers, request, SecretRule())
        try:
            await self.secrets.delete(project, SECRET_OF_REGISTRY + registry, check)
        except PistageError as refusal:
            if refusal.code is not Code.NOT_FOUND:
                raise
            hint = "pistage registry ls lists the stored logins"
            raise PistageError(Code.NOT_FOUND, f"no login is stored for {registry}", hint=hint) from None
        return web.Response(status=204)

    @Route("POST", REGISTRY_LOGIN_PATH, Permission.AGENT, By.READ)
    @summary("Give an agent the login with which it pulls or pushes an image of an attempt.")
    async def give(self, request: web.Request) -> web.Response:
        asked = unpack_fields(RegistryLoginRequest, await http.read_body(request, bytes_max=limits.MIB))
        async with self.replica.reader.single() as snapshot, refusal_noted(request, snapshot, asked):
            attempt = await attempt_queries.requesting_attempt(snapshot, asked, request.get(AGENT))
            if _is_for_push(asked):
                secret_name = asked.registry
                host = asked.registry.removeprefix(PUSH_LOGIN)
                stored = await push_login_for(self.secrets, snapshot, attempt, secret_name)
            else:
                secret_name = SECRET_OF_REGISTRY + asked.registry
                host = asked.registry
                stored = await login_for(self.secrets, snapshot, asked, request.get(AGENT))
        login = await self._sources.read_login(stored, host)
        await self.audit.write(handout_entries(request, attempt, [secret_name]))
        return web.Response(body=pack_fields(login), content_type="application/msgpack")

    async def _view(self, snapshot: Snapshot, row: Row) -> KeptLogin:
        try:
            login = await load_registry_login(self.secrets, snapshot, row["project"], row["name"])
        except PistageError:  # without the cluster key, the login can still be listed and removed
            login = None
        rule: SecretRule = codec.from_json(SecretRule, row["rule"])
        return {
            "name": row["name"],
            "username": None if login is None else login.username,
            "source": rule.source,
            "owner": row["owner"],
            "at": rfc3339(row["at"]),
            "untrusted": rule.allows_untrusted,
        }


def _is_for_push(asked: RegistryLoginRequest) -> bool:
    """Return whether an agent asks for the login with which it pushes, as in "push:ghcr.io".

    "push:5000" is an ordinary request for the registry at port 5000 of a host that is named `push`.
    """
    return asked.registry.startswith(PUSH_LOGIN) and not asked.registry.removeprefix(PUSH_LOGIN).isdigit()
