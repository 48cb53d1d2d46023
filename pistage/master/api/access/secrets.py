"""API routes for secrets and OIDC identity tokens.

There is one class of handlers for each kind of caller:

- Agents fetch the secrets of their attempts (`AgentSecretHandlers`).
- Other services fetch the OIDC discovery document and the public keys, without a login (`IssuerHandlers`).
- Users set, restrict, list and delete secrets, and never receive their values (`SecretHandlers`).

One secret can have several values, for different environments or repositories. Each has its own storage `key` (see
`secret_selection`) and its own restrictions, its "rule". `Permission.KEEPER` admits editors, who may change a value.
Only an admin may change a rule.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from operator import itemgetter
from sqlite3 import Row
from typing import Any, Final

from aiohttp import web

from pistage.api_types.requests.secrets import SecretBody
from pistage.api_types.secrets import SealedAnew, ShownSecret
from pistage.config.services import MasterConfig
from pistage.core import limits
from pistage.core.commands import AuditEntry, versions
from pistage.core.plans.registries import check_registry_username, registry_host
from pistage.core.plans.secrets import PUSH_LOGIN, SECRET_NAME, SecretRule, secret_uses_of
from pistage.errors import Code, PistageError
from pistage.master.api.access.secret_bodies import (
    checked_value,
    other_restrictions_in,
    push_login_in,
    repository_restrictions_in,
)
from pistage.master.api.access.secret_selection import (
    NOT_SELECTED,
    key_selected_by_body,
    keys_to_delete,
    load_selection,
    refuse_loss,
    refuse_to_delete_shared,
)
from pistage.master.api.callers import Callers
from pistage.master.api.create_only import create_key_of
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import paginated_response
from pistage.master.api.views.approver_warnings import unknown_approvers
from pistage.master.api.views.branch_warnings import branch_warnings
from pistage.master.api.views.secrets import secret_view
from pistage.master.audit.recorder import AuditRecorder
from pistage.master.audit.secret_access import handout_entries, refusal_noted
from pistage.master.consensus.replica import Replica
from pistage.master.planning.planner import Planner
from pistage.master.repositories.provider_tokens import ProviderTokenIssuer
from pistage.master.repositories.watcher import Watcher
from pistage.master.secrets import environment_grants
from pistage.master.secrets.attempt_secrets import secrets_for
from pistage.master.secrets.id_tokens import DISCOVERY_PATH, KEYS_PATH, IdTokenSigner
from pistage.master.secrets.secret_values import SecretValues
from pistage.master.secrets.sources import SecretSources, StoredLogin
from pistage.master.secrets.store import SecretStore
from pistage.master.state.queries import create_only_queries, secret_queries
from pistage.master.web import bodies, http
from pistage.master.web.authentication import AGENT
from pistage.master.web.permissions import Permission
from pistage.predefined import predefined_actions
from pistage.remedies import RemedyCode
from pistage.value import Frozen, Mutable, replace
from pistage.wire.git import PROVIDER_OUTAGE
from pistage.wire.secrets import (
    SECRETS_OF_MANY_PATH,
    SECRETS_PATH,
    GivenSecrets,
    ManyGivenSecrets,
    ManySecretsRequest,
    SecretsRequest,
)
from pistage.wire.stored_files import pack_fields, unpack_fields

_EXPECTED: Final = (
    '{"value": text, or "source": "vault:a/b#c", "actions": [names], "agents": ["zone=prod"], "untrusted": false,'
    ' "approved_by": ["role:admin"], "repositories": [names], "branches": ["main"], "tags": ["v*"],'
    ' "environments": ["production"]}'
)
# The query parameters that select one of a secret's values.
_SELECTORS: Final = "environment repository environment_id repository_id"
_EXTERNAL_VALUE: Final = b""  # the stored value of a secret that has an external source
_AUDITED_AT_ONCE: Final = 2_000  # audit entries per request; the remaining attempts send their own requests
_REQUESTS_AT_ONCE: Final = 1  # many attempts may start at once, and the leader must handle heartbeats in between


class AgentSecretHandlers(Mutable, kw_only=False, dict=True):
    """The routes from which agents fetch the secrets of their attempts."""

    replica: Replica
    settings: MasterConfig
    secrets: SecretStore
    id_tokens: IdTokenSigner
    provider_tokens: ProviderTokenIssuer
    audit: AuditRecorder

    def __post_init__(self) -> None:
        self._request_slots = asyncio.Semaphore(_REQUESTS_AT_ONCE)
        self._sources = SecretSources(self.settings)

    @Route("POST", SECRETS_PATH, Permission.AGENT, By.READ)
    @summary("Give an agent the secrets of an attempt that it is about to start.")
    async def give(self, request: web.Request) -> web.Response:
        secrets_request = unpack_fields(SecretsRequest, await http.read_body(request, bytes_max=limits.MIB))
        # Read without a transaction. It would cost two more thread switches, and a concurrent change to a secret is
        # harmless.
        agent_id = request.get(AGENT)
        try:
            async with self._request_slots, self.replica.reader.single() as snapshot:
                decide = partial(secrets_for, self.secrets, self.id_tokens, snapshot, secrets_request, agent_id)
                find_refusals = partial(_refusals, decide)  # tells the audit log which secrets were denied, and why
                async with refusal_noted(request, snapshot, secrets_request, find_refusals):
                    granted = await decide()
            # `granted` has the stored values, the `places` to read in external sources such as Vault, and the `tokens`
            # to create at the Git provider.
            external_values = await self._sources.read_all(granted.places)
            tokens = await self.provider_tokens.create(granted.attempt, granted.tokens)
        except PistageError as refusal:
            # The detail `PROVIDER_OUTAGE` leads to the task being requeued while its Git provider is down. Older
            # masters cannot do that, so remove the detail. The task then waits on its agent instead.
            if self.replica.command_version < versions.PROVIDER_WAITS_SINCE:
                refusal.details.pop(PROVIDER_OUTAGE, None)
            raise
        given = GivenSecrets(values=granted.values | external_values | tokens)
        await self.audit.write(handout_entries(request, granted.attempt, given.values))
        return web.Response(body=pack_fields(given), content_type="application/msgpack")

    @Route("POST", SECRETS_OF_MANY_PATH, Permission.AGENT, By.READ)
    @summary("Give an agent the secrets of several attempts, omitting attempts that need external secret sources.")
    async def give_many(self, request: web.Request) -> web.Response:
        secrets_request = unpack_fields(ManySecretsRequest, await http.read_body(request, bytes_max=limits.MIB))
        agent_id = request.get(AGENT)
        given: dict[str, Mapping[str, str]] = {}
        entries: list[AuditEntry] = []
        bytes_left = limits.SECRETS_GIVEN_BYTES_MAX
        async with self._request_slots, self.replica.reader.single() as snapshot:
            # `fence` is an attempt's fencing token, and `incarnation` identifies the agent's process.
            for attempt_id, fence in secrets_request.attempts.items():
                single = SecretsRequest(attempt_id=attempt_id, fence=fence, incarnation=secrets_request.incarnation)
                try:
                    granted = await secrets_for(self.secrets, self.id_tokens, snapshot, single, agent_id)
                except PistageError:
                    continue  # an omitted attempt sends its own request, which then gets the error
                bytes_left -= sum(len(value) for value in granted.values.values())
                if bytes_left < 0 or len(entries) > _AUDITED_AT_ONCE:
                    break
                # Skip attempts with external secret sources, which may be slow and would delay the other attempts.
                needs_external_source = bool(granted.places or granted.tokens)
                if not needs_external_source:
                    given[attempt_id] = granted.values
                    entries += handout_entries(request, granted.attempt, granted.values)
        await self.audit.write(entries)
        return web.Response(body=pack_fields(ManyGivenSecrets(values=given)), content_type="application/msgpack")


class IssuerHandlers(Mutable, kw_only=False):
    """The public OIDC routes that other services use to verify identity tokens. They expose nothing secret."""

    id_tokens: IdTokenSigner

    @Route("GET", DISCOVERY_PATH, Permission.PUBLIC, By.THIS_MASTER, answers={200: dict[str, Any]})
    @summary("Get the OpenID Connect Discovery document, which points to the keys of identity tokens.")
    async def discovery(self, request: web.Request) -> web.Response:
        return http.answer(self.id_tokens.discovery())

    @Route("GET", KEYS_PATH, Permission.PUBLIC, By.THIS_MASTER, answers={200: dict[str, Any]})
    @summary("Get the public keys of identity tokens, as a JSON Web Key Set.")
    async def public_keys(self, request: web.Request) -> web.Response:
        return http.answer(await self.id_tokens.load_public_keys())


class SecretHandlers(ClientHandlers, kw_only=False, dict=True):
    """The routes under /api/v1/secrets, with which users manage a project's secrets."""

    settings: MasterConfig
    secrets: SecretStore
    planner: Planner
    watcher: Watcher | None = None

    def __post_init__(self) -> None:
        self._change_lock = asyncio.Lock()  # held from the choice of a secret's value until it has changed
        self._sources = SecretSources(self.settings)

    @Route(
        "GET", "/api/v1/secrets", Permission.VIEWER, By.READ, query="limit cursor", answers={200: PageOf(ShownSecret)}
    )
    @summary("List secrets by name, with an item for each value but without the value itself; ?limit= &cursor=.")
    async def list(self, request: web.Request) -> web.Response:
        return await paginated_response(
            self.replica,
            self.callers,
            request,
            secret_queries.listed_secrets,
            secret_view,
            cursor_of=itemgetter("name"),
        )

    @Route("GET", "/api/v1/secrets/{name}", Permission.VIEWER, By.READ, query=_SELECTORS, answers={200: ShownSecret})
    @summary("""Show a secret's restrictions and when it was set, but not its value. If it has several values, select
    one with ?environment=, ?repository= or both, or with ?environment_id= or ?repository_id=.""")
    async def show(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        values, key = await load_selection(self.replica, request, project, request.match_info["name"])
        if key == NOT_SELECTED:  # the secret must then have exactly one value
            key = values.only(list(values.rules))
        return http.answer(await self._load_view(project, key))

    @Route(
        "PUT",
        "/api/v1/secrets/{name}",
        Permission.KEEPER,
        By.LEADER,
        query="environment_id repository_id",
        body=SecretBody,
        answers={200: ShownSecret},
    )
    @summary("""Set a secret: {"value", "source", "actions", "agents", "untrusted", "approved_by", "repositories",
    "branches", "tags", "environments"}. An omitted key stays unchanged. `environments` restricts it to deployments
    that meet the rule of one of these environments. `repositories`, `branches` and `tags` restrict it to
    matching runs; an admin who sends one of the three renews its suspended branches. Instead of a `value`, a
    cluster administrator can set a `source` that the masters read for each step: "vault:team/app#token". `actions`
    restricts it to steps of these registered actions, `agents` to agents with these labels, and `approved_by` to
    tasks that one of these users approved. With `untrusted`, untrusted runs get it too. Only an admin can change
    anything but the value. The name push:HOST is the login with which builds push to a registry: its value is
    USER:PASSWORD, or USER: beside a `source`, and it takes no `actions` or `untrusted`. `branches` and `tags` are one
    list. A value for other environments or repositories is stored beside the existing ones. With `If-None-Match: *`,
    no value is replaced. If there are several values, `environments`, `repositories`, ?environment_id= or
    ?repository_id= must select the one to change.""")
    async def put(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = secret_name(request.match_info["name"])
        body = await bodies.read(request, SecretBody, expected=_EXPECTED)
        create_key = create_key_of(request)  # identifies a create-only request (`If-None-Match: *`); otherwise ""
        value = await self._value_in(request, name, body)
        if create_key and value is None:
            raise PistageError(Code.INVALID, "a new secret needs a value or a source", hint="give one of them")
        await self._refuse_predefined(body.actions or (), project)
        repository_fields = await repository_restrictions_in(self.replica, body, project)
        rule_fields = other_restrictions_in(body) | repository_fields
        if value is not None:
            rule_fields["source"] = body.source or ""
        async with self.replica.reader.single() as snapshot:
            environments = await secret_queries.environments(snapshot, project, body.environments or ())
        change = _RuleChange(
            fields=rule_fields,
            environment_names=body.environments,
            environment_rows=environments,
            sets_value=value is not None,
        )
        # A branch that was deleted and created again loses its secrets. An admin "renews" it by sending the rule again.
        is_renewal = bool(repository_fields) and self.callers.may(request, Permission.ADMIN)
        owner = self.callers.owner_of(request)

        async with self._change_lock:
            values, selected_key = await load_selection(self.replica, request, project, name)
            # A create-only request gets an unused key, and `refuse_overlap` rejects it if its value would compete with
            # an existing one. Its retry must instead find the value that it has already created.
            adds_value = bool(create_key) and not await self._is_retry(create_key)
            if selected_key != NOT_SELECTED:
                key = selected_key
            elif adds_value:
                key = values.new_key()
            else:
                key = key_selected_by_body(values, body, environments)
                await refuse_loss(self.replica, project, values, key, body)
            change_rule = partial(self._apply_change, request, change, values, key)
            await self.secrets.put(
                project, key, value, change_rule, owner, is_renewal=is_renewal, create_key=create_key
            )

        return http.answer(await self._load_view_with_warnings(project, key, body))

    def _apply_change(
        self, request: web.Request, change: _RuleChange, values: SecretValues, key: str, old_rule: SecretRule
    ) -> SecretRule:
        """Return the new rule of the value `key`. Raise PistageError if it is not allowed."""
        rule = replace(old_rule, **change.fields)
        if change.environment_names is not None:  # set the environments' names and ids in the rule
            names = tuple(dict.fromkeys(change.environment_names))
            rule = environment_grants.bound_to(rule, names, change.environment_rows)
        check_change_of_rule(self.callers, request, old_rule, rule)
        if change.sets_value and change.environment_names:  # an environment that the request omits must keep its value
            environment_grants.refuse_to_overwrite(values.name, old_rule, rule, change.environment_rows)
        if (rule.branches or rule.tags) and not rule.repositories:
            remedy = RemedyCode.NAME_REPOSITORY.of()
            raise PistageError(Code.INVALID, "branches and tags require a repository", remedy=remedy)
        values.refuse_overlap(key, rule)  # no task may qualify for two values
        if values.rules and key not in values.rules:  # the secret gets an additional value
            self._refuse_unless_upgraded(values.name, rule)
        return rule

    async def _is_retry(self, create_key: str) -> bool:
        """Return whether the create-only request with this key has succeeded before, and is being sent again."""
        async with self.replica.reader.single() as snapshot:
            return await create_only_queries.has_created(snapshot, create_key)

    async def _load_view_with_warnings(self, project: str, key: str, body: SecretBody) -> ShownSecret:
        approvers = tuple(dict.fromkeys(body.approved_by or ()))
        async with self.replica.reader.single() as snapshot:
            warnings = await unknown_approvers(snapshot, project, approvers, "approved_by")
        shown = await self._load_view(project, key)
        warnings += await branch_warnings(
            self.replica, self.watcher, project, shown["repositories"], body.branches or ()
        )
        if warnings:
            shown["warnings"] = warnings
        return shown

    async def _value_in(self, request: web.Request, name: str, body: SecretBody) -> bytes | None:
        """Validate the value or the source of a request, and return what to store; None keeps the stored value."""
        value = None if body.value is None else checked_value(body.value)
        if name.startswith(PUSH_LOGIN):
            if (login := push_login_in(body)) is None:
                return None
            await check_login(self, request, self._sources, login, name.removeprefix(PUSH_LOGIN))
            return value or _EXTERNAL_VALUE
        if body.source is None:
            return value
        self.callers.require(request, Permission.OPERATOR)  # external sources are shared by all projects
        if value is not None:
            raise PistageError(Code.INVALID, "a secret has a value or a source, not both", hint="omit one of them")
        await self._sources.read(body.source)  # only checks that the source is readable
        return _EXTERNAL_VALUE

    def _refuse_unless_upgraded(self, name: str, rule: SecretRule) -> None:
        """Raise PistageError `conflict` if a master is too old for several values of one secret.

        `rule` is that of the added value. Values per environment and values per repository each have their own version.
        """
        since = versions.SECRET_VALUES_SINCE if rule.environments else versions.REPOSITORY_VALUES_SINCE
        if self.replica.command_version < since:
            message = f"the secret {name!r} belongs to another {'environment' if rule.environments else 'repository'}"
            raise PistageError(Code.CONFLICT, message, hint="it can have a second value once every master is upgraded")

    async def _refuse_predefined(self, actions: Iterable[str], project: str) -> None:
        """Raise PistageError `invalid` if a secret would be restricted to one of Pistage's predefined actions.

        That restriction would not protect the secret, because any pipeline can call a predefined action and choose
        where the action sends the secret.
        """
        for action in (name for name in actions if name in predefined_actions()):
            if (await self.planner.find_action(action, project)).is_predefined:
                hint = "register an action that calls it with a fixed address, and bind the secret to that action"
                reason = f"{action} is a predefined action: any caller could have it send the secret elsewhere"
                raise PistageError(Code.INVALID, reason, hint=hint)

    @Route("DELETE", "/api/v1/secrets/{name}", Permission.KEEPER, By.LEADER, query=_SELECTORS, answers={204: None})
    @summary("""Delete a secret, or the value that ?environment= &repository=, ?environment_id= or ?repository_id=
    selects. If repositories have their own values, one must be selected. Only an admin can delete a restricted
    secret.""")
    async def delete(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = secret_name(request.match_info["name"])
        # The store calls `check` with the stored rule. It requires an admin unless that equals the unrestricted rule.
        check = partial(check_change_of_rule, self.callers, request, SecretRule())
        async with self._change_lock:
            values, key = await load_selection(self.replica, request, project, name)
            refuse_to_delete_shared(request, name, values, key)
            for key_to_delete in keys_to_delete(values, key):
                await self.secrets.delete(project, key_to_delete, check)
        return web.Response(status=204)

    @Route(
        "POST", "/api/v1/secrets/rotate", Permission.OPERATOR, By.LEADER, ignored="project", answers={200: SealedAnew}
    )
    @summary("Re-encrypt all secrets with a new data key, which the first key of cluster_key_file encrypts.")
    async def rotate_key(self, request: web.Request) -> web.Response:
        return http.answer(SealedAnew(sealed=await self.secrets.rotate_key()))

    async def _load_view(self, project: str, key: str) -> ShownSecret:
        async with self.replica.reader.single() as snapshot:
            row = await secret_queries.listed_secret(snapshot, project, key)
            if row is None:
                raise PistageError(Code.NOT_FOUND, f"no secret {key[:100]!r}", hint="pistage secret ls lists them")
            return await secret_view(snapshot, row)


def check_change_of_rule(callers: Callers, request: web.Request, one: SecretRule, other: SecretRule | None) -> None:
    """Raise PistageError `forbidden` if a secret's restrictions would change and the caller is not an admin.

    `one` and `other` are the rules before and after the change, in either order. None is an unreadable stored rule.
    """
    if one == other:
        return
    try:
        callers.require(request, Permission.ADMIN)
    except PistageError as refusal:
        message = f"only an admin can change the restrictions or the source of a secret or a login: {refusal.message}"
        raise PistageError(refusal.code, message, hint=refusal.hint) from None


def secret_name(name: str) -> str:
    """Return `name` if it is a valid secret name, otherwise raise PistageError `invalid`."""
    if name.startswith(PUSH_LOGIN):
        return PUSH_LOGIN + registry_host(name.removeprefix(PUSH_LOGIN))
    if not re.fullmatch(SECRET_NAME, name):
        raise PistageError(
            Code.INVALID,
            f"{name[:100]!r} is not a valid secret name",
            hint="a name has letters, digits, '_', '.' and '-', at most 100 of them",
        )
    return name


async def check_login(
    handlers: ClientHandlers, request: web.Request, sources: SecretSources, login: StoredLogin, registry: str
) -> None:
    """Raise PistageError unless a registry login is complete, and the caller may use its source."""
    has_source_and_password = bool(login.source and login.password)
    is_incomplete = not login.source and not (login.username and login.password)
    if has_source_and_password or is_incomplete:
        message = "a login needs a username and either a password or a source; for pushes, write USER:PASSWORD"
        raise PistageError(Code.INVALID, message, hint="store it with pistage registry login HOST")
    if login.username:
        check_registry_username(login.username)
    if login.source:
        handlers.callers.require(request, Permission.OPERATOR)  # external sources are shared by all projects
        if handlers.replica.command_version < versions.LOGIN_SOURCES_SINCE:
            raise PistageError(
                Code.CONFLICT, "a master is too old for a login with a source", hint="upgrade all masters"
            )
        await sources.read_login(login, registry)


class _RuleChange(Frozen):
    """What a request changes in the rule of a secret's value."""

    fields: Mapping[str, Any]  # the fields of `SecretRule` that it sets, except for the environments
    environment_names: Sequence[str] | None  # None leaves the environments as they are
    environment_rows: Sequence[Row]  # the stored environments that have these names
    sets_value: bool  # it also sets the value or the source


async def _refusals(decide: Callable[..., Awaitable[object]], attempt: Row) -> dict[str, str]:
    """Map the name of each secret that an attempt may not use to the reason for the denial.

    `decide` is `secrets_for`, bound to the attempt's request. Each secret is checked separately, because a combined
    check stops at the first denial.
    """
    reasons = {}
    # `spec` is the task as JSON, and `late` holds the values that were computed during the run.
    uses = secret_uses_of(json.loads(attempt["spec"]), attempt["late"])
    for name in dict.fromkeys(use.name for use in uses):
        try:
            await decide(only=name)
        except PistageError as refusal:
            if refusal.code is Code.FORBIDDEN:
                reasons[name] = refusal.message
    return reasons
