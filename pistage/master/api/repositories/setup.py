"""API routes that add, update, renew and remove repositories.

A repository is added either by its URL, or by its path at a Git provider ("forge"). The masters learn of its pushes in
one of three ways:

- They poll it. This is the only way for a repository that is added by URL.
- The provider is registered as a GitHub App with one webhook (`hook_url`) for all its repositories.
- The repository gets a webhook of its own, which is tested. Until a delivery arrives, the masters also poll, so the
  repository works even if the provider cannot reach them.

A request for a name that exists updates that repository. It keeps the stored values of the lists and flags that it
omits, such as `untrusted_branches`. These settings are called "marks".
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

from aiohttp import web

from pistage import wire
from pistage.api_types.forges import AddedHook, AddedRepository, LintedFile, RemovedRepository, RenewedBranch
from pistage.api_types.requests.forges import RenewalBody, RepositoryBody
from pistage.config.services import MasterConfig
from pistage.core.commands import DeleteRepository, PutRepository, RenewBranch, versions
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.machine.repositories.setup import refuse_other_address
from pistage.core.plans.secrets import TOKEN_PERMISSIONS
from pistage.core.repositories.addresses import check_name, checked_path, checked_url, has_same_owner
from pistage.core.repositories.app_permissions import permission_warnings
from pistage.core.repositories.hook_states import POLL_S, poll_interval_s
from pistage.core.repositories.ref_rules import REF_PATTERNS, is_ref_pattern
from pistage.core.repositories.settings import Forge, ForgeKind, ForkRule, HookState, Repository
from pistage.core.repositories.statuses import in_scope
from pistage.core.repositories.submodule_urls import is_same_server
from pistage.errors import Code, PistageError
from pistage.master.api.callers import Callers
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.masters import Masters
from pistage.master.api.repositories.forge_store import (
    asking,
    checked_create_key,
    key_not_shared_error,
    plain_http_warnings,
    provider_errors_as_conflict,
)
from pistage.master.api.repositories.hook_setup import HookSetup, NewHook
from pistage.master.api.repositories.hooks import fetch_app_hook
from pistage.master.api.repositories.setup_locks import SetupLocks
from pistage.master.consensus.replica import Replica
from pistage.master.planning.commits import lint_file
from pistage.master.planning.planner import Planner, finding_view
from pistage.master.repositories.agent_remotes import AgentRemotes
from pistage.master.repositories.branch_protection import unprotected_branches
from pistage.master.repositories.forge_monitor import expiry_warnings
from pistage.master.repositories.forges.http import forge_ssl_context
from pistage.master.repositories.forges.interface import ForgeAccess, ForgeRepository
from pistage.master.repositories.push_attribution import replaced_error
from pistage.master.repositories.remotes import RegisteredForge, Remotes, RepositoryCredentials
from pistage.master.repositories.watcher import Watcher
from pistage.master.secrets.store import SecretStore
from pistage.master.state.queries.access import strictness_queries
from pistage.master.state.queries.repositories import repository_queries
from pistage.master.state.signals import Signals
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.value import Frozen, Mutable, field, replace

_REF_PATTERN_KEYS: Final = ("untrusted_branches", "token_branches", "token_tags")
_EXPECTED: Final = '{"forge": name, "path": "shop/prices"} or {"url": "https://example.org/tools.git"}'
# Clients wait 45 s for a response.
_FORGE_S = 12.0  # timeout for fetching the repository's metadata, and again for creating its webhook
_ANSWER_S = 40.0  # timeout of the whole request; an unfinished read continues in the background


class RepositoryAddition(Frozen):
    """A request to add or update a repository, with the one that is stored under its name."""

    project: str
    name: str
    owner: str
    known_by: tuple[str, ...]  # other users who created the request's API token, and so count as owners too
    sent: RepositoryBody  # the request's body
    known: StoredRepository | None  # the repository that is stored under this name, or None if the name is new
    forge_id: str = ""  # the provider's id for the repository at the requested URL
    create_key: str = ""  # identifies a create-only request and its retries; empty for other requests

    def is_other_at(self, url: str) -> bool:
        """Return whether `url` points to a different repository than the one stored under the requested name.

        The comparison uses the ids that the Git provider assigns to repositories. Ids from different servers are not
        comparable, so the result is False if `url` is on another server.
        """
        if self.known is None or not is_same_server(url, self.known.settings.url):
            return False
        return self.known.forge_id not in {"", self.forge_id}  # "" means that no id is stored

    def is_move_to(self, settings: Repository) -> bool:
        """Return whether `settings` give an already stored repository a new URL.

        A new URL is allowed only if the user requested a move, or if the repository has disappeared from its old URL.
        Otherwise this raises PistageError `conflict`.
        """
        if self.known is None:
            return False
        may_move = self.sent.move or self.known.is_lost
        if not may_move:
            refuse_other_address(self.name, self.known.settings, settings)
        return self.known.settings.url != settings.url

    @property
    def forks(self) -> ForkRule:
        default = self.known.settings.forks if self.known else ForkRule.APPROVE
        return ForkRule(self.sent.forks or default)

    def command_for(self, settings: Repository) -> PutRepository:
        repository = self.with_marks(settings)
        return PutRepository(
            id=wire.new_id(),
            project=self.project,
            owner=self.owner,
            name=self.name,
            repository=repository,
            create_key=self.create_key,
        )

    def with_marks(self, settings: Repository) -> Repository:
        """Return `settings` with the marks of the request. A mark that the request omits keeps its stored value."""
        return with_requested_marks(settings, self.known.settings if self.known else settings, self.sent)


class RepositorySetupHandlers(Mutable, kw_only=False, dict=True):
    """The routes under /api/v1/repositories that add, update, renew and remove repositories."""

    settings: MasterConfig
    replica: Replica
    masters: Masters
    callers: Callers
    secrets: SecretStore
    planner: Planner
    remotes: Remotes
    watcher: Watcher
    delivery_signals: Signals
    setup_locks: SetupLocks = field(default_factory=SetupLocks)

    @property
    def _hooks(self) -> HookSetup:
        return HookSetup(
            settings=self.settings,
            replica=self.replica,
            masters=self.masters,
            secrets=self.secrets,
            remotes=self.remotes,
            delivery_signals=self.delivery_signals,
            locks=self.setup_locks,
        )

    @Route(
        "PUT",
        "/api/v1/repositories/{name}",
        Permission.ADMIN,
        By.LEADER,
        body=RepositoryBody,
        answers={201: AddedRepository, 200: AddedRepository},
    )
    @summary("""Add or repair a repository: {"forge", "path"}, or for cluster administrators {"url", "username",
    "password", "authority"}; "poll_s", "forks", "untrusted_branches", "untrusted_authors", "token_write",
    "token_branches", "token_tags", "reuse_merged", "waive_second_approval", "comments". Omitted keys keep their values.
    Creates and tests its webhook, and lints the files of its default branch. Its address
    changes with "move": true, or if the server no longer has it at the previous address.""")
    async def put(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        check_name(name, "a repository", has_slashes=True)
        sent = await read_repository_body(request)
        if sent.url:
            self.callers.require(request, Permission.OPERATOR)
        deadline = asyncio.get_running_loop().time() + _ANSWER_S
        existing = await self._load(project, name)
        if existing is not None and not sent.move:
            await self.watcher.refresh(existing.id)  # checks whether it is gone from its old URL
        async with self.alone_with(project, name) as known:
            addition = RepositoryAddition(
                project=project,
                name=name,
                owner=self.callers.owner_of(request),
                known_by=self.callers.known_by_of(request, self.replica.command_version),
                sent=sent if known is None else await self._with_stored(sent, known),
                known=known,
                create_key=await checked_create_key(self.replica, request, "repository", exists=known is not None),
            )
            if sent.url:
                added = await self._add_by_url(addition)
            else:
                added = await self.add_at_forge(addition)
            repository = await self._load(project, name)
        if repository is None:
            raise PistageError(Code.NOT_FOUND, "the repository was removed with its project just now")
        settings = repository.settings
        poll = await self._poll_and_lint(repository, deadline)
        response: AddedRepository = {
            "hook": added["hook"],
            "warnings": added["warnings"] + await self._setup_warnings(repository, deadline),
            "name": name,
            "url": settings.url,
            "is_new": known is None,
            "forks": settings.forks,
            "moved_from": known.settings.url if known and known.settings.url != settings.url else "",
            "poll_s": poll_interval_s(settings),
            "problem": poll.problem,
            "branch": poll.default_branch,
            "files": poll.files,
        }
        return http.answer(response, status=201 if known is None else 200)

    @Route("DELETE", "/api/v1/repositories/{name}", Permission.ADMIN, By.LEADER, answers={200: RemovedRepository})
    @summary("Remove a repository and its webhook, even if its Git provider does not respond. Its runs remain.")
    async def delete(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        async with self.alone_with(project, name) as known:
            warnings = [] if known is None else await self._hooks.remove(known)
            await self.replica.propose(DeleteRepository(project=project, name=name))
        return http.answer(RemovedRepository(warnings=warnings))

    @Route(
        "POST",
        "/api/v1/repositories/{name}/renew",
        Permission.ADMIN,
        By.LEADER,
        body=RenewalBody,
        answers={200: RenewedBranch},
    )
    @summary("""Renew a suspended branch, or without {"branch"} a suspended repository, so that it gets its secrets,
    environments and identity tokens again.""")
    async def renew(self, request: web.Request) -> web.Response:
        # A branch or repository is suspended if, for example, someone else may have taken its name.
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        sent = await bodies.read(request, RenewalBody, expected='{"branch": "main"}')
        async with self.alone_with(project, name) as known:
            if known is None:
                raise PistageError(Code.NOT_FOUND, f"no repository {name[:100]!r}", hint="pistage repo ls lists them")
            await self.replica.propose(RenewBranch(repository_id=known.id, branch=sent.branch))
        return http.answer(RenewedBranch(repository=name, branch=sent.branch))

    @asynccontextmanager
    async def alone_with(self, project: str, name: str) -> AsyncIterator[StoredRepository | None]:
        """Serialize changes to one repository: hold its lock during the block, and yield the stored repository or None.

        Without the lock, concurrent requests would create two webhooks at the Git provider.
        """
        async with self._hooks.alone_with(project, name) as known:
            yield known

    async def add_at_forge(self, addition: RepositoryAddition) -> AddedRepository:
        """Store a repository of a Git provider, and return the `hook` and `warnings` of the response.

        Call this inside `alone_with`.
        """
        sent = addition.sent
        forge = await self.remotes.load_forge(addition.project, sent.forge)
        path = checked_path(sent.path, forge.settings.kind)
        at_forge = forge.api.repository(path)
        poll_s = _poll_s_at(forge.settings, sent.poll_s)
        settings = Repository(
            url=f"{at_forge.url}.git", forge=sent.forge, path=path, poll_s=poll_s, forks=addition.forks
        )
        is_move = addition.is_move_to(settings)
        if not self.secrets.is_shared:  # some master may lack the cluster key, and so could not decrypt credentials
            raise key_not_shared_error()
        # Check first that the command would be accepted. If it were rejected after the webhook has been replaced, the
        # new webhook would have a secret that no master knows.
        self.replica.refuse_unless_possible(addition.command_for(settings))

        async with _calling_provider(at_forge):
            access = await at_forge.fetch_access()
        _refuse_if_transferred(addition, path, access, forge.settings.kind)
        warnings = access_warnings(access, addition.with_marks(settings))
        warnings += expiry_warnings(sent.forge, forge.settings, self.replica.now_ms())
        addition = replace(addition, forge_id=access.id)
        if addition.known is not None and addition.is_other_at(settings.url):
            if not sent.move:
                raise replaced_error(addition.known)
            warnings += await self._delete_replaced(addition.known, has_new_url=is_move)
            addition = replace(addition, known=None)  # from here on, the request adds a new repository

        hook: AddedHook | None = None
        if poll_s is not None:
            await self._store(addition, settings, RepositoryCredentials())  # clears an earlier login or webhook secret
            warnings += await self._remove_old_hook(addition)
        elif forge.settings.hook_url:
            hook = await self._add_with_app_hook(addition, settings, forge)
            warnings += await self._remove_old_hook(addition)
        else:
            # At an unchanged URL, the new webhook replaces the old one. After a move, the old one must be removed.
            if is_move and addition.known is not None and not addition.known.is_lost:
                warnings += await self._remove_old_hook(addition)
            hook = await self._add_with_own_hook(addition, settings, at_forge, can_test=access.can_test)
        return {"hook": hook, "warnings": warnings}

    async def _with_stored(self, sent: RepositoryBody, known: StoredRepository) -> RepositoryBody:
        """Complete a request with the poll interval, CA certificate and login that it omits.

        The certificate and the login stay only at the same URL, so that the password never reaches another server.
        """
        settings = known.settings
        if sent.forge != settings.forge:
            return sent
        sent = sent.with_stored(poll_s=settings.poll_s)
        if not sent.url or checked_url(sent.url) != settings.url:
            return sent
        sent = sent.with_stored(authority=settings.authority)
        if {"username", "password"} <= sent.model_fields_set:
            return sent
        login = await self.remotes.credentials_of(known)
        return sent.with_stored(username=login.username, password=login.password)

    async def _add_by_url(self, addition: RepositoryAddition) -> AddedRepository:
        """Store a repository of a plain Git server, and return the `hook` and `warnings` of the response."""
        sent = addition.sent
        forge_ssl_context(sent.authority)  # raises if the CA certificate is invalid
        settings = Repository(
            url=checked_url(sent.url), poll_s=sent.poll_s or POLL_S, forks=addition.forks, authority=sent.authority
        )
        login = RepositoryCredentials(username=sent.username, password=sent.password)
        # Storing a login needs the cluster key, so a new repository without a password stores none. For an existing
        # repository, even an empty login is stored, because it replaces the previous one.
        stores_login = bool(sent.password) or (addition.known is not None and self.secrets.has_key)
        await self._store(addition, settings, login if stores_login else None)
        warnings = plain_http_warnings(settings.url) if sent.password else []
        return {"hook": None, "warnings": warnings + await self._remove_old_hook(addition)}

    async def _add_with_app_hook(
        self, addition: RepositoryAddition, settings: Repository, forge: RegisteredForge
    ) -> AddedHook | None:
        """Store a repository that uses the webhook of its provider's App, and return that webhook's status."""
        settings = self._hooks.with_app_hook(settings, forge.settings, addition.known)
        hook = await fetch_app_hook(forge, has_missed=settings.hook_state is HookState.MISSED)
        await self._store(addition, settings, RepositoryCredentials())  # clears an earlier login or webhook secret
        return hook

    async def _add_with_own_hook(
        self, addition: RepositoryAddition, settings: Repository, at_forge: ForgeRepository, *, can_test: bool
    ) -> AddedHook:
        """Create the repository's own webhook with a new secret, store the repository, and test the webhook."""
        # If the repository moves to a new URL, ignore its stored webhook id, which would refer to an unrelated webhook
        # there.
        known_at_url = None if addition.is_move_to(settings) else addition.known
        hooks = self._hooks
        hook = hooks.hook_of(at_forge, addition.project, addition.name, known_at_url)
        secret = secrets.token_urlsafe(32)
        if known_at_url is not None and known_at_url.settings.forge == settings.forge:
            # Its webhook is about to be replaced. If that fails halfway, the masters poll and retry.
            await hooks.note_due(known_at_url)
        async with _calling_provider(at_forge):
            hook_id, hook_status = await hook.make(secret)
        credentials = RepositoryCredentials(hook_secret=secret)
        with_hook = replace(settings, hook_id=hook_id)
        polled_until_first_delivery = hooks.unconfirmed(with_hook)
        repository_id = await self._store(addition, polled_until_first_delivery, credentials)
        hook_status = await hooks.test(
            NewHook(hook=hook, id=hook_id, shown=hook_status, can_test=can_test, repository_id=repository_id)
        )
        # A delivery normally marks the webhook as confirmed. If some master is too old for webhook states, store the
        # settings again instead, without the polling that `unconfirmed` added.
        if hook_status["has_arrived"] and not hooks.has_states:
            await self._store(addition, with_hook, credentials=None)
        return hook_status

    async def _remove_old_hook(self, addition: RepositoryAddition) -> list[str]:
        """Remove the webhook that the repository had before this request, if any. Return a warning if that fails."""
        return [] if addition.known is None else await self._hooks.remove(addition.known)

    async def _delete_replaced(self, known: StoredRepository, *, has_new_url: bool) -> list[str]:
        """Delete a stored repository, so that the different one that takes its name inherits nothing from it.

        Return warnings for the user.
        """
        # The old repository's webhook can be removed only if that repository is still at its stored URL.
        is_still_at_old_url = has_new_url and not known.is_lost
        warnings = await self._hooks.remove(known) if is_still_at_old_url else []
        await self.replica.propose(DeleteRepository(project=known.project, name=known.name))
        return [
            *warnings,
            "the Git provider reports a different repository: the secrets of the previous one are suspended",
        ]

    async def _store(
        self, addition: RepositoryAddition, settings: Repository, credentials: RepositoryCredentials | None
    ) -> str:
        """Add or update a repository in the cluster state, and return its id.

        If `credentials` is None, the repository's existing credentials stay unchanged.
        """
        command = addition.command_for(settings)
        # Send the provider's id only once all masters support that field.
        forge_id = addition.forge_id if self.replica.command_version >= versions.PUSHES_SINCE else ""
        command = replace(command, is_move=addition.is_move_to(settings), forge_id=forge_id, known_by=addition.known_by)
        stored = await self._hooks.store(command, credentials)  # encrypts the credentials, and proposes the command
        return str(stored["id"])

    async def _load(self, project: str, name: str) -> StoredRepository | None:
        async with self.replica.reader.single() as snapshot:
            return await repository_queries.named(snapshot, project, name)

    async def _setup_warnings(self, repository: StoredRepository, deadline: float) -> list[str]:
        """Return the warnings about a stored repository's commit statuses, checkouts and unprotected branches."""
        warnings = _status_name_warnings(repository)
        warnings += await self._checkout_warnings(repository, deadline)
        async with self.replica.reader.single() as snapshot:
            warnings += await unprotected_branches(snapshot, repository, repository.settings.token_branches)
        return warnings

    async def _checkout_warnings(self, repository: StoredRepository, deadline: float) -> list[str]:
        """Check that agents could get credentials to clone a repository in a strict project, and return a warning if
        they could not.

        The check gives up at `deadline`.
        """
        async with self.replica.reader.single() as snapshot:
            if not await strictness_queries.is_strict(snapshot, repository.project):
                return []
        try:
            async with asyncio.timeout_at(deadline):
                await AgentRemotes(self.remotes).remote_of(repository, is_strict=True)
        except TimeoutError:
            pass  # the first checkout will reveal any problem
        except PistageError as refusal:
            return [f"checkouts will fail: {refusal.message}"]
        return []

    async def _poll_and_lint(self, repository: StoredRepository, deadline: float) -> _PollResult:
        """Poll a repository, and lint the pipeline files on its default branch."""
        try:
            async with asyncio.timeout_at(deadline):
                commit = await self.watcher.look_now(repository.id)
        except TimeoutError:
            return _PollResult(problem="this continues in the background; see pistage repo show")
        except PistageError as error:
            return _PollResult(problem=str(error))
        if commit is None:
            return _PollResult()
        files: list[LintedFile] = []
        for path in commit.pipelines:
            commit_for_file = replace(commit, git=replace(commit.git, file=path))
            linted = await lint_file(self.planner, commit_for_file, repository.project)
            files.append({"path": path, "findings": [finding_view(finding) for finding in linted.findings]})
        return _PollResult(default_branch=commit.git.default_branch, files=files)


async def read_repository_body(request: web.Request) -> RepositoryBody:
    """Read and validate the settings of a repository."""
    sent = await bodies.read(request, RepositoryBody, expected=_EXPECTED)
    _refuse_bad_source(sent)
    refuse_bad_marks(sent)
    return sent


def refuse_bad_marks(sent: RepositoryBody) -> None:
    """Raise PistageError `invalid` for a bad pattern or permission, or a setting that needs a Git provider."""
    for key in _REF_PATTERN_KEYS:
        for pattern in getattr(sent, key) or ():
            if not is_ref_pattern(pattern):
                raise PistageError(Code.INVALID, f"{key}: {pattern[:100]!r} is not a valid pattern", hint=REF_PATTERNS)
    if unknown_permissions := set(sent.token_write or ()) - set(TOKEN_PERMISSIONS):
        name = next(iter(unknown_permissions))
        hint = f"the permissions are {', '.join(TOKEN_PERMISSIONS)}"
        raise PistageError(Code.INVALID, f"token_write: there is no permission {name[:100]!r}", hint=hint)
    if sent.reuse_merged and not sent.forge:
        message = "reuse_merged: only a Git provider reports which pull requests were merged"
        raise PistageError(Code.INVALID, message, hint="add the repository as PROVIDER/OWNER/NAME instead of by URL")
    if sent.comments and not sent.forge:
        message = "comments: only a Git provider has pull requests"
        raise PistageError(Code.INVALID, message, hint="add the repository as PROVIDER/OWNER/NAME instead of by URL")
    if sent.untrusted_authors and not sent.forge:
        raise PistageError(
            Code.INVALID,
            "untrusted_authors: only a Git provider reports who pushed",
            hint="use untrusted_branches instead",
        )


def with_requested_marks(settings: Repository, known: Repository, sent: RepositoryBody) -> Repository:
    """Return `settings` with the lists and flags of a request, and with those of `known` that the request omits."""
    marks: dict[str, Any] = {}
    for key in (*_REF_PATTERN_KEYS, "untrusted_authors"):
        requested = getattr(sent, key)
        marks[key] = getattr(known, key) if requested is None else tuple(requested)
    is_waived = sent.waive_second_approval
    has_comments = known.has_comments if sent.comments is None else sent.comments
    return replace(
        settings,
        **marks,
        former_urls=known.former_urls,
        token_write=known.token_write if sent.token_write is None else tuple(sorted(set(sent.token_write))),
        reuses_merged=known.reuses_merged if sent.reuse_merged is None else sent.reuse_merged,
        waives_second_approval=known.waives_second_approval if is_waived is None else is_waived,
        has_comments=has_comments and bool(settings.forge),
    )


def access_warnings(access: ForgeAccess, settings: Repository) -> list[str]:
    """Return a warning for everything that a repository's settings need, and that the credentials may not do."""
    if access.permissions is not None:  # the credentials are those of a GitHub App, not a token
        return permission_warnings(access.permissions, settings)
    warnings = [] if access.may_post else ["the Git provider's token has no write access, so commits get no statuses"]
    return [*warnings, access.warning] if access.warning else warnings


class _PollResult(Frozen):
    """What the masters found when they polled a repository that was just added or updated."""

    problem: str = ""  # why it could not be read
    default_branch: str | None = None  # None if it is empty or was not read
    files: list[LintedFile] = field(default_factory=list)


@asynccontextmanager
async def _calling_provider(at_forge: ForgeRepository) -> AsyncIterator[None]:
    """Limit the block's requests to the Git provider to `_FORGE_S`, and report the provider's errors as `conflict`."""
    async with provider_errors_as_conflict(), asking(at_forge.url, _FORGE_S):
        yield


def _poll_s_at(forge: Forge, requested_s: float | None) -> float | None:
    """Return how often to poll a repository of `forge`, or None if a webhook will report its changes."""
    # A GitHub App that Pistage created without a webhook has no permission to create one for a repository either.
    is_app_without_hook = bool(forge.install_url) and not forge.hook_url
    if is_app_without_hook:
        return requested_s or POLL_S
    return requested_s


def _refuse_if_transferred(addition: RepositoryAddition, path: str, access: ForgeAccess, kind: ForgeKind) -> None:
    """Raise PistageError `conflict` if the Git provider has redirected `path` to a repository of another owner."""
    if access.path and not has_same_owner(access.path, path):
        moved = checked_path(access.path, kind)
        command = f"pistage repo add {addition.sent.forge}/{moved} --name {addition.name}"
        hint = f"if the new owner may have its secrets, accept the transfer with `{command}`"
        raise PistageError(Code.CONFLICT, f"{path} has another owner at its Git provider", hint=hint)


def _status_name_warnings(repository: StoredRepository) -> list[str]:
    """Warn if the repository's commit statuses are named "Pistage/SCOPE/ci" instead of "Pistage/ci".

    A repository gets such a `status_scope` if another one was added with the same URL first.
    """
    if not (repository.status_scope and repository.settings.forge):
        return []
    context = in_scope("Pistage/ci", repository.status_scope)
    return [f"it was already added elsewhere, so its commit statuses get distinct names: {context} for ci.yaml"]


def _refuse_bad_source(sent: RepositoryBody) -> None:
    """Raise PistageError `invalid` unless the request has either a URL with an optional login, or a provider's path."""
    is_by_url = sent.url and not (sent.forge or sent.path)
    is_by_forge = sent.forge and sent.path and not sent.url
    if not (is_by_url or is_by_forge):
        raise PistageError(
            Code.INVALID, "expected either a Git provider and a path, or a URL", hint=f"send {_EXPECTED}"
        )
    has_own_access = sent.username or sent.password or sent.authority
    if sent.forge and has_own_access:
        raise PistageError(
            Code.INVALID, "a repository at a Git provider uses the provider's credentials and CA certificate"
        )
    if bool(sent.username) != bool(sent.password) or ":" in sent.username:
        raise PistageError(Code.INVALID, "a login needs both a user name (without a colon) and a password")
