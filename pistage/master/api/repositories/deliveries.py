"""The API route that receives webhook deliveries from Git providers.

Any master verifies the signature and asks the leader to poll the repository. A delivery also proves that its webhook
works, so the leader marks the webhook as confirmed. The only part of a delivery that is stored is who pushed which
commit. Losing the request to poll is harmless, because a new leader polls every repository.

A webhook belongs either to one repository, or to a GitHub App ("App"), whose single webhook serves all its
repositories. "Forge" means Git provider.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from aiohttp import web

from pistage.core import codec, limits
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.commands import NotePushes, NoteWebhook, versions
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.repositories.pushes import Push
from pistage.core.repositories.settings import HookState
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import JSON, By, Route, summary
from pistage.master.api.leader_proxy import leader_url, no_leader, post_to_leader
from pistage.master.api.masters import Masters
from pistage.master.api.triggers.webhook_delivery import (
    BodySlots,
    Delivery,
    delivery_of,
    proof_in,
    rejection_response,
    wrong_signature,
)
from pistage.master.api.views.setup_problems import FORGE_HOOK_PATH
from pistage.master.consensus.freshness import until_fresh
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.forges.http import ForgeItem
from pistage.master.repositories.forges.payloads import PUSH_EVENTS, ForgePayload
from pistage.master.repositories.hook_tracker import note_hook_state
from pistage.master.repositories.remotes import Remotes
from pistage.master.repositories.watcher import Watcher
from pistage.master.state.queries.repositories import repository_queries
from pistage.master.state.signals import Signals
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.validation import InvalidValueError, Model
from pistage.value import Frozen, Hidden, Mutable

log = logging.getLogger(__name__)

#: The repository name follows with unescaped slashes, because some proxies reject or decode `%2F`.
HOOK_PATH: Final = "/hooks/repositories/"
_WAKE_PATH: Final = "/raft/v1/wake"
_LEADER_WAIT_S: Final = 2.0  # Gitea waits five seconds for a response
_DUMMY_SECRET: Final = "\0" * 32  # used for unknown repositories, so that timing does not reveal which exist
#: The `pull_request` actions that can start a run. GitHub also sends the event for assignees and reviewers.
#: The action is "" if the payload was not parsed.
_MOVING_ACTIONS: Final = frozenset(
    {"", "opened", "reopened", "closed", "edited", "synchronize", "synchronized"}
    | {"ready_for_review", "converted_to_draft", "labeled", "unlabeled", "label_updated", "label_cleared"}
)
_FIELD_CHARS_MAX: Final = 100


class _Hook(Frozen):
    """The stored webhook to which a delivery is addressed."""

    secret: Hidden[str]  # "" if there is no such webhook
    repository: StoredRepository | None = None  # None for the webhook of an App
    is_unconfirmed_app: bool = False


class _AppEvent(Model):
    repository: ForgeItem


class _Wake(Frozen):
    """A message to the leader about a verified delivery.

    Usually it asks the leader to poll a repository. If `app` is set, it instead asks the leader to mark that App's
    webhook as confirmed, and the other fields are empty.
    """

    repository_id: str
    cause: str
    sender: str
    pushes: tuple[Push, ...] = ()
    app: tuple[str, str] | None = None  # the project and the name of the App's Git provider


class ForgeDeliveryHandlers(Mutable, kw_only=False, dict=True):
    """The routes that receive Git provider webhooks, either directly or forwarded by another master."""

    replica: Replica
    masters: Masters
    remotes: Remotes
    watcher: Watcher
    delivery_signals: Signals

    def __post_init__(self) -> None:
        self._slots = BodySlots()

    @Route(
        "POST",
        HOOK_PATH + "{name:.+}",
        Permission.WEBHOOK,
        By.THIS_MASTER,
        body={JSON: Any},
        answers={202: None},
        changes_nothing=True,
    )
    @summary("Receive a signed webhook from a repository's Git provider, and poll the repository.")
    async def receive(self, request: web.Request) -> web.Response:
        return await self._receive(request, self._load_repository_hook)

    @Route(
        "POST",
        FORGE_HOOK_PATH + "{name}",
        Permission.WEBHOOK,
        By.THIS_MASTER,
        body={JSON: Any},
        answers={202: None},
        changes_nothing=True,
    )
    @summary("Receive a signed webhook from a GitHub App, and poll the repository that it names, if it has been added.")
    async def receive_from_app(self, request: web.Request) -> web.Response:
        return await self._receive(request, self._load_app_hook)

    @Route("POST", _WAKE_PATH, Permission.PEER, By.THIS_MASTER)
    @summary("Poll a repository for which another master has received a webhook.")
    async def accept_forwarded(self, request: web.Request) -> web.Response:
        wake = codec.from_json(_Wake, await http.read_body(request, bytes_max=limits.MIB))
        if not self.replica.is_leading:
            raise no_leader("the leader is changing")
        await self._wake(wake)
        return http.answer({})

    async def _receive(self, request: web.Request, load: Callable[[str, str], Awaitable[_Hook]]) -> web.Response:
        project = request.query.get("project", DEFAULT_PROJECT)
        name = request.match_info["name"]
        try:
            proof = proof_in(request.headers)
        except PistageError as error:
            return rejection_response(error)
        async with self._slots.of(request):
            body = await http.read_body(
                request, bytes_max=limits.WEBHOOK_BODY_BYTES_MAX, rate=limits.WEBHOOK_BODY_RATE_MIN_BYTES_S
            )
            delivery = delivery_of(request, proof, body)
            hook = await _verified_hook(delivery, load(project, name))
            if hook is None:  # this master's secret may be out of date, so try once more with the latest state
                await self._catch_up()
                hook = await _verified_hook(delivery, load(project, name))
            if hook is None:
                raise wrong_signature()
            repositories = (
                [hook.repository] if hook.repository else await self._load_app_repositories(project, name, delivery)
            )
        wakes = list(filter(None, (_wake_of(one, delivery) for one in repositories)))
        if hook.is_unconfirmed_app and self.replica.command_version >= versions.RECONNECTS_SINCE:
            wakes.append(_Wake(repository_id="", cause="", sender="", app=(project, name)))
        for wake in wakes:
            await self._tell_leader(wake)
        return web.Response(status=202)

    async def _load_repository_hook(self, project: str, name: str) -> _Hook:
        async with self.replica.reader.single() as snapshot:
            repository = await repository_queries.named(snapshot, project, name)
        secret = "" if repository is None else (await self.remotes.credentials_of(repository)).hook_secret
        return _Hook(secret=secret, repository=repository)

    async def _load_app_hook(self, project: str, name: str) -> _Hook:
        try:
            forge = await self.remotes.load_forge(project, name)
        except PistageError as error:
            if error.code is not Code.NOT_FOUND:
                raise
            return _Hook(secret="")
        return _Hook(secret=forge.credentials.hook_secret, is_unconfirmed_app=not forge.settings.is_hook_confirmed)

    async def _load_app_repositories(self, project: str, forge: str, delivery: Delivery) -> list[StoredRepository]:
        """Return the repositories that an App's delivery is about. Some events of an installation name none."""
        try:
            about = await asyncio.to_thread(_AppEvent.model_validate_json, delivery.body)
        except InvalidValueError:
            return []
        async with self.replica.reader.single() as snapshot:
            return await repository_queries.with_forge_id(snapshot, project, forge, str(about.repository.id))

    async def _catch_up(self) -> None:
        """Catch up with the leader: a test delivery can arrive before this master has learned of a new secret."""
        try:
            async with asyncio.timeout(_LEADER_WAIT_S):
                await until_fresh(self.replica)
        except TimeoutError, PistageError:
            raise no_leader("the signature cannot be checked without a leader") from None

    async def _tell_leader(self, wake: _Wake) -> None:
        with suppress(TimeoutError, PistageError):
            async with asyncio.timeout(_LEADER_WAIT_S):
                url = await leader_url(self.masters)
                if url is None:  # this master is the leader
                    await self._wake(wake)
                else:
                    await post_to_leader(self.masters, url, _WAKE_PATH, codec.to_json(_Wake, wake).encode())

    async def _wake(self, wake: _Wake) -> None:
        """Record the pushes that a Git provider's webhook reported, then trigger a poll of the repository.

        The pushes are recorded first, so that the poll can use the information on who pushed each commit.
        """
        if wake.app is not None:
            project, forge = wake.app
            await self.replica.propose(NoteWebhook(project=project, forge=forge, state=HookState.CONFIRMED))
            return
        try:
            if wake.pushes and self.replica.command_version >= versions.PUSHES_SINCE:
                await self.replica.propose(NotePushes(repository_id=wake.repository_id, pushes=wake.pushes))
        finally:
            # The watcher must be told before `_confirm` runs. A poll that finds a push without a delivery marks the
            # webhook as having missed it, and such a poll may be running now. With this order, either the poll learns
            # of the delivery in time, or `_confirm` runs later and removes the mark.
            self.watcher.wake(wake.repository_id, wake.cause, wake.sender)
        await self._confirm(wake.repository_id)

    async def _confirm(self, repository_id: str) -> None:
        """Record that the repository's webhook works, and wake whatever is waiting for a delivery from it."""
        try:
            async with self.replica.reader.single() as snapshot:
                repository = await repository_queries.with_id(snapshot, repository_id)
            if repository is not None:
                await note_hook_state(self.replica, repository, HookState.CONFIRMED)
        finally:
            self.delivery_signals.wake(repository_id)


async def _verified_hook(delivery: Delivery, loading: Awaitable[_Hook]) -> _Hook | None:
    """Return the webhook that `loading` finds if the delivery is signed with its secret, otherwise None."""
    try:
        hook = await loading
    except PistageError as error:
        log.error("cannot verify the signature of a webhook delivery: %s", error)
        message = "this master cannot check signatures now; its log has the reason"
        raise PistageError(Code.UNAVAILABLE, message) from None
    is_signed = await asyncio.to_thread(delivery.is_proven_by, hook.secret or _DUMMY_SECRET)
    return hook if hook.secret and is_signed else None


def _wake_of(repository: StoredRepository, delivery: Delivery) -> _Wake | None:
    """Convert a webhook delivery to a request to poll its repository, or return None if its event cannot start a run.

    Large payloads are not parsed.
    """
    payload = ForgePayload()
    if len(delivery.body) <= limits.WEBHOOK_SMALL_BYTES_MAX:
        with suppress(InvalidValueError):
            payload = ForgePayload.model_validate_json(delivery.body)
    if delivery.event == "pull_request" and payload.action not in _MOVING_ACTIONS:
        return None
    event = _printable_or_empty(delivery.event or "")
    is_about_repository = payload.is_about(repository.forge_id) and payload.has_owner_of(repository.settings.path)
    return _Wake(
        repository_id=repository.id,
        cause=f"delivery: {event}" if event else "delivery",
        sender=_printable_or_empty(payload.account.login) if event in PUSH_EVENTS else "",
        pushes=tuple(payload.pushes_of(event)) if is_about_repository else (),
    )


def _printable_or_empty(text: str) -> str:
    return text if len(text) <= _FIELD_CHARS_MAX and text.isprintable() else ""
