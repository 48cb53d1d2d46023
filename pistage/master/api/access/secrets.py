"""API routes for secrets and OIDC identity tokens.

Users set, restrict, list and delete secrets, and never receive their values. Agents fetch the secrets of their
attempts. The OIDC discovery document and public keys need no login.

One secret can have several values, for different environments or repositories. Each value has its own restrictions (a
"rule") and its own storage key, which is NAME or NAME#NUMBER. For example, TOKEN may hold the value for `staging`, and
TOKEN#1 the value for `production`. A `SecretValues` object, always called `values` here, describes one secret:

- `rules` maps the storage keys to the rules.
- `are_per_repository` means that there are several values, which belong to repositories and not to environments.
- `only(keys)` returns the one key in `keys`, and raises an error for none or several. Its second argument is the word
  for that error's message, by default "environment".
- `new_key()` returns the first unused key. `key_for_repositories` and `key_to_set` return the key that a request for
  some repositories or environments changes, which may be a new one.

`Permission.KEEPER` admits editors, who may change a value. `check_change_of_rule` requires an admin to change a rule.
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
from pistage.core.approvals import APPROVERS, is_approver
from pistage.core.commands import AuditEntry, versions
from pistage.core.definition.document.findings import Finding
from pistage.core.definition.document.units import constraint_of
from pistage.core.plans.plan import Constraint
from pistage.core.plans.registries import check_registry_username, registry_host
from pistage.core.plans.secrets import PUSH_LOGIN, SECRET_NAME, SecretRule, secret_uses_of
from pistage.core.repositories.ref_rules import REF_PATTERNS, is_ref_pattern
from pistage.errors import Code, PistageError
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
from pistage.master.planning.planner import Planner, finding_view
from pistage.master.repositories.provider_tokens import ProviderTokenIssuer
from pistage.master.repositories.watcher import Watcher
from pistage.master.secrets import environment_grants
from pistage.master.secrets.attempt_secrets import secrets_for
from pistage.master.secrets.id_tokens import DISCOVERY_PATH, KEYS_PATH, IdTokenSigner
from pistage.master.secrets.secret_values import SecretValues
from pistage.master.secrets.sources import SecretSources, StoredLogin
from pistage.master.secrets.store import SecretStore
from pistage.master.state.queries import create_only_queries, secret_queries
from pistage.master.state.queries.repositories import repository_queries
from pistage.master.web import bodies, http
from pistage.master.web.authentication import AGENT
from pistage.master.web.permissions import Permission
from pistage.predefined import predefined_actions
from pistage.remedies import RemedyCode
from pistage.value import Mutable, replace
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
_NOT_SELECTED: Final = ""  # takes the place of a storage key if the query parameters select no value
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
        asked = unpack_fields(SecretsRequest, await http.read_body(request, bytes_max=limits.MIB))
        # Read without a transaction. It would cost two more thread switches, and a concurrent change to a secret is
        # harmless.
        agent_id = request.get(AGENT)
        try:
            async with self._request_slots, self.replica.reader.single() as snapshot:
                decide = partial(secrets_for, self.secrets, self.id_tokens, snapshot, asked, agent_id)
                find_refusals = partial(_refusals, decide)  # tells the audit log which secrets were denied, and why
                async with refusal_noted(request, snapshot, asked, find_refusals):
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
        asked = unpack_fields(ManySecretsRequest, await http.read_body(request, bytes_max=limits.MIB))
        agent_id = request.get(AGENT)
        given: dict[str, Mapping[str, str]] = {}
        entries: list[AuditEntry] = []
        bytes_left = limits.SECRETS_GIVEN_BYTES_MAX
        async with self._request_slots, self.replica.reader.single() as snapshot:
            # `fence` is an attempt's fencing token, and `incarnation` identifies the agent's process.
            for attempt_id, fence in asked.attempts.items():
                one = SecretsRequest(attempt_id=attempt_id, fence=fence, incarnation=asked.incarnation)
                try:
                    granted = await secrets_for(self.secrets, self.id_tokens, snapshot, one, agent_id)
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
        self._changing = asyncio.Lock()  # held from the choice of a secret's value until it has changed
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
        values, key = await self._selected(request, request.match_info["name"])
        project = self.callers.project_of(request)
        if key == _NOT_SELECTED:  # the secret must then have exactly one value
            key = values.only(list(values.rules))
        return http.answer(await self._shown(project, key))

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
    USER:PASSWORD, or USER: beside a `source`, and it takes no `actions` or `untrusted`. A value for other environments
    is stored beside the existing ones. With `If-None-Match: *`, no value is replaced, and one for other repositories is
    added too. If there are several values, `environments`, `repositories`, ?environment_id= or ?repository_id= must
    select the one to change.""")
    async def put(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = secret_name(request.match_info["name"])
        sent = await bodies.read(request, SecretBody, expected=_EXPECTED)
        create_key = create_key_of(request)  # identifies a create-only request (`If-None-Match: *`); otherwise ""
        value = await self._value_in(request, name, sent)
        if create_key and value is None:
            raise PistageError(Code.INVALID, "a new secret needs a value or a source", hint="give one of them")
        await self._refuse_predefined(sent.actions or (), project)
        repository_fields = await self._rule_of_repositories(sent, project)
        fields = _other_restrictions_in(sent) | repository_fields  # the fields of `SecretRule` that the request sets
        if value is not None:
            fields["source"] = sent.source or ""
        async with self.replica.reader.single() as snapshot:
            environments = await secret_queries.environments(snapshot, project, sent.environments or ())

        def changed_rule(values: SecretValues, key: str, rule: SecretRule) -> SecretRule:
            """Apply the request to `rule`, the current rule of the value `key`. Raise if the result is not allowed."""
            new = replace(rule, **fields)
            if sent.environments is not None:  # set the environments' names and ids in the rule
                new = environment_grants.bound_to(new, tuple(dict.fromkeys(sent.environments)), environments)
            check_change_of_rule(self.callers, request, rule, new)
            if value is not None and sent.environments:  # an environment that the request omits must keep its value
                environment_grants.refuse_to_overwrite(name, rule, new, environments)
            _refuse_refs_without_repository(new)
            values.refuse_overlap(key, new)  # no task may qualify for two values
            if values.rules and key not in values.rules:  # the secret gets an additional value
                self._refuse_unless_upgraded(name, new)
            return new

        # A branch that was deleted and created again loses its secrets. An admin "renews" it by sending the rule again.
        is_renewal = bool(repository_fields) and self.callers.may(request, Permission.ADMIN)
        owner = self.callers.owner_of(request)
        async with self._changing:
            values, selected_key = await self._selected(request, name)
            # A create-only request gets an unused key, and `refuse_overlap` rejects it if its value would compete with
            # an existing one. Its retry must instead find the value that it has already created.
            adds_value = bool(create_key) and not await self._is_retry(create_key)
            if selected_key != _NOT_SELECTED:
                key = selected_key
            elif adds_value:
                key = values.new_key()
            else:
                key = _key_to_set(values, sent, environments)
            changed = partial(changed_rule, values, key)
            await self.secrets.put(project, key, value, changed, owner, is_renewal=is_renewal, create_key=create_key)
        # Warn if the value has moved to other environments or repositories. The user may have meant to add a value.
        findings = [*values.warnings_of_move(key, sent.environments or ())]  # covers only the environments
        if selected_key == _NOT_SELECTED:  # a request that selects a value by id means that very value
            findings += values.warnings_of_repositories(key, sent.repositories or ())
        return http.answer(await self._shown_with_warnings(project, key, sent, findings))

    async def _is_retry(self, create_key: str) -> bool:
        """Return whether the create-only request with this key has succeeded before, and is being sent again."""
        async with self.replica.reader.single() as snapshot:
            return await create_only_queries.has_created(snapshot, create_key)

    async def _shown_with_warnings(
        self, project: str, key: str, sent: SecretBody, findings: Iterable[Finding]
    ) -> ShownSecret:
        approvers = tuple(dict.fromkeys(sent.approved_by or ()))
        async with self.replica.reader.single() as snapshot:
            warnings = await unknown_approvers(snapshot, project, approvers, "approved_by")
        warnings += map(finding_view, findings)
        shown = await self._shown(project, key)
        warnings += await branch_warnings(
            self.replica, self.watcher, project, shown["repositories"], sent.branches or ()
        )
        if warnings:
            shown["warnings"] = warnings
        return shown

    async def _value_in(self, request: web.Request, name: str, sent: SecretBody) -> bytes | None:
        """Validate the value or the source of a request, and return what to store; None keeps the stored value."""
        value = None if sent.value is None else _checked_value(sent.value)
        if name.startswith(PUSH_LOGIN):
            if (login := _push_login_in(sent)) is None:
                return None
            await check_login(self, request, self._sources, login, name.removeprefix(PUSH_LOGIN))
            return value or _EXTERNAL_VALUE
        if sent.source is None:
            return value
        self.callers.require(request, Permission.OPERATOR)  # external sources are shared by all projects
        if value is not None:
            raise PistageError(Code.INVALID, "a secret has a value or a source, not both", hint="omit one of them")
        await self._sources.read(sent.source)  # only checks that the source is readable
        return _EXTERNAL_VALUE

    async def _selected(self, request: web.Request, name: str) -> tuple[SecretValues, str]:
        """Load the values of a secret, and the storage key that the query parameters select, or `_NOT_SELECTED`."""
        project = self.callers.project_of(request)
        query = request.query
        environments = query.getall("environment", ())
        repositories = query.getall("repository", ())
        async with self.replica.reader.snapshot() as snapshot:
            values = SecretValues(name, await secret_queries.rules_of_values(snapshot, project, name))
            environment_rows = await secret_queries.environments(snapshot, project, environments)
        if (environment_id := query.get("environment_id")) is not None:
            keys = [key for key, rule in values.rules.items() if environment_id in rule.environment_ids]
            return values, values.only(keys)
        if (repository_id := query.get("repository_id")) is not None:
            keys = [key for key, rule in values.rules.items() if repository_id in rule.repository_ids]
            return values, values.only(keys, "repository")
        if request.method == "PUT":  # its body names the environments and repositories
            return values, _NOT_SELECTED
        if environments:
            return values, values.only(values.of_environments(environments, repositories, environment_rows))
        if repositories:
            return values, values.only(values.of_repositories(repositories), "repository")
        return values, _NOT_SELECTED

    def _refuse_unless_upgraded(self, name: str, rule: SecretRule) -> None:
        """Raise PistageError `conflict` if a master is too old for several values of one secret.

        `rule` is that of the added value. Values per environment and values per repository each have their own version.
        """
        since = versions.SECRET_VALUES_SINCE if rule.environments else versions.REPOSITORY_VALUES_SINCE
        if self.replica.command_version < since:
            message = f"the secret {name!r} belongs to another {'environment' if rule.environments else 'repository'}"
            raise PistageError(Code.CONFLICT, message, hint="it can have a second value once every master is upgraded")

    async def _rule_of_repositories(self, sent: SecretBody, project: str) -> dict[str, Any]:
        """Validate which repositories, branches and tags a request allows to use a secret.

        `sent` is the request body. The restrictions are returned as a dict of `SecretRule` fields.
        """
        given = {"repositories": sent.repositories, "branches": sent.branches, "tags": sent.tags}
        fields = {name: tuple(dict.fromkeys(items)) for name, items in given.items() if items is not None}
        for pattern in (*(sent.branches or ()), *(sent.tags or ())):
            if not is_ref_pattern(pattern):
                raise PistageError(Code.INVALID, f"{pattern!r} is not a valid branch or tag pattern", hint=REF_PATTERNS)
        if sent.repositories is None:
            return fields
        ids = []
        async with self.replica.reader.single() as snapshot:
            for name in fields["repositories"]:
                if (repository := await repository_queries.named(snapshot, project, name)) is None:
                    remedy = RemedyCode.ADD_REPOSITORY.of(repository=name)
                    raise PistageError(Code.INVALID, f"there is no repository {name!r}", remedy=remedy)
                ids.append(repository.id)
        return fields | {"repository_ids": tuple(ids)}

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
        async with self._changing:
            values, key = await self._selected(request, name)
            _refuse_to_delete_shared(request, name, values, key)
            for one in _keys_to_delete(values, key):
                await self.secrets.delete(project, one, check)
        return web.Response(status=204)

    @Route(
        "POST", "/api/v1/secrets/rotate", Permission.OPERATOR, By.LEADER, ignored="project", answers={200: SealedAnew}
    )
    @summary("Re-encrypt all secrets with a new data key, which the first key of cluster_key_file encrypts.")
    async def rotate_key(self, request: web.Request) -> web.Response:
        return http.answer(SealedAnew(sealed=await self.secrets.rotate_key()))

    async def _shown(self, project: str, key: str) -> ShownSecret:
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


def _key_to_set(values: SecretValues, sent: SecretBody, environments: Sequence[Row]) -> str:
    """Return the storage key of the value that the body of a request selects by its repositories or environments.

    If they have no value yet and the body has one, this may be a new key.
    """
    has_value = bool(sent.value or sent.source)
    if values.are_per_repository and sent.repositories:
        return values.key_for_repositories(sent.repositories, has_value=has_value)
    if values.rules and sent.environments and not values.are_per_repository:
        existing_keys = values.of_environments(sent.environments, sent.repositories or (), environments)
        return values.key_to_set(existing_keys, may_add=has_value)
    # The body selects no value, so there must be at most one. A new secret is stored under its plain name.
    return values.only(list(values.rules) or [values.name])


def _keys_to_delete(values: SecretValues, selected_key: str) -> list[str]:
    """Return the storage key that the query selects, or else all keys of the secret."""
    if selected_key != _NOT_SELECTED:
        return [selected_key]
    if values.are_per_repository:
        return [values.only(list(values.rules))]  # there are several, so this raises and asks for a selection
    return list(values.rules) or [values.name]  # for an unknown secret, the store raises `not_found`


def _refuse_to_delete_shared(request: web.Request, name: str, values: SecretValues, key: str) -> None:
    """Raise PistageError if the query selects a value by an environment or repository that shares it with others."""
    if "environment" in request.query and len(values.rules[key].environment_ids) > 1:
        message = f"several environments share this value of the secret {name!r}"
        raise PistageError(Code.CONFLICT, message, hint=environment_grants.NARROW_FIRST)
    # If the value belongs to an environment, ?repository= only says whose environment is meant.
    if "repository" in request.query and not values.rules[key].environments:
        values.refuse_if_shared(key, request.query.getall("repository"))


def _refuse_refs_without_repository(rule: SecretRule) -> None:
    if (rule.branches or rule.tags) and not rule.repositories:
        remedy = RemedyCode.NAME_REPOSITORY.of()
        raise PistageError(Code.INVALID, "branches and tags require a repository", remedy=remedy)


def _other_restrictions_in(sent: SecretBody) -> dict[str, Any]:
    """Validate the restrictions that name no repository or environment, and return them as `SecretRule` fields."""
    fields: dict[str, Any] = {}
    if sent.actions is not None:
        fields["actions"] = tuple(dict.fromkeys(sent.actions))
    if sent.agents is not None:
        fields["agents"] = tuple(map(_constraint, sent.agents))
    if sent.untrusted is not None:
        fields["allows_untrusted"] = sent.untrusted
    if sent.approved_by is not None:
        fields["approved_by"] = tuple(dict.fromkeys(map(_approver, sent.approved_by)))
    return fields


def _push_login_in(sent: SecretBody) -> StoredLogin | None:
    """Parse the USER:PASSWORD of a `push:HOST` secret. Return None if the request keeps the value and the source."""
    if sent.untrusted or sent.actions:
        message = "a login for pushes cannot be for untrusted runs or an action"
        raise PistageError(Code.INVALID, message, hint="name an ordinary secret in the 'login' of the step")
    username, _, password = (sent.value or "").partition(":")
    is_changed = sent.value is not None or sent.source is not None
    return StoredLogin(username=username, password=password, source=sent.source or "") if is_changed else None


def _checked_value(value: str) -> bytes:
    content = value.encode()
    if "\0" in value or len(content) > limits.SECRET_BYTES_MAX:
        raise PistageError(
            Code.INVALID,
            f"a secret is a string of at most {limits.SECRET_BYTES_MAX // limits.KIB} KiB",
            hint="encode other bytes in base64, and decode them in the step",
        )
    return content


def _constraint(text: str) -> Constraint:
    found = constraint_of(text)
    if found is None:
        raise PistageError(
            Code.INVALID, f"{text[:100]!r} is not a valid agent label selector", hint="write zone=prod, or ssd"
        )
    return found


def _approver(text: str) -> str:
    if not is_approver(text):
        raise PistageError(Code.INVALID, f"{text[:100]!r} is not a valid approver", hint=f"write {APPROVERS}")
    return text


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
