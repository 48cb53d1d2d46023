"""Resolves image tags through the engine, so that its mirrors, certificates, proxies and insecure registries apply.

As a shortcut, the agent may ask the registry itself whether a tag is unchanged (see `direct_checks`). Any other answer
must come from the engine. These "direct checks" of an image begin only after `direct.compare` has sent one in the
background, and has got the same digest as the engine (a "trial", unrelated to restores).

A "pin" is an immutable reference to an image. It is `NAME@DIGEST` for an image from a registry, and the image id for
one that was built on this machine. `local` is the pin of the engine's current copy, or "" if it has none.

A copy is "untraced" if it has a digest, but nothing proves that it came from a registry. It is treated as built
locally until `_is_from_registry` has found that digest in the registry.

The callback `on_answer` is called when the tag turns out to have moved, before a download. The caller
then stops applying the lookup's timeout, which is not meant for downloads.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from http import HTTPStatus
from typing import Any, Final, Protocol

from pistage.agent.runtimes.common.contract import ExecutionError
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
from pistage.agent.runtimes.docker.pulled_images import OwnImages
from pistage.config.services import AgentConfig
from pistage.core.plans.builds import BUILT_REPOSITORY, built_digest
from pistage.core.plans.plan import RegistryAuth
from pistage.core.plans.registries import digest_in, with_digest

#: Engines report a registry's HTTP status only in the error message.
_RATE_LIMITED: Final = re.compile(r"too ?many ?requests|\b(?:status|HTTP|code):? 429\b", re.IGNORECASE)
_REFUSED: Final = re.compile(r"not found|unknown|denied|unauthorized|forbidden|auth credentials", re.IGNORECASE)
_UNKNOWN_STATUS: Final = 0  # the HTTP status of a RegistryError if the message does not reveal it
#: The statuses with which a pull reports the layers of an image. They usually mean that the image is new.
_LAYER_STATUSES: Final = frozenset({"Pulling fs layer", "Already exists"})
#: The status with which an engine announces a download. Any other one may also appear for an unchanged image.
_DOWNLOAD: Final = "Pulling fs layer"
_RECHECK_S: Final = 5.0  # how long to wait for a digest after a failed pull


class _Images(Protocol):
    @property
    def engine(self) -> Engine: ...

    def progress_of(self, name: str) -> PullProgress: ...


class EngineSource:
    """An `ImageSource` that resolves tags to digests through the container engine. Call `close` when done."""

    is_remote = False  # the images are stored in the agent's own engine, so it can see which are present

    def __init__(self, images: _Images, own: OwnImages, settings: AgentConfig) -> None:
        self._images = images
        self._own = own  # the ids of the images that this agent has pulled
        self._timeout_s = settings.pull_timeout
        self._registries = RegistryClient(settings.registry_mirrors)
        self.direct = DirectChecks(self._registries)
        # By image name, the last digest that is known to have come from the registry. It survives restarts.
        self._known = KnownDigests(settings.data_dir / "image_digests.json")
        #: Whether an image with a digest must have come from a registry. This is False for Podman and the containerd
        #: image store, which also assign digests to built or loaded images.
        self.digests_prove_origin = True
        self.is_podman = False
        self._untraced: dict[str, str] = {}  # image name -> digest of a local copy of unknown origin
        self.untraced: Container[str] = self._untraced  # a read-only view of its names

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
        if image is not None and _is_alias_of_built(image, name):
            raise failed_pull(name, "it was built without a push, so only the output `image` can name it", auth=None)
        if image is None:
            return ""
        if digest_in(name):
            return name
        digests = _digests_of(image, name)
        if not digests:  # it was built on this machine
            return str(image.get("Id"))
        is_origin_recorded = self._known.get(name) in digests
        if not is_origin_recorded:
            has_proof_of_pull = is_pulled or self.digests_prove_origin or self._own.has_pulled(name, image["Id"])
            if not has_proof_of_pull:
                self._untraced[name] = digests[0]
                return str(image["Id"])
            self._known.put(name, digests[0])
        return with_digest(name, self._known.get(name))

    async def look_up(self, name: str, auth: RegistryAuth | None, local: str, on_answer: Callable[[], None]) -> str:
        """Look up an image tag in its registry, and return an immutable reference to its current version.

        The method depends on the local copy:

        - A copy from a registry is checked directly, or else pulled again. An unchanged tag costs only a HEAD request.
        - An untraced copy is pulled again only if the registry has its digest.
        - A locally built copy is never pulled over, because other pipelines rely on it.
        """
        if digest_in(local):  # the copy came from a registry
            check_directly = partial(self._check_directly, name, auth, local, on_answer)
            pull = partial(self._update_and_start_trial, name, auth, local, on_answer)
            # `pull` starts only if `check_directly` returns None or is slow. The first result wins.
            return await hedged(quick=check_directly, sure=pull)
        if local and (digest := self._untraced.get(name)):
            if not await self._is_from_registry(name, auth, digest, on_answer):
                return local
            return await self._update_and_start_trial(name, auth, with_digest(name, digest), on_answer)
        # There is no copy from a registry to update, so only ask for the digest. This pulls nothing.
        return await self._fetch_pin(name, auth, known="", on_answer=on_answer)

    async def note_pulled(self, name: str, auth: RegistryAuth | None) -> None:
        """Start a trial of direct checks for `name`, which the engine has just pulled with `auth`, if one is due."""
        if self.direct.wants_trial(name, auth):
            copy = await self._inspect(name, self._known.get(name))
            if copy is not None:
                self.direct.compare(name, auth, copy)

    async def _check_directly(
        self, name: str, auth: RegistryAuth | None, local: str, on_answer: Callable[[], None]
    ) -> str | None:
        """Return `local` if the registry tells the agent itself that the tag has not moved, or else None."""
        if not await self.direct.applies_to(name, auth):
            return None
        copy = await self._inspect(name, digest_in(local))
        if copy is None or not await self.direct.is_unchanged(name, auth, copy, on_answer):
            return None
        return local

    async def _inspect(self, name: str, digest: str) -> LocalCopy | None:
        """Describe the engine's image of `name`, or return None unless it is the image with `digest`."""
        try:
            image = await self._images.engine.image(name)
        except (EngineError, EngineGoneError):
            return None
        if image is None:
            return None
        digests = _digests_of(image, name)
        if digest not in digests:
            return None
        # In the containerd image store, all platforms of an index have the same id.
        identity = " ".join(image.get(key) or "" for key in ("Id", "Architecture", "Variant"))
        # Podman knows an image by the digests of its index and of its platform, and does not say which the tag had.
        return LocalCopy(identity=identity, digests=digests if self.is_podman else [digest])

    async def _update_and_start_trial(
        self, name: str, auth: RegistryAuth | None, local: str, on_answer: Callable[[], None]
    ) -> str:
        """Pull `name` and return its pin. Then start a trial of direct checks, if one is due."""
        pin = await self._update(name, auth, local, on_answer)
        await self.note_pulled(name, auth)
        return pin

    async def _fetch_pin(self, name: str, auth: RegistryAuth | None, known: str, on_answer: Callable[[], None]) -> str:
        """Ask the registry for the digest of `name` without pulling, and return the name with that digest.

        `known` is the digest of the local copy, or "" if there is no copy from a registry.
        """
        if self.is_podman:  # Podman has no API to fetch a digest
            return with_digest(name, await self._registries.fetch_digest(parse_reference(name), auth, known, on_answer))
        with translated_errors(), _as_registry_error():
            return with_digest(name, await self._images.engine.fetch_digest(name, auth))

    async def _is_from_registry(
        self, name: str, auth: RegistryAuth | None, digest: str, on_answer: Callable[[], None]
    ) -> bool:
        """Return whether the local copy of an image came from the registry, and was not built locally.

        The test is to pull the copy's `digest`. The outcome is stored, so the test runs only once per image and
        registry user. If the registry lacks the digest, the first call raises RegistryError, whose message tells the
        user that the copy is treated as built locally. Later calls return False.
        """
        # A negative outcome is stored among the known digests, under a key that cannot be an image name.
        refusal_key = f"{name} refused to {auth.username if auth else ''}"
        if self._known.get(refusal_key) == digest:
            return False
        try:
            with translated_errors(), _as_registry_error():
                on_line = partial(_report_download, on_answer)
                await self._images.engine.pull(
                    with_digest(name, digest), auth, timeout_s=self._timeout_s, on_line=on_line
                )
        except RegistryError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            self._known.put(refusal_key, digest)
            reason = "its registry does not have it, so the copy is treated as built locally"
            raise RegistryError(reason, status=error.status) from None
        self._known.put(name, digest)
        return True

    async def _update(self, name: str, auth: RegistryAuth | None, local: str, on_answer: Callable[[], None]) -> str:
        """Pull `name` and return its pin. If the pull fails although the tag has not moved, return `local`."""
        progress = self._images.progress_of(name)
        statuses = set[str]()

        def on_line(line: Mapping[str, Any]) -> None:
            _report_download(on_answer, line)
            status = str(line.get("status"))
            is_first_layer = status in _LAYER_STATUSES and statuses.isdisjoint(_LAYER_STATUSES)
            if is_first_layer:
                progress.begin()
            statuses.add(status)
            note_pull_line(progress, line)

        with translated_errors(), _as_registry_error():
            try:
                await self._images.engine.pull(name, auth, timeout_s=self._timeout_s, on_line=on_line)
            except EngineError as error:
                await self._raise_unless_current(error, statuses, name, auth, local)
                progress.is_from_registry = False  # the local copy is used, so this does not count as a download
                return local
            if statuses & _LAYER_STATUSES:
                await self._record_if_new(name, local, progress)
        # The engine reports the result in a status such as "Digest: sha256:…".
        digest = next((one.removeprefix("Digest: ") for one in statuses if one.startswith("Digest: ")), "")
        if not digest:
            return await self.find_local(name, is_pulled=True)
        self._known.put(name, digest)
        return with_digest(name, digest)

    async def _raise_unless_current(
        self, error: EngineError, statuses: set[str], name: str, auth: RegistryAuth | None, local: str
    ) -> None:
        """Handle a pull that failed with `error` after reporting `statuses`. Return only if `local` is still current.

        If the lookup of the tag failed, raise `error` itself, which the caller converts to a RegistryError. If the
        download of a new image failed, raise the error for a failed pull.
        """
        if not statuses:  # the pull did not get beyond the lookup
            raise error
        # Progress does not prove that the tag has moved: Docker 29 asks for the signatures of an unchanged image, and
        # Podman downloads its configuration. So ask the registry for the tag's digest.
        is_current = await self._is_current(name, auth, local)
        if is_current:
            return
        is_registry_silent = is_current is None
        if is_registry_silent and _DOWNLOAD not in statuses:  # nothing shows that the tag has moved
            raise error
        raise failed_pull(name, error.message, auth, is_shortage=is_shortage(error)) from None

    async def _record_if_new(self, name: str, local: str, progress: PullProgress) -> None:
        """After a pull that reported layers, record the image as pulled by this agent, unless it is still `local`."""
        image = await self._images.engine.image(name)
        if image is None:
            return
        if digest_in(local) in _digests_of(image, name):  # Podman reports layers for an unchanged image, too
            progress.is_from_registry = False  # this does not count as a download
        else:
            self._own.note_pull(name, image["Id"])

    async def _is_current(self, name: str, auth: RegistryAuth | None, local: str) -> bool | None:
        """Return whether the tag `name` still points to the local copy, or None if the registry cannot be asked."""
        try:
            async with asyncio.timeout(_RECHECK_S):
                pin = await self._fetch_pin(name, auth, known=digest_in(local), on_answer=lambda: None)
        except (RegistryError, TimeoutError):
            return None
        image = await self._images.engine.image(local)
        return image is not None and digest_in(pin) in _digests_of(image, name)


@contextmanager
def _as_registry_error() -> Iterator[None]:
    """Convert an engine's error to a RegistryError."""
    try:
        yield
    except EngineError as error:
        raise RegistryError(error.message, status=_guess_registry_status(error)) from None


def _guess_registry_status(error: EngineError) -> int:
    """Guess the registry's HTTP status. A denial counts as 404, since registries also deny access to missing images."""
    if error.status == HTTPStatus.TOO_MANY_REQUESTS or _RATE_LIMITED.search(error.message):
        return HTTPStatus.TOO_MANY_REQUESTS
    if _REFUSED.search(error.message):
        return HTTPStatus.NOT_FOUND
    return _UNKNOWN_STATUS


def _report_download(on_answer: Callable[[], None], line: Mapping[str, Any]) -> None:
    """Call `on_answer` if a line of a pull announces a download. Until then, the lookup's timeout must apply."""
    if line.get("status") == _DOWNLOAD:
        on_answer()


def _is_alias_of_built(image: Mapping[str, Any], name: str) -> bool:
    """Return whether `name` is another name, such as the image id, for an image that a step built and did not push.

    Such an image may be used only by the name that the build's output `image` gave it, which `built_digest` recognizes.
    """
    tags = image.get("RepoTags")
    if built_digest(name) or not tags:
        return False
    # A digest in the repository of `name` shows a pull. That of `pistage-build` does not, as it holds built images.
    is_pulled = BUILT_REPOSITORY not in name and bool(_digests_of(image, name))
    if is_pulled:
        return False
    # A built image has the tag `pistage-build:HEX`. Ignore any registry and path that the engine puts before it.
    return all(built_digest(tag.rpartition("/")[2]) for tag in tags)


def _digests_of(image: Mapping[str, Any], name: str) -> list[str]:
    """Return the digests by which the engine has pulled or pushed the image in the repository of `name`."""
    with suppress(ExecutionError):  # the name has a format that only the engine can parse
        asked = parse_reference(name)
        known = map(parse_reference, image.get("RepoDigests") or ())
        return sorted(
            one.digest for one in known if (one.registry, one.repository) == (asked.registry, asked.repository)
        )
    return []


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
