"""Resolves image tags through the engine, so that its mirrors, certificates, proxies and insecure registries apply.

The result is a pin, an immutable reference to an image. For example, `node:22` from a registry gets a pin with
`@sha256:…`, and an image that was built on this machine is pinned by its id.

The engine's local copy of an image is one of three kinds:

- From a registry. It is updated when its tag has moved.
- Built locally. It is never pulled over, because other pipelines rely on it.
- Untraced: it has a digest, but nothing proves that it came from a registry. It is treated as built locally until the
  registry turns out to have that digest. No refusal is stored, because the registry or the login may recover.

As a shortcut, the agent may ask the registry itself whether a tag is unchanged (see `direct_checks`). These direct
checks of an image begin only after a trial, in which the agent has got the same digest as the engine.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Container, Mapping
from enum import Enum, auto
from functools import partial
from http import HTTPStatus
from typing import Any, Final, Protocol

from pistage.agent.runtimes.common.pulls import PullProgress
from pistage.agent.runtimes.common.registry.attempt_images import failed_pull
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.registry.kept_connections import hedged
from pistage.agent.runtimes.common.registry.known_digests import KnownDigests
from pistage.agent.runtimes.common.registry.references import parse_reference
from pistage.agent.runtimes.docker.direct_checks import DirectChecks, LocalCopy
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.resource_exhaustion import is_shortage
from pistage.agent.runtimes.docker.failures import translated_errors
from pistage.agent.runtimes.docker.pull_results import (
    PullStatuses,
    as_registry_error,
    is_alias_of_built,
    report_download,
    repository_digests,
)
from pistage.agent.runtimes.docker.pulled_images import OwnImages
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import RegistryAuth
from pistage.core.plans.registries import digest_in, with_digest
from pistage.value import Frozen

_RECHECK_S: Final = 5.0  # how long to wait for a digest after a failed pull
_REFUSAL_S: Final = 600.0  # how long a registry is not asked again for a digest that it has refused


class _TagState(Enum):
    """What a registry says about the tag of a local copy."""

    UNCHANGED = auto()
    MOVED = auto()
    UNKNOWN = auto()  # the registry could not be asked


class _Refusal(Frozen):
    """A registry's answer that it lacks the digest of an untraced copy, or denies access to it."""

    status: int
    ends_s: float  # monotonic


class _Images(Protocol):
    @property
    def engine(self) -> Engine: ...

    def progress_of(self, name: str) -> PullProgress: ...


class EngineSource:
    """An `ImageSource` that resolves tags to digests through the container engine. Call `close` when done."""

    is_remote = False  # the images are stored in the agent's own engine, so it can see which are present

    def __init__(self, images: _Images, own: OwnImages, settings: AgentConfig) -> None:
        self._images = images
        self._own_images = own  # the ids of the images that this agent has pulled
        self._timeout_s = settings.pull_timeout
        self._registries = RegistryClient(settings.registry_mirrors)
        self.direct = DirectChecks(self._registries)
        # By image name, the last digest that is known to have come from the registry. It survives restarts.
        self._registry_digests = KnownDigests(settings.data_dir / "image_digests.json")
        #: Whether an image with a digest must have come from a registry. This is False for Podman and the containerd
        #: image store, which also assign digests to built or loaded images.
        self.digests_prove_origin = True
        self.is_podman = False
        self._untraced: dict[str, str] = {}  # image name -> digest of a local copy of unknown origin
        self.untraced: Container[str] = self._untraced  # a read-only view of its names
        self._refusals: dict[tuple[str, int], _Refusal] = {}  # by pin and hash of the login

    async def close(self) -> None:
        """Close the connections to registries."""
        await self._registries.close()

    async def find_local(self, name: str, *, is_pulled: bool = False) -> str:
        """Return the pin of the local copy of an image, or "" if there is none.

        Pass `is_pulled` after a pull, to record that the local copy came from the registry and was not built on this
        machine. A copy without such proof is listed in `untraced`, and pinned by its id.

        Raises ExecutionError if `name` is another name for an image that a step built and did not push.
        """
        with translated_errors():
            image = await self._images.engine.image(name)
        self._untraced.pop(name, None)
        if image is not None and is_alias_of_built(image, name):
            raise failed_pull(name, "it was built without a push, so only the output `image` can name it", auth=None)
        if image is None:
            return ""
        if digest_in(name):
            return name
        digests = repository_digests(image, name)
        if not digests:  # it was built on this machine
            return str(image.get("Id"))
        is_origin_recorded = self._registry_digests.get(name) in digests
        if not is_origin_recorded:
            has_proof_of_pull = is_pulled or self.digests_prove_origin or self._own_images.has_pulled(name, image["Id"])
            if not has_proof_of_pull:
                self._untraced[name] = digests[0]
                return str(image["Id"])
            self._registry_digests.put(name, digests[0])
        return with_digest(name, self._registry_digests.get(name))

    async def look_up(self, name: str, auth: RegistryAuth | None, local: str, on_answer: Callable[[], None]) -> str:
        """Look up an image tag in its registry, and return an immutable reference to its current version.

        `local` is the pin of the local copy, or "" if there is none. `on_answer` is called before a download, so that
        the caller stops applying the lookup's timeout.
        """
        if digest_in(local):  # the copy came from a registry
            check_directly = partial(self._check_directly, name, auth, local, on_answer)
            pull = partial(self._pull_and_start_trial, name, auth, local, on_answer)
            # `pull` starts only if `check_directly` returns None or is slow. The first result wins.
            return await hedged(quick=check_directly, sure=pull)
        if local and (digest := self._untraced.get(name)):
            if not await self._is_from_registry(name, auth, digest, on_answer):
                return local
            return await self._pull_and_start_trial(name, auth, with_digest(name, digest), on_answer)
        # There is no copy from a registry to update, so only ask for the digest. This pulls nothing.
        return await self._fetch_pin(name, auth, local_digest="", on_answer=on_answer)

    async def note_pulled(self, name: str, auth: RegistryAuth | None) -> None:
        """Start a trial of direct checks for `name`, which the engine has just pulled with `auth`, if one is due."""
        if self.direct.wants_trial(name, auth):
            copy = await self._describe_local_copy(name, self._registry_digests.get(name))
            if copy is not None:
                self.direct.compare(name, auth, copy)

    async def _check_directly(
        self, name: str, auth: RegistryAuth | None, local_pin: str, on_answer: Callable[[], None]
    ) -> str | None:
        """Return `local_pin` if the registry tells the agent itself that the tag has not moved, or else None."""
        if not await self.direct.applies_to(name, auth):
            return None
        copy = await self._describe_local_copy(name, digest_in(local_pin))
        if copy is None or not await self.direct.is_unchanged(name, auth, copy, on_answer):
            return None
        return local_pin

    async def _describe_local_copy(self, name: str, digest: str) -> LocalCopy | None:
        """Describe the engine's image of `name`, or return None unless it is the image with `digest`."""
        try:
            image = await self._images.engine.image(name)
        except EngineError, EngineGoneError:
            return None
        if image is None:
            return None
        digests = repository_digests(image, name)
        if digest not in digests:
            return None
        # In the containerd image store, all platforms of an index have the same id.
        identity = " ".join(image.get(key) or "" for key in ("Id", "Architecture", "Variant"))
        # Podman knows an image by the digests of its index and of its platform, and does not say which the tag had.
        return LocalCopy(identity=identity, digests=digests if self.is_podman else [digest])

    async def _pull_and_start_trial(
        self, name: str, auth: RegistryAuth | None, local_pin: str, on_answer: Callable[[], None]
    ) -> str:
        """Pull `name` and return its pin. Then start a trial of direct checks, if one is due."""
        pin = await self._pull(name, auth, local_pin, on_answer)
        await self.note_pulled(name, auth)
        return pin

    async def _fetch_pin(
        self, name: str, auth: RegistryAuth | None, local_digest: str, on_answer: Callable[[], None]
    ) -> str:
        """Ask the registry for the digest of `name` without pulling, and return the name with that digest.

        `local_digest` is the digest of the local copy, or "" if there is no copy from a registry.
        """
        if self.is_podman:  # Podman has no API to fetch a digest
            return with_digest(
                name, await self._registries.fetch_digest(parse_reference(name), auth, local_digest, on_answer)
            )
        with translated_errors(), as_registry_error():
            return with_digest(name, await self._images.engine.fetch_digest(name, auth))

    async def _is_from_registry(
        self, name: str, auth: RegistryAuth | None, digest: str, on_answer: Callable[[], None]
    ) -> bool:
        """Return whether the local copy of an image came from the registry, and was not built locally.

        The test is to pull the copy's `digest`. A success is stored, so the test then runs only once per image. If the
        registry lacks the digest or denies access, the call raises RegistryError, whose message tells the user that
        the copy may have been built locally. For `_REFUSAL_S`, later calls do not ask again. They return False for a
        missing digest, and repeat the error for a denial, which leaves the origin unknown.
        """
        pin = with_digest(name, digest)
        self._refusals = {key: one for key, one in self._refusals.items() if one.ends_s > time.monotonic()}
        if (refusal := self._refusals.get((pin, hash(auth)))) is not None:
            if refusal.status == HTTPStatus.NOT_FOUND:
                return False
            raise _treated_as_local(refusal.status)
        try:
            with translated_errors(), as_registry_error():
                on_line = partial(report_download, on_answer)
                await self._images.engine.pull(pin, auth, timeout_s=self._timeout_s, on_line=on_line)
        except RegistryError as error:
            if error.status not in {HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN}:
                raise
            self._refusals[pin, hash(auth)] = _Refusal(status=error.status, ends_s=time.monotonic() + _REFUSAL_S)
            raise _treated_as_local(error.status) from None
        self._registry_digests.put(name, digest)
        return True

    async def _pull(self, name: str, auth: RegistryAuth | None, local_pin: str, on_answer: Callable[[], None]) -> str:
        """Pull `name` and return its pin. If the pull fails although the tag has not moved, return `local_pin`."""
        progress = self._images.progress_of(name)
        statuses = PullStatuses()

        def on_line(line: Mapping[str, Any]) -> None:
            report_download(on_answer, line)
            had_layers = statuses.has_layers
            statuses.add(line)
            if statuses.has_layers and not had_layers:
                progress.begin()
            note_pull_line(progress, line)

        with translated_errors(), as_registry_error():
            try:
                await self._images.engine.pull(name, auth, timeout_s=self._timeout_s, on_line=on_line)
            except EngineError as error:
                await self._raise_unless_current(error, statuses, name, auth, local_pin)
                progress.is_from_registry = False  # the local copy is used, so this does not count as a download
                return local_pin
            if statuses.has_layers:
                await self._record_if_new(name, local_pin, progress)
        digest = statuses.digest
        if not digest:
            return await self.find_local(name, is_pulled=True)
        self._registry_digests.put(name, digest)
        return with_digest(name, digest)

    async def _raise_unless_current(
        self, error: EngineError, statuses: PullStatuses, name: str, auth: RegistryAuth | None, local_pin: str
    ) -> None:
        """Handle a pull that failed with `error`. Return only if the local copy is still current.

        If the lookup of the tag failed, raise `error` itself, which the caller converts to a RegistryError. If the
        download of a new image failed, raise the error for a failed pull.
        """
        if statuses.is_empty:
            raise error
        # Progress does not prove that the tag has moved: Docker 29 asks for the signatures of an unchanged image, and
        # Podman downloads its configuration. So ask the registry for the tag's digest.
        tag_state = await self._tag_state(name, auth, local_pin)
        if tag_state is _TagState.UNCHANGED:
            return
        if tag_state is _TagState.UNKNOWN and not statuses.has_download:  # nothing shows that the tag has moved
            raise error
        raise failed_pull(name, error.message, auth, is_shortage=is_shortage(error)) from None

    async def _record_if_new(self, name: str, local_pin: str, progress: PullProgress) -> None:
        """After a pull that reported layers, record the image as pulled by this agent, unless it is unchanged."""
        image = await self._images.engine.image(name)
        if image is None:
            return
        if digest_in(local_pin) in repository_digests(image, name):  # Podman reports layers for an unchanged image, too
            progress.is_from_registry = False  # this does not count as a download
        else:
            self._own_images.note_pull(name, image["Id"])

    async def _tag_state(self, name: str, auth: RegistryAuth | None, local_pin: str) -> _TagState:
        """Ask the registry whether the tag `name` still points to the local copy."""
        try:
            async with asyncio.timeout(_RECHECK_S):
                pin = await self._fetch_pin(name, auth, local_digest=digest_in(local_pin), on_answer=lambda: None)
        except RegistryError, TimeoutError:
            return _TagState.UNKNOWN
        image = await self._images.engine.image(local_pin)
        is_unchanged = image is not None and digest_in(pin) in repository_digests(image, name)
        return _TagState.UNCHANGED if is_unchanged else _TagState.MOVED


def note_pull_line(progress: PullProgress, line: Mapping[str, Any]) -> None:
    """Update `progress` from one line of the engine's pull output.

    The engine reports a layer's size only after its download has started.
    """
    layer = str(line.get("id"))
    detail = line.get("progressDetail") or {}
    match line.get("status"):
        case "Pulling fs layer":
            progress.sizes[layer] = 0
        case "Downloading":
            progress.sizes[layer] = max(0, detail.get("total", 0))
            progress.received[layer] = detail.get("current", 0)
        case "Download complete" | "Extracting" if layer in progress.sizes:
            size = progress.sizes[layer] or detail.get("total", 0)  # 0 means that the size was not reported yet
            progress.sizes[layer] = size
            progress.received[layer] = size


def _treated_as_local(status: int) -> RegistryError:
    answer = "does not have it" if status == HTTPStatus.NOT_FOUND else "denies access to it"
    return RegistryError(f"its registry {answer}, so the copy may have been built locally", status=status)
