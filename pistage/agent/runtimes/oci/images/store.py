"""The image store of the oci runtime: pulls missing images, controls access to cached ones, and evicts old ones.

A cached image that was pulled with credentials is not available to everyone. A task gets it only if its credentials
have pulled that image since the agent started.

A layer is stored under the digest of its tar, computed locally, so one image cannot alter another's layers. An image
does not get a cached layer just by referring to it. The image's registry must have sent the whole layer before, and
must confirm that it would send it for the current credentials. Otherwise the layer is downloaded again.

An attempt, whose id is called `holder`, *holds* the images that must not be evicted. A held image is *given* to the
attempt once the attempt is also authorized to use it.

A *pinned* reference names an image by the digest of its manifest, as in `alpine@sha256:…`. That digest is in
`contents.configuration.digest`, whereas `contents.id` is the digest of the configuration. An image from an archive, or
one that was built here, is pinned by that id.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import time
from collections.abc import Callable, Collection, Container, Hashable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from pistage.agent.capacity import architecture
from pistage.agent.runtimes.common.contract import SHORTAGE_ERRNOS, ExecutionError
from pistage.agent.runtimes.common.disk_caches import CachedItem, DiskCache, NeededImages
from pistage.agent.runtimes.common.pulls import PullProgress
from pistage.agent.runtimes.common.registry.archives import ImageArchives
from pistage.agent.runtimes.common.registry.attempt_images import FindLogin, failed_pull, require_image
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import (
    ImageConfiguration,
    ImageContents,
    ImageLayer,
    ImagePlatform,
    RegistryError,
)
from pistage.agent.runtimes.common.registry.image_files import ImageFiles
from pistage.agent.runtimes.common.registry.known_digests import KnownDigests
from pistage.agent.runtimes.common.registry.references import ImageReference, parse_reference
from pistage.agent.runtimes.common.registry.tags import TagResolver
from pistage.agent.runtimes.gateway.store import GatewayStore
from pistage.agent.runtimes.oci.images.directory import (
    ImageDirectory,
    LayerRecord,
    NameRecord,
    key_of,
    overlay_layer_keys,
)
from pistage.agent.runtimes.oci.images.gateway_images import ArchivedImages
from pistage.agent.runtimes.oci.images.pull_grants import PullGrants
from pistage.agent.runtimes.oci.images.unpacker import UnpackOrder
from pistage.agent.runtimes.oci.images.unpacking import LayerSource, unpack_layer
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.agent.runtimes.oci.tools import ToolError, call_tool
from pistage.background import run_concurrently, run_in_thread, wait_at_most
from pistage.config.services import AgentConfig
from pistage.core import limits
from pistage.core.plans.builds import built_digest, built_owner
from pistage.core.plans.plan import RegistryAuth
from pistage.core.plans.registries import digest_in, with_digest
from pistage.errors import Code, PistageError
from pistage.value import Frozen, replace

log = logging.getLogger(__name__)

LAYERS_MAX: Final = 128
LAYER_ENTRIES_MAX: Final = 500_000
#: A layer may unpack to this multiple of its size, plus an allowance for the empty files of databases.
_RATIO_MAX = 50
_ALLOWANCE_BYTES = 256 * limits.MIB
#: Concurrent layer downloads per pull. Pulls share no limit, so that a slow registry does not delay other pulls.
_LAYERS_AT_ONCE: Final = 4
_TIDY_EVERY_S: Final = 600.0
_REMOVALS_AT_ONCE: Final = 100
_ANONYMOUS: Final = None  # in place of registry credentials
#: By this age the kernel has usually written a layer to disk, so syncing is cheap.
_SYNC_AFTER_S: Final = 60.0


class StoredImage(Frozen):
    """An unpacked image that is ready to mount with overlayfs.

    `id` is the digest of the image's configuration. Each layer is a subdirectory of `directory`. `layers` lists those
    subdirectories, topmost first and without duplicates, for the mount's `lowerdir` option. The paths are relative, so
    mount with `directory` as the working directory. A rootless mount also needs the option `userxattr`.
    """

    id: str
    configuration: ImageConfiguration
    directory: Path
    layers: tuple[str, ...]


class _PackedImage(NamedTuple):
    """An image that needs no registry, because it is in an image archive or was built on this agent."""

    contents: ImageContents
    source: LayerSource  # of its layers


class ImageStore:
    """Pulls, unpacks and caches the container images of one agent in the `oci` runtime.

    The store uses `privileges` to unpack images as root. If the agent recreates its user namespace, the caller must
    assign the new `Privileges` object to that attribute.
    """

    # These two belong to the `ImageSource` protocol. The images are on this machine. `untraced` would list those that
    # are not known to come from a registry, but this store knows each one's origin.
    is_remote = False
    untraced: Container[str] = ()

    def __init__(self, settings: AgentConfig, privileges: Privileges) -> None:
        self.privileges = privileges
        self._settings = settings
        # File ownership and opaque directory markers depend on the id mapping, so each mapping has its own store.
        form = f"ids-{privileges.uids}-{privileges.gids}" if privileges.is_rootless else "root"
        self._root = (settings.images_dir or settings.data_dir.absolute() / "images") / form
        self._directory = ImageDirectory(self._root, settings.data_dir.absolute() / "image_holds")
        self._platform = ImagePlatform(architecture=architecture())
        self._archives = ImageArchives(settings.image_archives, self._platform)
        # The manifests and compressed layers that the gateway serves to the engines of tasks with `build` or `docker`.
        self._files = ImageFiles(settings, lambda: self._platform)
        has_engines = settings.allow_build or settings.allow_docker
        self._registries = RegistryClient(settings.registry_mirrors, files=self._files if has_engines else None)
        # One lock for each image that is being pulled, and one for each layer and source that it is fetched from.
        self._locks: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()
        self._pulls: WeakValueDictionary[ImageReference, PullProgress] = WeakValueDictionary()
        self._grants = PullGrants()
        self._has_changed = asyncio.Event()
        self._known_digests = KnownDigests()
        self.tags = TagResolver(self, settings.pull)  # pins tags by the pull policy, through `find_local` and `look_up`
        self.gateway = GatewayStore(settings, ArchivedImages(self._archives, self.tags), self._files, self._registries)

    async def open(self, background: asyncio.TaskGroup | None = None) -> None:
        """Create the store's directory, and start periodic cleanup in `background`.

        Raise `PistageError` (`usage`) if the directory cannot be used.
        """
        try:
            self._directory.create()
        except OSError as error:
            reason = f"cannot store images in {self._root}: {error.strerror}"
            raise PistageError(Code.USAGE, reason, hint="set images_dir") from None
        if background is not None:
            self.tags.background = background
            background.create_task(self._tidy_periodically())

    async def close(self) -> None:
        """Close the registry connections. Images that attempts are using stay protected from eviction."""
        await self._registries.close()

    # --- getting an image for an attempt ---

    def of(self, holder: str) -> HeldImages:
        """Return the object through which the attempt with the id `holder` gets images from this store."""
        return HeldImages(self, holder)

    def progress_of(self, reference: ImageReference) -> PullProgress:
        return self._pulls.setdefault(reference, PullProgress())

    async def ensure(
        self, holder: str, name: str, auth: RegistryAuth | None, find_login: FindLogin | None = None
    ) -> StoredImage:
        """Return an image, pulling it if necessary, and protect it from eviction for the attempt `holder`.

        Until `release` is called, that attempt always gets the same image for a name.
        """
        require_image(name)
        reference = parse_reference(name)
        try:
            async with asyncio.timeout(self._settings.pull_timeout) as deadline:
                if (image := await self._get_without_registry(holder, reference)) is None:
                    if not auth and find_login is not None:  # look for credentials only if a registry is needed
                        auth = await find_login()
                    login = auth if auth and auth.username else None  # without a user name, the pull is anonymous
                    async with self._lock_of(reference):
                        image = await self._reuse_or_pull(holder, reference, login)
                await self._move_tag(reference)
                return image
        except RegistryError as error:
            raise failed_pull(name, str(error), auth) from None
        except OSError as error:  # this includes TimeoutError
            if deadline.expired():
                raise failed_pull(name, "it took longer than the agent's pull_timeout", auth) from None
            if error.errno in {errno.ENOSPC, errno.EDQUOT}:
                await self.tidy(bytes_max=0)  # the disk is full, so evict every layer that is not held
            # An error without `strerror` is taken to be the TimeoutError of `ImageDirectory.locked`.
            why = error.strerror or f"another process keeps {self._root} locked"
            is_shortage = error.errno in SHORTAGE_ERRNOS or isinstance(error, ChildProcessError | TimeoutError)
            raise failed_pull(name, why, auth, is_shortage=is_shortage) from None

    async def is_there(self, holder: str, name: str) -> bool:
        """Return whether the image `name` can be used without contacting a registry.

        As a side effect, such an image is protected from eviction for the attempt with the id `holder`. Raise
        `RegistryError` if an image archive is unreadable.
        """
        return await self._get_without_registry(holder, parse_reference(name)) is not None

    async def _get_without_registry(self, holder: str, reference: ImageReference) -> StoredImage | None:
        """Return an image that is available without contacting a registry, or None.

        There are three such cases: the attempt with the id `holder` already uses the image, a local image archive
        contains the image, or the image is cached from a pull without credentials.
        """
        in_use = self._directory.given_to(holder).get(str(reference))
        image = None if in_use is None else self._mountable_image(in_use)
        if image is not None:
            return image
        packed = await self._find_packed(reference)
        if packed is not None:
            # An image archive is trusted, so its image gets cached layers without the checks in `_fetch_layer`.
            if _is_image_archive(packed.source) and (
                cached := await self._authorize(holder, reference, packed.contents)
            ):
                return cached
            return await self._fetch_image(holder, reference, packed.contents, packed.source)
        record = self._record_of(reference)
        if record and record.is_public:
            return await self._authorize(holder, reference, record.contents)
        return None

    async def _reuse_or_pull(self, holder: str, reference: ImageReference, auth: RegistryAuth | None) -> StoredImage:
        """Return the cached image if it is public or `auth` has pulled it before. Otherwise pull it."""
        record = self._record_of(reference)
        if record and (record.is_public or self._grants.has(reference, record.contents, auth)):
            image = await self._authorize(holder, reference, record.contents)
            if image is not None:
                return image
        log.info("image=%s pull", reference)
        self.progress_of(reference).begin()  # covers the wait for the manifest; `_fetch_image` resets it for the layers
        contents, repository = await self._registries.contents(reference, self._platform, auth)
        image = await self._fetch_image(holder, reference, contents, repository)
        async with self._directory.locked():
            self._directory.put_image(reference, NameRecord(contents=contents, is_public=auth is None))
        self._grants.add(reference, contents, auth)
        return image

    async def _authorize(self, holder: str, reference: ImageReference, contents: ImageContents) -> StoredImage | None:
        """Record that the attempt `holder` may use an image, and return the image.

        Return None if one of its layers is missing.

        The caller must already have checked that the attempt is authorized to use the image.
        """
        async with self._directory.locked():
            if (image := self._mountable_image(contents)) is not None:
                self._directory.hold(holder, str(reference), contents, is_given=True)
            return image

    async def _move_tag(self, reference: ImageReference) -> None:
        """Update the local record of a tag, after the tag's image was pulled by digest.

        `reference` names the pulled image. The record is updated only if the latest registry lookup of the tag returned
        the same digest.
        """
        tag = _without_digest(reference)
        if not reference.digest or self._known_digests.get(str(tag)) != reference.digest:
            return
        old = self._directory.image(tag)
        new = self._record_of(reference)
        if new is not None and new != old:
            async with self._directory.locked():
                if old is not None:  # keep the old image under its digest, since running attempts may have pinned it
                    self._directory.put_image(replace(reference, digest=old.contents.configuration.digest), old)
                self._directory.put_image(tag, new)

    # --- looking at local images, without changing anything ---

    async def has(self, name: str) -> bool:
        """Return whether an image is available locally, either in an image archive or from an earlier anonymous pull.

        This only checks: it does not unpack the image or protect it from eviction.
        """
        reference = parse_reference(name)
        record = self._directory.image(reference)
        is_stored = record is not None and record.is_public and self._mountable_image(record.contents) is not None
        return await self._find_packed(reference) is not None or is_stored

    async def id_of(self, name: str) -> str | None:
        """Return the id of a locally available image, or None. An image archive takes precedence over an earlier pull.

        The image is not unpacked, and is not protected from eviction.
        """
        contents = await self._contents_of(name)
        return None if contents is None else contents.id

    async def _contents_of(self, name: str) -> ImageContents | None:
        try:
            reference = parse_reference(name)
            packed = await self._find_packed(reference)
            record = self._directory.image(reference)
        except (RegistryError, OSError) as error:
            raise failed_pull(name, str(error), _ANONYMOUS) from None
        if packed is not None:
            return packed.contents
        return None if record is None else record.contents

    async def _find_packed(self, reference: ImageReference) -> _PackedImage | None:
        if digest := built_digest(str(reference)):
            blobs = self._files.built_by(built_owner(str(reference)))
            contents = await blobs.find_image(digest)
            return None if contents is None else _PackedImage(contents, blobs)
        archived = await self._archives.find(reference)
        return None if archived is None else _PackedImage(*archived)

    def _record_of(self, reference: ImageReference) -> NameRecord | None:
        """Return the stored metadata of a pulled image, or None if the store does not have the image.

        A reference with a digest also finds an image that was pulled by tag, if that image has the same digest.
        """
        record = self._directory.image(reference)
        if record is not None or not reference.digest:
            return record
        record = self._directory.image(_without_digest(reference))
        return record if record is not None and record.contents.configuration.digest == reference.digest else None

    def _mountable_image(self, contents: ImageContents) -> StoredImage | None:
        """Return the image, ready to mount, or None if a layer is missing or the number of layers is not allowed."""
        records = {layer: self._directory.layer(layer) for layer in contents.layers}
        if not 0 < len(contents.layers) <= LAYERS_MAX or None in records.values():
            return None
        # An opaque layer hides all layers below it.
        opaque = [key_of(layer) for layer, record in records.items() if record and record.hides_all]
        layers = overlay_layer_keys(contents.layers, opaque)
        directory = self._directory.layers
        return StoredImage(id=contents.id, configuration=contents.configuration, directory=directory, layers=layers)

    # --- resolving tags, as an `ImageSource` ---

    async def find_local(self, name: str) -> str:
        """Return a pinned reference to the local copy of an image, or "" if there is none.

        Images in archives count as local. Access to private images is checked later, by `ensure`.
        """
        try:
            reference = parse_reference(name)
            if (packed := await self._find_packed(reference)) is not None:
                return name if reference.digest else packed.contents.id
            record = self._record_of(reference)
            if record is None or self._mountable_image(record.contents) is None:
                return ""
        except (RegistryError, OSError) as error:
            raise failed_pull(name, str(error), _ANONYMOUS) from None
        return with_digest(name, record.contents.configuration.digest)

    async def look_up(self, name: str, auth: RegistryAuth | None, local: str, on_answer: Callable[[], None]) -> str:
        """Resolve a tag in its registry and return a pinned reference. An image in an archive takes precedence.

        `local` is the result of `find_local` for the same name. `on_answer` is called as soon as the registry reports a
        digest other than that of `local`. The caller then stops applying its timeout for the lookup.
        """
        if local and await self._find_packed(parse_reference(name)) is not None:
            return local
        reference = parse_reference(name)
        digest = await self._registries.fetch_digest(reference, auth, digest_in(local), on_answer)
        self._known_digests.put(str(reference), digest)
        return with_digest(name, digest)

    async def ask_registry(self, name: str) -> None:
        """Raise `RegistryError` unless the registry offers the image anonymously. No layer is downloaded."""
        await self._registries.contents(parse_reference(name), self._platform, _ANONYMOUS)

    # --- downloading layers ---

    async def _fetch_image(
        self, holder: str, reference: ImageReference, contents: ImageContents, source: LayerSource
    ) -> StoredImage:
        """Download and unpack an image's layers from `source`, and return the image, ready to mount.

        `holder` is the id of the attempt that needs the image. A cached layer is reused if `source`, a registry or an
        archive, confirms that the attempt may access that layer. The largest downloads start first, because they take
        longest.
        """
        if not 0 < len(contents.layers) <= LAYERS_MAX:
            raise RegistryError(f"it has {len(contents.layers)} layers; an image may have 1 to {LAYERS_MAX}")
        distinct_layers = {layer.diff_id: layer for layer in contents.layers}.values()
        layers = sorted(distinct_layers, key=lambda layer: -layer.size)
        left_bytes = self._settings.images_max
        download_slots = asyncio.Semaphore(_LAYERS_AT_ONCE)
        too_large = RegistryError("it is larger than the agent's images_max")
        if sum(layer.size for layer in layers) > left_bytes:
            raise too_large
        progress = self.progress_of(reference)
        is_packed = _is_image_archive(source) or bool(built_digest(str(reference)))
        progress.begin(is_from_registry=not is_packed)
        progress.sizes.update({layer.diff_id: layer.size for layer in layers})

        async def fetch(layer: ImageLayer) -> None:
            nonlocal left_bytes
            async with download_slots, self._lock_of((source.origin, layer)):
                disk_bytes = await self._fetch_layer(source, layer, left_bytes, progress)
            left_bytes -= disk_bytes
            if left_bytes < 0:
                raise too_large

        async with self._directory.locked():
            self._directory.hold(holder, str(reference), contents, is_given=False)
        try:
            await run_concurrently(*map(fetch, layers))
        finally:
            self._has_changed.set()
        if (image := await self._authorize(holder, reference, contents)) is None:
            raise RegistryError("a layer was removed while it was pulled")
        return image

    async def _fetch_layer(
        self, source: LayerSource, layer: ImageLayer, disk_bytes_max: int, progress: PullProgress
    ) -> int:
        """Ensure that an image layer is unpacked in the store, and return the layer's size on disk.

        The layer is downloaded from `source`, unless a cached copy may be reused. Reuse requires `source` to confirm
        that the caller could download the layer. If `source` is a registry, that registry must also have sent the same
        layer before.
        """
        known = self._directory.layer(layer)
        sender = f"{source.origin} {layer.digest}"  # how a layer's record notes who has sent it
        if known is not None:
            is_from_source = _is_image_archive(source) or sender in known.sources
            if is_from_source and await source.offers(layer):
                progress.sizes.pop(layer.diff_id, None)  # it is not downloaded, so the progress does not count it
                return known.disk_bytes
        async with self._directory.workplace() as files:  # a temporary directory to unpack into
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

    # --- holding and evicting ---

    async def reserve(self, holder: str, names: Collection[str]) -> None:
        """Protect the layers of the images `names` from eviction, on behalf of the attempt `holder`.

        The protection applies to every agent that shares the image directory. It does not authorize the attempt to use
        the images.
        """
        for name in names:
            with suppress(ExecutionError, OSError):  # errors are reported later by `ensure`
                if (contents := await self._contents_of(name)) is not None:
                    async with self._directory.locked():
                        self._directory.hold(holder, name, contents, is_given=False)

    def release(self, holder: str) -> None:
        """Allow eviction of the images that the attempt `holder` was using.

        Call this only once none of the attempt's containers has them mounted.
        """
        try:
            self._directory.release(holder)
        except OSError as error:
            log.warning("attempt=%s could not release its images: %s", holder, error)

    def sweep(self, holders: Collection[str]) -> None:
        """Release the images of attempts that no longer exist, so that those images can be evicted.

        `holders` contains the ids of the remaining attempts, whose images stay protected.
        """
        for holder in set(self._directory.holders()).difference(holders):
            self.release(holder)

    async def tidy(self, *, bytes_max: int | None = None, now: float | None = None) -> None:
        """Free disk space in the image cache, so that the cache takes at most `bytes_max` bytes.

        Layers that have long been unused, and leftovers from a crash, are removed too. The remaining layers are flushed
        to disk. Failures are logged, not raised.
        """
        directory = self._directory
        now = now or time.time()
        bytes_max = self._settings.images_max if bytes_max is None else bytes_max

        def evict_and_list() -> tuple[list[Path], dict[str, float]]:
            """Evict layers, then return the directories to delete and the layers to sync."""
            directory.evict(bytes_max=bytes_max, used_since=now - self._settings.images_keep)
            return directory.rubbish(), directory.unsynced(made_before=now - _SYNC_AFTER_S)

        try:
            async with directory.locked():
                rubbish, unsynced = await run_in_thread(evict_and_list)
            await self._remove(rubbish)
            if unsynced:
                await call_tool(["sync", "-f", str(self._root)], timeout_s=_TIDY_EVERY_S)
                async with directory.locked():
                    await run_in_thread(directory.mark_synced, unsynced)
        except (OSError, ToolError) as error:
            log.warning("images=%s cleanup failed; will retry: %s", self._root, error)

    def disk_cache(self, needed: NeededImages) -> DiskCache:
        """Return the store as a `DiskCache` whose items are layers."""
        return DiskCache(directory=self._root, list_unused=partial(self._list_unused, needed))

    async def _list_unused(self, needed: NeededImages) -> list[CachedItem]:
        async with self._directory.locked():
            unheld = await run_in_thread(self._directory.unheld)
        return [
            CachedItem(name=f"layer={key}", used_ns=used_ns, evict=partial(self._evict, key, needed))
            for key, used_ns in unheld.items()
        ]

    async def _evict(self, key: str, needed: NeededImages) -> bool:
        """Evict the layer `key` unless an image in `needed` has it. Return whether anything was deleted."""
        for name in needed():  # an attempt that is waiting for disk space has not protected its images yet
            with suppress(ExecutionError):
                contents = await self._contents_of(name)
                if contents is not None and key in map(key_of, contents.layers):
                    return False
        async with self._directory.locked():
            rubbish = await run_in_thread(self._directory.evict_layer, key)
        try:
            await self._remove(rubbish)
        except ToolError as error:
            raise OSError(str(error)) from None
        return bool(rubbish)

    async def _remove(self, rubbish: list[Path]) -> None:
        for first in range(0, len(rubbish), _REMOVALS_AT_ONCE):
            await self.privileges.remove(*rubbish[first : first + _REMOVALS_AT_ONCE])

    async def _tidy_periodically(self) -> None:
        while True:
            self._has_changed.clear()
            await self.tidy()
            await wait_at_most(self._has_changed, _TIDY_EVERY_S)


class HeldImages(Frozen, kw_only=False):
    """Gives one attempt access to the shared `ImageStore`, through the `PulledImages` interface.

    `holder` is the attempt's id, under which the images that it gets are protected from eviction.
    """

    store: ImageStore
    holder: str

    async def ensure(self, name: str, auth: RegistryAuth | None, find_login: FindLogin | None = None) -> StoredImage:
        return await self.store.ensure(self.holder, name, auth, find_login)

    def progress_of(self, name: str) -> PullProgress:
        require_image(name)
        return self.store.progress_of(parse_reference(name))

    def forget(self, name: str) -> None:
        """Do nothing, because the store has no in-memory cache: it reads its directory every time."""


def _is_image_archive(source: LayerSource) -> bool:
    """Return whether `source` is an image archive. Only registries and built images have an `origin`."""
    return not source.origin


def _without_digest(reference: ImageReference) -> ImageReference:
    return replace(reference, tag=reference.tag or "latest", digest="")
