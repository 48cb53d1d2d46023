"""The store of images: pulls what is missing, decides who may have what is there, and removes what is old.

An image that was pulled with a login is there only for logins that this process has seen pull it. A layer is kept by
the digest of its tar, which is computed here, so no image can change another's. Naming a layer is not enough to get
it: the registry must have sent all of it before, and say that it would send it to this login; else it is sent again.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import logging
import os
import time
from collections.abc import Callable, Collection, Container, Hashable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

from pistage.agent.capacity import architecture
from pistage.agent.runtimes.common.contract import SHORTAGE_ERRNOS, ExecutionError
from pistage.agent.runtimes.common.disk_caches import CachedItem, DiskCache, NeededImages
from pistage.agent.runtimes.common.pulls import PullProgress
from pistage.agent.runtimes.common.registry.attempt_images import FindLogin, failed_pull, require_image
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import (
    ImageConfiguration,
    ImageContents,
    ImageLayer,
    ImagePlatform,
    RegistryError,
)
from pistage.agent.runtimes.common.registry.known_digests import KnownDigests
from pistage.agent.runtimes.common.registry.references import ImageReference, parse_reference
from pistage.agent.runtimes.common.registry.tags import TagResolver
from pistage.agent.runtimes.oci.images.archives import ImageArchives
from pistage.agent.runtimes.oci.images.directory import ImageDirectory, LayerRecord, NameRecord, key_of, stacked
from pistage.agent.runtimes.oci.images.unpacker import UnpackOrder
from pistage.agent.runtimes.oci.images.unpacking import LayerSource, unpack_layer
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.agent.runtimes.oci.tools import ToolError, call_tool
from pistage.background import run_in_thread, together
from pistage.config.services import AgentConfig
from pistage.core import limits
from pistage.core.plans.plan import RegistryAuth
from pistage.core.plans.registries import digest_in, with_digest
from pistage.errors import Code, PistageError
from pistage.value import Frozen, replace

log = logging.getLogger(__name__)

LAYERS_MAX: Final = 128
LAYER_ENTRIES_MAX: Final = 500_000
#: A layer may unpack to this multiple of its size, plus an allowance for the empty files of databases.
_RATIO_MAX, _ALLOWANCE_BYTES = 50, 256 * limits.MIB
#: Of one pull. No limit is shared between pulls, so that a slow registry holds up nobody else.
_LAYERS_AT_ONCE: Final = 4
_GRANTS_MAX: Final = 4096  # beyond it the oldest is forgotten, and that login asks the registry again
_TIDY_EVERY_S: Final = 600.0
#: By then the kernel has written a layer by itself, and syncing costs little.
_SYNC_AFTER_S: Final = 60.0


class StoredImage(Frozen):
    """An image that is ready. `id` is the digest of its configuration.

    `layers` are names in `directory`, topmost first and none twice: with that as the working directory they are the
    `lowerdir` of an overlay. It needs `userxattr` if the privileges are rootless.
    """

    id: str
    configuration: ImageConfiguration
    directory: Path
    layers: tuple[str, ...]


class ImageStore:
    """The images of one agent. Set `privileges` anew if their namespace was lost."""

    is_remote = False
    untraced: Container[str] = ()

    def __init__(self, settings: AgentConfig, privileges: Privileges) -> None:
        self.privileges, self._settings = privileges, settings
        # The owners of files and the marks of opaque directories depend on who unpacks.
        form = f"ids-{privileges.uids}-{privileges.gids}" if privileges.is_rootless else "root"
        self._root = (settings.images_dir or settings.data_dir.absolute() / "images") / form
        self._directory = ImageDirectory(self._root, settings.data_dir.absolute() / "image_holds")
        self._platform = ImagePlatform(architecture=architecture())
        self._archives = ImageArchives(settings.image_archives, self._platform)
        self._registries = RegistryClient(settings.registry_mirrors)
        self._locks: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()
        self._pulls: WeakValueDictionary[ImageReference, PullProgress] = WeakValueDictionary()
        self._grants: dict[bytes, None] = {}
        self._has_changed = asyncio.Event()
        self._latest = KnownDigests()
        self.tags = TagResolver(self, settings.pull)

    async def open(self, background: asyncio.TaskGroup | None = None) -> None:
        """Make the directory, and keep it tidy in `background`. PistageError `usage` if it cannot be used."""
        try:
            self._directory.create()
        except OSError as error:
            reason = f"cannot keep images in {self._root}: {error.strerror}"
            raise PistageError(Code.USAGE, reason, hint="set images_dir") from None
        if background is not None:
            self.tags.background = background
            background.create_task(self._keep_tidy())

    async def close(self) -> None:
        """Close the connections. Holds stay."""
        await self._registries.close()

    def of(self, holder: str) -> HeldImages:
        """The images as one attempt gets them. `holder` is its id."""
        return HeldImages(self, holder)

    def progress_of(self, reference: ImageReference) -> PullProgress:
        return self._pulls.setdefault(reference, PullProgress())

    def release(self, holder: str) -> None:
        """Let the images of a holder be removed. Call it when nothing of the holder has them mounted."""
        try:
            self._directory.release(holder)
        except OSError as error:
            log.warning("attempt=%s keeps its images: %s", holder, error)

    def sweep(self, holders: Collection[str]) -> None:
        """Release all holders but these."""
        for holder in set(self._directory.holders()).difference(holders):
            self.release(holder)

    async def ensure(
        self, holder: str, name: str, auth: RegistryAuth | None, find_login: FindLogin | None = None
    ) -> StoredImage:
        """See `PulledImages`. A holder always gets the same image for a name, until it is released."""
        require_image(name)
        reference = parse_reference(name)
        try:
            async with asyncio.timeout(self._settings.pull_timeout) as deadline:
                if (image := await self._without_registry(holder, reference)) is None:
                    auth = auth if find_login is None else auth or await find_login()
                    async with self._lock_of(reference):
                        image = await self._pulled(holder, reference, auth if auth and auth.username else None)
                await self._move_tag(reference)
                return image
        except RegistryError as error:
            raise failed_pull(name, str(error), auth) from None
        except OSError as error:
            if deadline.expired():
                raise failed_pull(name, "it took longer than the agent's pull_timeout", auth) from None
            if error.errno in {errno.ENOSPC, errno.EDQUOT}:
                await self.tidy(bytes_max=0)
            why = error.strerror or f"another process keeps {self._root} locked"
            is_shortage = error.errno in SHORTAGE_ERRNOS or isinstance(error, ChildProcessError | TimeoutError)
            raise failed_pull(name, why, auth, is_shortage=is_shortage) from None

    async def find_local(self, name: str) -> str:
        """See `ImageSource`. An image in an archive is local. `ensure` decides who may have a private one."""
        try:
            if (archived := await self._archives.find(reference := parse_reference(name))) is not None:
                return name if reference.digest else archived[0].id
            record = self._record_of(reference)
            if record is None or self._assembled(record.contents) is None:
                return ""
        except (RegistryError, OSError) as error:
            raise failed_pull(name, str(error), None) from None
        return with_digest(name, record.contents.configuration.digest)

    async def look_up(self, name: str, auth: RegistryAuth | None, local: str, on_answer: Callable[[], None]) -> str:
        """See `ImageSource`. No registry's image replaces that of an archive."""
        if local and await self._archives.find(parse_reference(name)) is not None:
            return local
        digest = await self._registries.fetch_digest(
            reference := parse_reference(name), auth, digest_in(local), on_answer
        )
        self._latest.put(str(reference), digest)
        return with_digest(name, digest)

    def _record_of(self, reference: ImageReference) -> NameRecord | None:
        """Return the record of a reference. One with a digest may have been pulled by its tag."""
        if (record := self._directory.image(reference)) is not None or not reference.digest:
            return record
        record = self._directory.image(_tag_of(reference))
        return record if record is not None and record.contents.configuration.digest == reference.digest else None

    async def _move_tag(self, reference: ImageReference) -> None:
        """Make a pulled digest the local copy of its tag, if the registry last resolved the tag to it."""
        tag = _tag_of(reference)
        if not reference.digest or self._latest.get(str(tag)) != reference.digest:
            return
        old, new = self._directory.image(tag), self._record_of(reference)
        if new is not None and new != old:
            async with self._directory.locked():
                if old is not None:  # running attempts may have pinned it
                    self._directory.put_image(replace(reference, digest=old.contents.configuration.digest), old)
                self._directory.put_image(tag, new)

    async def reserve(self, holder: str, names: Collection[str]) -> None:
        """Keep the layers of these images from all agents of the directory. That gives the holder no right to them."""
        for name in names:
            with suppress(ExecutionError, OSError):  # `ensure` tells what is wrong
                if (contents := await self._contents_of(name)) is not None:
                    async with self._directory.locked():
                        self._directory.hold(holder, name, contents, is_given=False)

    async def is_there(self, holder: str, name: str) -> bool:
        """Whether `ensure` would ask no registry; then the holder has the image. RegistryError about an archive."""
        return await self._without_registry(holder, parse_reference(name)) is not None

    async def has(self, name: str) -> bool:
        """As `is_there`, but nothing is unpacked or held."""
        record = self._directory.image(reference := parse_reference(name))
        is_stored = record is not None and record.is_public and self._assembled(record.contents) is not None
        return await self._archives.find(reference) is not None or is_stored

    async def id_of(self, name: str) -> str | None:
        """The id of the image in an archive, else of the one that was last pulled. Nothing is unpacked or held."""
        return None if (contents := await self._contents_of(name)) is None else contents.id

    async def _contents_of(self, name: str) -> ImageContents | None:
        try:
            archived = await self._archives.find(reference := parse_reference(name))
            record = self._directory.image(reference)
        except (RegistryError, OSError) as error:
            raise failed_pull(name, str(error), None) from None
        return archived[0] if archived is not None else None if record is None else record.contents

    async def ask_registry(self, name: str) -> None:
        """RegistryError unless the registry offers this image without a login. No layer is fetched."""
        await self._registries.contents(parse_reference(name), self._platform, None)

    async def tidy(self, *, bytes_max: int | None = None, now: float | None = None) -> None:
        """Remove what is too old, beyond `bytes_max`, or left by a crash, and make the rest durable. Logs failures."""
        directory, now = self._directory, now or time.time()
        bytes_max = self._settings.images_max if bytes_max is None else bytes_max

        def survey() -> tuple[list[Path], dict[str, float]]:
            directory.evict(bytes_max=bytes_max, used_since=now - self._settings.images_keep)
            return directory.rubbish(), directory.unsynced(made_before=now - _SYNC_AFTER_S)

        try:
            async with directory.locked():
                rubbish, unsynced = await run_in_thread(survey)
            await self._remove(rubbish)
            if unsynced:
                await call_tool(["sync", "-f", str(self._root)], timeout_s=_TIDY_EVERY_S)
                async with directory.locked():
                    await run_in_thread(directory.mark_synced, unsynced)
        except (OSError, ToolError) as error:
            log.warning("images=%s could not be tidied: %s", self._root, error)

    def disk_cache(self, needed: NeededImages) -> DiskCache:
        """Each item is a layer."""
        return DiskCache(directory=self._root, list_unused=partial(self._list_unused, needed))

    async def _list_unused(self, needed: NeededImages) -> list[CachedItem]:
        async with self._directory.locked():
            unheld = await run_in_thread(self._directory.unheld)
        return [
            CachedItem(name=f"layer={key}", used_ns=used_ns, evict=partial(self._evict, key, needed))
            for key, used_ns in unheld.items()
        ]

    async def _evict(self, key: str, needed: NeededImages) -> bool:
        for name in needed():  # an attempt that waits for space holds nothing yet
            with suppress(ExecutionError):
                if (contents := await self._contents_of(name)) is not None and key in map(key_of, contents.layers):
                    return False
        async with self._directory.locked():
            rubbish = await run_in_thread(self._directory.evict_layer, key)
        try:
            await self._remove(rubbish)
        except ToolError as error:
            raise OSError(str(error)) from None
        return bool(rubbish)

    async def _remove(self, rubbish: list[Path]) -> None:
        for first in range(0, len(rubbish), 100):
            await self.privileges.remove(*rubbish[first : first + 100])

    async def _keep_tidy(self) -> None:
        while True:
            self._has_changed.clear()
            await self.tidy()
            with suppress(TimeoutError):
                async with asyncio.timeout(_TIDY_EVERY_S):
                    await self._has_changed.wait()

    async def _without_registry(self, holder: str, reference: ImageReference) -> StoredImage | None:
        """The image, if the holder has it already, an archive has it, or it is there for everybody."""
        given = self._directory.given_to(holder).get(str(reference))
        if given is not None and (image := self._assembled(given)) is not None:
            return image
        if (archived := await self._archives.find(reference)) is not None:
            return await self._give(holder, reference, archived[0]) or await self._fetch(holder, reference, *archived)
        record = self._record_of(reference)
        return await self._give(holder, reference, record.contents) if record and record.is_public else None

    async def _pulled(self, holder: str, reference: ImageReference, auth: RegistryAuth | None) -> StoredImage:
        record = self._record_of(reference)
        is_allowed = record and (record.is_public or _grant_of(reference, record.contents, auth) in self._grants)
        if record and is_allowed and (image := await self._give(holder, reference, record.contents)) is not None:
            return image
        log.info("image=%s pull", reference)
        self.progress_of(reference).begin()
        contents, repository = await self._registries.contents(reference, self._platform, auth)
        image = await self._fetch(holder, reference, contents, repository)
        async with self._directory.locked():
            self._directory.put_image(reference, NameRecord(contents=contents, is_public=auth is None))
        self._grants[_grant_of(reference, contents, auth)] = None
        if len(self._grants) > _GRANTS_MAX:
            del self._grants[next(iter(self._grants))]
        return image

    async def _give(self, holder: str, reference: ImageReference, contents: ImageContents) -> StoredImage | None:
        """Hold an image that the holder may have; None if a layer is missing."""
        async with self._directory.locked():
            if (image := self._assembled(contents)) is not None:
                self._directory.hold(holder, str(reference), contents, is_given=True)
            return image

    def _assembled(self, contents: ImageContents) -> StoredImage | None:
        records = {layer: self._directory.layer(layer) for layer in contents.layers}
        if not 0 < len(contents.layers) <= LAYERS_MAX or None in records.values():
            return None
        layers = stacked(contents.layers, [key_of(layer) for layer, one in records.items() if one and one.hides_all])
        directory = self._directory.layers
        return StoredImage(id=contents.id, configuration=contents.configuration, directory=directory, layers=layers)

    async def _fetch(
        self, holder: str, reference: ImageReference, contents: ImageContents, source: LayerSource
    ) -> StoredImage:
        """Get every layer from `source`, or its word that it has it. The largest begin, since they end last."""
        if not 0 < len(contents.layers) <= LAYERS_MAX:
            raise RegistryError(f"it has {len(contents.layers)} layers; an image may have 1 to {LAYERS_MAX}")
        layers = sorted({layer.diff_id: layer for layer in contents.layers}.values(), key=lambda layer: -layer.size)
        left_bytes, turn = self._settings.images_max, asyncio.Semaphore(_LAYERS_AT_ONCE)
        too_large = RegistryError("it is larger than the agent's images_max")
        if sum(layer.size for layer in layers) > left_bytes:
            raise too_large
        (progress := self.progress_of(reference)).begin(is_from_registry=bool(source.origin))
        progress.sizes.update({layer.diff_id: layer.size for layer in layers})

        async def fetch(layer: ImageLayer) -> None:
            nonlocal left_bytes
            async with turn, self._lock_of((source.origin, layer)):
                disk_bytes = await self._fetch_layer(source, layer, left_bytes, progress)
            left_bytes -= disk_bytes
            if left_bytes < 0:
                raise too_large

        async with self._directory.locked():
            self._directory.hold(holder, str(reference), contents, is_given=False)
        try:
            await together(*map(fetch, layers))
        finally:
            self._has_changed.set()
        if (image := await self._give(holder, reference, contents)) is None:
            raise RegistryError("a layer was removed while it was pulled")
        return image

    async def _fetch_layer(
        self, source: LayerSource, layer: ImageLayer, disk_bytes_max: int, progress: PullProgress
    ) -> int:
        """Returns what the layer takes of the disk."""
        known, sender = self._directory.layer(layer), f"{source.origin} {layer.digest}"
        if known is not None and (not source.origin or sender in known.sources) and await source.offers(layer):
            progress.sizes.pop(layer.diff_id, None)
            return known.disk_bytes
        async with self._directory.workplace() as files:
            order = UnpackOrder(
                directory=os.fspath(files),
                digest=layer.digest,
                diff_id=layer.diff_id,
                opaque_attribute=f"{'user' if self.privileges.is_rootless else 'trusted'}.overlay.opaque",
                content_bytes_max=_ALLOWANCE_BYTES + _RATIO_MAX * layer.size,
                disk_bytes_max=disk_bytes_max,
                entries_max=LAYER_ENTRIES_MAX,
            )
            outcome = await unpack_layer(source, layer, order, self.privileges.prefix, progress)
            record = LayerRecord(
                diff_id=layer.diff_id, disk_bytes=outcome.disk_bytes, hides_all=outcome.hides_all, sources=(sender,)
            )
            async with self._directory.locked():
                self._directory.put_layer(layer, files, record)
        return outcome.disk_bytes

    def _lock_of(self, key: Hashable) -> asyncio.Lock:
        return self._locks.setdefault(key, asyncio.Lock())


class HeldImages(Frozen, kw_only=False):
    """The store for one holder, as `PulledImages`."""

    store: ImageStore
    holder: str

    async def ensure(self, name: str, auth: RegistryAuth | None, find_login: FindLogin | None = None) -> StoredImage:
        return await self.store.ensure(self.holder, name, auth, find_login)

    def progress_of(self, name: str) -> PullProgress:
        require_image(name)
        return self.store.progress_of(parse_reference(name))

    def forget(self, name: str) -> None:
        """See `PulledImages`. There is nothing to forget: the directory is read every time."""


def _tag_of(reference: ImageReference) -> ImageReference:
    return replace(reference, tag=reference.tag or "latest", digest="")


def _grant_of(reference: ImageReference, contents: ImageContents, auth: RegistryAuth | None) -> bytes:
    """Stands for a login having pulled this image. It stays in memory: on a disk it would let passwords be guessed."""
    repository = (reference.registry, reference.repository)
    return hashlib.sha256(repr((repository, contents.id, auth and (auth.username, auth.password))).encode()).digest()
