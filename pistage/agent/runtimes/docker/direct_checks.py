"""Confirms that a tag is unchanged by asking its registry directly, because the engine needs nine round trips for it.

An image is checked directly only after a "trial" has shown that the agent gets the same answer as the engine:

1. The first check goes through the engine.
2. `compare` starts the trial, which asks the registry directly in the background.
3. If both got the same digest, the image is "verified", and `is_unchanged` makes the later checks.
4. Once a direct check does not confirm the local copy, the image needs a new trial.

So a registry that the agent cannot reach costs no timeout, and the agent contacts no registry that the engine refuses
to use.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final, NamedTuple

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.registry.logins import mask_password
from pistage.agent.runtimes.common.registry.references import parse_reference
from pistage.agent.runtimes.docker.registry_routes import RegistryRoutes
from pistage.background import start_in_group, wait_at_most
from pistage.core.plans.plan import RegistryAuth
from pistage.errors import PistageError
from pistage.value import Frozen

log = logging.getLogger(__name__)

_TRIAL_S: Final = 10.0  # the timeout of a trial
# A check waits for a running trial until the trial is this old, because waiting is faster than asking the engine.
_AWAITED_S: Final = 1.0
_RETRY_S: Final = 600.0  # the pause after a failed trial
_IMAGES_MAX: Final = 2_000  # beyond this, the oldest entry is dropped, and the engine answers for it again


class LocalCopy(Frozen):
    """The image that a tag has in the engine.

    `identity` consists of the image's id and platform. The image is up to date if the registry reports one of `digests`
    for the tag.
    """

    identity: str
    digests: Collection[str]


class _ImageKey(NamedTuple):
    """An image as one registry user sees it."""

    name: str
    username: str  # "" without a login


class _RunningTrial(NamedTuple):
    started_s: float  # monotonic
    ended: asyncio.Event


class DirectChecks:
    """Asks registries for the digests of tags, where the answer is known to be the one that the engine would get.

    Nothing is asked until the caller assigns `routes`. Before that, it must assign a task group to `background`.
    """

    background: asyncio.TaskGroup

    def __init__(self, registries: RegistryClient) -> None:
        self.routes: RegistryRoutes | None = None
        self._registries = registries
        self._verified: dict[_ImageKey, str] = {}  # the `LocalCopy.identity` with which the trial succeeded
        self._next_trial_s: dict[_ImageKey, float] = {}  # the monotonic time before which no trial starts
        self._running_trials: dict[_ImageKey, _RunningTrial] = {}

    async def applies_to(self, name: str, auth: RegistryAuth | None) -> bool:
        """Return whether `is_unchanged` may be able to confirm the tag `name`."""
        key = _key_of(name, auth)
        if key in self._running_trials and key not in self._verified:
            trial = self._running_trials[key]
            wait_until_s = trial.started_s + _AWAITED_S
            await wait_at_most(trial.ended, wait_until_s - time.monotonic())
        return key in self._verified

    async def is_unchanged(
        self, name: str, auth: RegistryAuth | None, copy: LocalCopy, on_moved: Callable[[], None]
    ) -> bool:
        """Return whether the registry confirms `copy`, and call `on_moved` if it reports another digest.

        Unless the registry confirms `copy`, later checks go through the engine until a new trial succeeds. That also
        applies if this call is cancelled.
        """
        key = _key_of(name, auth)
        digest = ""  # stays empty if the call is cancelled
        try:
            digest = await self._fetch_digest_if_verified(name, auth, copy)
        finally:
            if digest not in copy.digests:
                self._verified.pop(key, None)
        if digest in copy.digests:
            return True
        if digest:
            on_moved()
        return False

    def wants_trial(self, name: str, auth: RegistryAuth | None) -> bool:
        """Return whether `compare` would ask the registry."""
        is_paused = time.monotonic() < self._next_trial_s.get(_key_of(name, auth), float("-inf"))
        return not is_paused and self._reaches_same_registry(name)

    def compare(self, name: str, auth: RegistryAuth | None, copy: LocalCopy) -> None:
        """Start a trial: ask the registry directly, and compare its digest with `copy`, the engine's latest answer."""
        if self.wants_trial(name, auth):
            # Pause in advance, so that no second trial starts. A successful trial lifts the pause.
            _put_bounded(self._next_trial_s, _key_of(name, auth), time.monotonic() + _RETRY_S)
            start_in_group(self.background, self._run_trial(name, auth, copy))

    async def _run_trial(self, name: str, auth: RegistryAuth | None, copy: LocalCopy) -> None:
        key = _key_of(name, auth)
        ended = asyncio.Event()
        self._running_trials[key] = _RunningTrial(started_s=time.monotonic(), ended=ended)
        try:
            async with asyncio.timeout(_TRIAL_S):
                digest = await self._fetch_digest(name, auth)
        except Exception as error:  # must not cancel the agent's task group
            reason = mask_password(str(error), auth) or "its registry did not answer in time"
            log.debug("image=%s is checked by the engine: %s", name, reason)
        else:
            if digest in copy.digests:
                _put_bounded(self._verified, key, copy.identity)
                self._next_trial_s.pop(key, None)
        finally:
            self._running_trials.pop(key, None)
            ended.set()

    async def _fetch_digest_if_verified(self, name: str, auth: RegistryAuth | None, copy: LocalCopy) -> str:
        """Return the tag's digest in the registry, or "" if the registry may not be asked or does not answer."""
        if not self._reaches_same_registry(name) or self._verified.get(_key_of(name, auth)) != copy.identity:
            return ""
        try:
            return await self._fetch_digest(name, auth)
        except RegistryError:
            return ""

    async def _fetch_digest(self, name: str, auth: RegistryAuth | None) -> str:
        await self._registries.load_certificates()
        reference = parse_reference(name)
        repository = self._registries.destination(reference, auth)
        return await repository.fetch_reported_digest(reference.digest or reference.tag)

    def _reaches_same_registry(self, name: str) -> bool:
        """Return whether the agent is known to reach the registry that the engine would ask."""
        if self.routes is not None:
            # If the agent cannot parse the name or the proxy, it leaves the check to the engine, which may be able to.
            with suppress(ExecutionError, RegistryError, PistageError):
                return self.routes.is_shared(name, self._registries.own_url_of(parse_reference(name).registry))
        return False


def _key_of(name: str, auth: RegistryAuth | None) -> _ImageKey:
    return _ImageKey(name, auth.username if auth else "")


def _put_bounded[T](entries: dict[_ImageKey, T], key: _ImageKey, value: T) -> None:
    """Set an entry, and drop the oldest one if there are too many."""
    entries[key] = value
    if len(entries) > _IMAGES_MAX:
        del entries[next(iter(entries))]
