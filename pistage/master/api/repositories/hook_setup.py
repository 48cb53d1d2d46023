"""Creates and removes the webhooks of stored repositories, one at a time or for a whole Git provider.

A "delivery" is a request that the provider sends to the masters through a webhook. A webhook has one of four states:

- *unconfirmed*: no delivery has arrived yet.
- *confirmed*: a delivery has arrived. In every other state, the masters poll the repository.
- *missed*: a poll found a push that no delivery announced.
- *due*: the webhook waits to be created again.

`poll_s=None` in a repository's settings leaves it to that state whether the masters poll.

In this module, `known` is the repository as it is stored before a change, and `at_forge` is the client for that
repository at its Git provider ("forge").
"""

from __future__ import annotations

import asyncio
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from pistage.api_types.forges import AddedHook
from pistage.config.services import MasterConfig
from pistage.core import codec
from pistage.core.commands import ChangeRepository, NoteWebhook, PutRepository, versions
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.secrets import SECRET_OF_REPOSITORY
from pistage.core.repositories.addresses import has_same_owner
from pistage.core.repositories.hook_states import POLL_S, hook_state_of
from pistage.core.repositories.settings import Forge, HookState, Repository
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.api.masters import Masters
from pistage.master.api.repositories.forge_store import asking, key_not_shared_error
from pistage.master.api.repositories.hooks import ForgeHook
from pistage.master.api.repositories.setup_locks import SetupLocks
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.forges.interface import ForgeRepository
from pistage.master.repositories.remotes import Remotes, RepositoryCredentials
from pistage.master.secrets.store import SecretStore
from pistage.master.state.queries.repositories import repository_queries
from pistage.master.state.signals import Signals
from pistage.value import Frozen, replace

_FORGE_S = 20.0  # for all requests that replace one webhook
_REMOVAL_S = 5.0
_AT_ONCE: Final = 4  # webhooks that are renewed concurrently
_NAMES_SHOWN: Final = 3


class NewHook(Frozen):
    """A webhook that was just created and stored, and has yet to be tested. `id` is "" if the provider refused it."""

    hook: ForgeHook
    id: str
    shown: AddedHook  # its status for the API response
    can_test: bool
    repository_id: str


class HookSetup(Frozen):
    """Manages repositories' own webhooks on the leader. Hold a repository's lock to change or remove its webhook."""

    settings: MasterConfig
    replica: Replica
    masters: Masters
    secrets: SecretStore
    remotes: Remotes
    delivery_signals: Signals  # `changed(repository_id)` is an event that the repository's next delivery sets
    locks: SetupLocks

    @property
    def has_states(self) -> bool:
        """Return whether every master supports the command version that stores a `HookState`."""
        return self.replica.command_version >= versions.RECONNECTS_SINCE

    def unconfirmed(self, settings: Repository) -> Repository:
        """Return settings that make the masters poll, because no delivery has arrived."""
        if self.has_states:
            return replace(settings, poll_s=None, hook_state=HookState.UNCONFIRMED)
        return replace(settings, poll_s=POLL_S)  # an older master knows no states, so set a polling interval

    def with_app_hook(self, settings: Repository, forge: Forge, known: StoredRepository | None) -> Repository:
        """Return settings that use the webhook of a GitHub App, which serves all of the App's repositories.

        The repository normally gets the state of the App's webhook. A repository that has missed a delivery stays
        `MISSED` until a delivery arrives for that repository.
        """
        if known is not None and hook_state_of(known.settings) is HookState.MISSED:
            return replace(settings, poll_s=None, hook_state=HookState.MISSED)
        if forge.is_hook_confirmed:
            return replace(settings, poll_s=None, hook_state=HookState.CONFIRMED)
        return self.unconfirmed(settings)

    def hook_of(self, at_forge: ForgeRepository, project: str, name: str, known: StoredRepository | None) -> ForgeHook:
        """Return the object that creates a repository's webhook, and removes the webhook that `known` has."""
        former_id = "" if known is None else known.settings.hook_id
        return ForgeHook.of(at_forge, self.masters, self.settings.public_url, project, name, former_id=former_id)

    @asynccontextmanager
    async def alone_with(self, project: str, name: str) -> AsyncIterator[StoredRepository | None]:
        """Hold a repository's lock during the block, and yield the stored repository or None."""
        async with self.locks.of_repository(project, name):
            async with self.replica.reader.single() as snapshot:
                known = await repository_queries.named(snapshot, project, name)
            yield known

    async def store[Stored: (PutRepository, ChangeRepository)](
        self, command: Stored, credentials: RepositoryCredentials | None
    ) -> dict[str, object]:
        """Add `credentials` to a command in encrypted form, propose it, and return its result.

        If `credentials` is None, the repository keeps its stored credentials.
        """
        if credentials is None:
            return dict((await self.replica.propose(command)).value)
        self.secrets.refuse_unless_ready(since=versions.REPOSITORIES_SINCE)
        async with self.secrets.sealing(command.project, SECRET_OF_REPOSITORY + command.name) as seal:
            if seal is None:
                raise key_not_shared_error()
            sealed, new_key = seal(codec.to_json(RepositoryCredentials, credentials).encode())
            return dict((await self.replica.propose(replace(command, sealed=sealed, new_key=new_key))).value)

    async def change(
        self, known: StoredRepository, settings: Repository, credentials: RepositoryCredentials | None = None
    ) -> None:
        """Store other settings of a repository, which keeps its owner.

        The command is rejected if `known` is out of date, which its `fence` reveals.
        """
        command = ChangeRepository(project=known.project, name=known.name, fence=known.fence, repository=settings)
        await self.store(command, credentials)

    async def note_due(self, known: StoredRepository) -> None:
        """Mark a webhook as due. Call this before deleting the webhook at the provider.

        If creating its replacement then fails, the masters poll the repository and try again later.
        """
        if self.has_states and known.settings.hook_id and not _is_due(known):
            forge = known.settings.forge
            await self.replica.propose(
                NoteWebhook(project=known.project, forge=forge, repository_id=known.id, state=HookState.DUE)
            )

    async def renew(self, known: StoredRepository, settings: Repository) -> NewHook:
        """Replace a repository's webhook, and store it with `settings`. If the provider refuses, the former one stays.

        Raises PistageError `unavailable` if a later try may succeed.
        """
        at_forge = await self.remotes.at_forge(known)
        assert at_forge is not None
        if not self.secrets.is_shared:
            raise key_not_shared_error()
        hook = self.hook_of(at_forge, known.project, known.name, known)
        secret = secrets.token_urlsafe(32)
        async with asking(at_forge.url, _FORGE_S):  # a timeout, which raises `unavailable`
            access = await at_forge.fetch_access()
            # `forge_id` is the repository's ID at the provider. It is "" until the provider has reported it.
            has_other_id = known.forge_id not in {"", access.id}
            if has_other_id or not has_same_owner(access.path or settings.path, settings.path):
                raise PistageError(Code.CONFLICT, f"{at_forge.url} leads to another repository or owner")
            await self.note_due(known)
            hook_id, shown = await hook.make(secret)
        if hook_id:
            with_new_hook = replace(settings, hook_id=hook_id)
            await self.change(known, self.unconfirmed(with_new_hook), RepositoryCredentials(hook_secret=secret))
        else:  # the provider refused, so the former ID and secret stay
            await self.change(known, self.unconfirmed(settings))
        return NewHook(hook=hook, id=hook_id, shown=shown, can_test=access.can_test, repository_id=known.id)

    async def test(self, new: NewHook) -> AddedHook:
        """Have the provider send a test delivery, which confirms the webhook if it arrives."""
        if not new.id:
            return new.shown
        if not new.can_test:
            return new.shown | {"problem": "the Git provider sends no test delivery for an empty repository"}
        return new.shown | await new.hook.try_delivery(new.id, self.delivery_signals.changed(new.repository_id))

    async def remove(self, repository: StoredRepository) -> list[str]:
        """Remove the repository's webhook from its Git provider. Return a warning if that failed."""
        try:
            if repository.settings.hook_id and (at_forge := await self.remotes.at_forge(repository)) is not None:
                async with asyncio.timeout(_REMOVAL_S):
                    await self.hook_of(at_forge, repository.project, repository.name, repository).remove()
        except (TimeoutError, PistageError) as error:
            reason = error.message if isinstance(error, PistageError) else "the Git provider did not answer in time"
            return [f"its webhook is still at the Git provider; remove it there: {reason}"]
        return []

    async def renew_due(self, project: str, forge: str, *, until: float | None = None) -> list[str]:
        """Renew and test the webhooks of a Git provider that are due, and return warnings.

        `until` is a deadline on the event loop's clock. A webhook that has not been renewed by then stays due.
        """
        async with self.replica.reader.single() as snapshot:
            stored = await repository_queries.of_project(snapshot, project)
        names = [one.name for one in stored if one.settings.forge == forge and _is_due(one)]
        # A renewal overwrites its entry when it ends. This text remains only if the deadline interrupts the renewal.
        problems = dict.fromkeys(names, "its test has not ended yet, and continues in the background")
        slots = asyncio.Semaphore(_AT_ONCE)

        async def renew_one(name: str) -> None:
            problems[name] = await self._renew_if_due(project, name, slots)

        with suppress(TimeoutError):
            async with asyncio.timeout_at(until), asyncio.TaskGroup() as group:
                for name in names:
                    group.create_task(renew_one(name))
        return _warnings_of(problems)

    async def _renew_if_due(self, project: str, name: str, slots: asyncio.Semaphore) -> str:
        """Renew and test a webhook if it is still due. Return why it is not confirmed afterwards, or ""."""
        async with slots, self.alone_with(project, name) as known:
            if known is None or not _is_due(known):
                return ""
            try:
                new = await self.renew(known, known.settings)
            except PistageError as error:
                if error.code in TRANSIENT_CODES:
                    return f"{error.message}; the masters try again"
                # Retrying would not help, so the webhook is no longer due.
                with suppress(PistageError):
                    await self.change(known, self.unconfirmed(known.settings))
                return error.message
        shown = await self.test(new)
        return "" if shown["has_arrived"] else "; ".join(filter(None, (shown["problem"], shown["hint"])))


def _is_due(repository: StoredRepository) -> bool:
    return hook_state_of(repository.settings) is HookState.DUE


def _warnings_of(problems: dict[str, str]) -> list[str]:
    """Name each problem once, because the repositories of a Git provider usually share it."""
    names_of: defaultdict[str, list[str]] = defaultdict(list)
    for name, problem in problems.items():
        if problem:
            names_of[problem].append(name)
    warnings = []
    for problem, names in names_of.items():
        more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
        warnings.append(f"the masters poll {', '.join(names[:_NAMES_SHOWN])}{more} until a webhook delivers: {problem}")
    return warnings
