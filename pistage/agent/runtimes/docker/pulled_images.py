"""Tracks the images that this agent has pulled, for disk cleanup. The agent never removes any other image."""

from __future__ import annotations

import logging
import time
import tomllib
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from pistage.agent.runtimes.common.disk_caches import CachedItem, NeededImages
from pistage.agent.runtimes.common.registry.references import parse_reference
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.failures import translated_errors

log = logging.getLogger(__name__)

#: Label on an attempt's containers and volume. It lists the task's images, so that other agents on the same engine do
#: not remove them.
IMAGES_LABEL: Final = "pistage.images"
_SAVE_EVERY_NS: Final = 60 * 10**9  # save interval when only last-use times have changed
_CONTAINERD_CONFIG = Path("/etc/containerd/config.toml")
_CONTAINERD_ROOT = Path("/var/lib/containerd")


class OwnImages:
    """The images that this agent has pulled. The list is stored in `file`, since pulled images cannot be labeled."""

    def __init__(self, engine: Engine, file: Path) -> None:
        self._engine = engine
        self._file = file
        self._pulled: dict[str, tuple[set[str], int]] = {}  # image id -> (pulled names, time of last use)
        self._saved_ns = 0
        with suppress(OSError, msgspec.DecodeError):
            self._pulled = msgspec.json.decode(file.read_bytes(), type=dict[str, tuple[set[str], int]])

    async def fetch_foreign_ids(self) -> set[str]:
        """Return the ids of the container engine's images that this agent did not pull.

        The agent must never remove those images. Call this before a pull. A pull sometimes only adds a new name to one
        of those images, and the image must not then be recorded as pulled by the agent.
        """
        recorded_ids = set(self._pulled)  # a copy, since another pull may be recorded during the request
        engine_ids = await self._engine.image_ids()
        for gone in recorded_ids - engine_ids:
            self._pulled.pop(gone, None)
        return engine_ids - set(self._pulled)

    def note_pull(self, name: str, image_id: str) -> None:
        names, _ = self._pulled.get(image_id, (set(), 0))
        self._pulled[image_id] = (names | {name}, time.time_ns())
        self._save()

    def has_pulled(self, name: str, image_id: str) -> bool:
        return image_id in self._pulled and name in self._names_of(image_id)

    def note_use(self, image_id: str) -> None:
        if image_id in self._pulled:
            self._pulled[image_id] = (self._names_of(image_id), time.time_ns())
            if time.time_ns() - self._saved_ns > _SAVE_EVERY_NS:
                self._save()

    async def list_unused(self, needed: NeededImages, on_removed: Callable[[], None]) -> list[CachedItem]:
        """Return the pulled images that are not in use and can be evicted."""
        with translated_errors():
            used = await self._fetch_used_ids(needed) if self._pulled else set()
        return [
            CachedItem(name=f"image={min(names)}", used_ns=used_ns, evict=partial(self._evict, one, needed, on_removed))
            for one, (names, used_ns) in self._pulled.items()
            if one not in used
        ]

    def _names_of(self, image_id: str) -> set[str]:
        """Return the names under which the agent has pulled an image."""
        names, _used_ns = self._pulled[image_id]
        return names

    async def _fetch_used_ids(self, needed: NeededImages) -> set[str]:
        """Return the ids of the images that a container uses, that an `IMAGES_LABEL` lists, or that are `needed`."""
        containers = await self._engine.listed("containers", ())
        holders = (*containers, *await self._engine.listed("volumes", [IMAGES_LABEL]))
        names = set[str]()
        for holder in holders:
            labels = holder.get("Labels") or {}
            names.update(labels.get(IMAGES_LABEL, "").split())
        used = {str(one.get("ImageID")) for one in containers}
        for name in names.union(needed()):
            with suppress(EngineError):  # not a valid image name
                used.add(await self._fetch_id(name))
        return used

    async def _fetch_id(self, name: str) -> str:
        return str((await self._engine.image(name) or {}).get("Id"))

    async def _evict(self, image_id: str, needed: NeededImages, on_removed: Callable[[], None]) -> bool:
        """Remove the names under which the image was pulled, and return whether the image is gone.

        The image remains if a user has tagged it with another name.
        """
        with translated_errors():
            if image_id in await self._fetch_used_ids(needed) or image_id not in self._pulled:
                return False
            names = self._names_of(image_id)
            for name in names:
                still_names_image = await self._fetch_id(name) == image_id  # a tag may have moved to a newer image
                if still_names_image and not await self._engine.remove_image(name):
                    return False
                on_removed()
            remaining = await self._engine.image(image_id) or {}
            is_named = _has_other_name(remaining, names)
            # If the image is left without a name, because its tag has moved to a newer image, remove it by id.
            if remaining and not is_named and not await self._engine.remove_image(image_id):
                return False
        self._pulled.pop(image_id, None)
        self._save()
        return not is_named

    def _save(self) -> None:
        try:
            draft = self._file.with_suffix(".new")
            draft.write_bytes(msgspec.json.encode(self._pulled))
            draft.replace(self._file)
            self._saved_ns = time.time_ns()
        except OSError as error:
            self._saved_ns = 0  # makes the next `note_use` save again
            log.warning("cannot write %s; will retry: %s", self._file, error.strerror)


def has_containerd_store(about: Mapping[str, Any]) -> bool:
    """Check whether an engine with this `/info` uses the containerd image store."""
    return ["driver-type", "io.containerd.snapshotter.v1"] in (about.get("DriverStatus") or ())


def images_directory(about: Mapping[str, Any]) -> Path:
    """Return the directory in which the engine stores image layers, given its `/info` response.

    The containerd image store is outside the engine's data root.
    """
    if not has_containerd_store(about):
        return Path(about.get("DockerRootDir") or "", about.get("Driver") or "")
    with suppress(OSError, ValueError, KeyError, TypeError):
        return Path(tomllib.loads(_CONTAINERD_CONFIG.read_text(encoding="utf-8"))["root"])
    return _CONTAINERD_ROOT


def _has_other_name(image: Mapping[str, Any], removed_names: Iterable[str]) -> bool:
    """Return whether someone else has named the image, given its description after `removed_names` were removed.

    Any remaining tag counts, and so does a digest in a repository that the agent did not pull from.
    """
    other_repositories = _repositories_of(image.get("RepoDigests") or ()) - _repositories_of(removed_names)
    return bool(other_repositories) or bool(image.get("RepoTags"))


def _repositories_of(names: Iterable[str]) -> set[tuple[str, str]]:
    return {(one.registry, one.repository) for one in map(parse_reference, names)}
