"""The on-disk layout of the image store. Several processes of one user may share it, and it survives kill -9.

    layers/KEY/       a layer's files
    layers/KEY.json   the layer's record, written last and removed first; the mtime is the time of last use
    names/HASH.json   the image that a name referred to when it was pulled
    holders/HASH      a symlink to an agent's holds directory, which has a file for each attempt
    work/NAME/        if a process has locked this directory, a layer being unpacked; otherwise garbage

A "hold" protects the layers that an attempt uses from eviction.

Syncing a new layer to disk would delay the step that waits for it, so layers are synced later. Until then, the layer's
record holds the id of the current boot. After a reboot the id differs, and the layer counts as missing.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import time
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Final

from pistage.agent.directory import try_lock
from pistage.agent.runtimes.common.registry.documents import ImageContents, ImageLayer
from pistage.agent.runtimes.common.registry.references import ImageReference
from pistage.file_status import exists, is_dir
from pistage.validation import InvalidValueError, Model
from pistage.wire import new_id
from pistage.wire.clock import boot_id

_LOCK_WAIT_MAX_S = 60.0
_LOCK_AGAIN_S = 0.002
# Beyond this, a layer's oldest source is dropped; a pull from that registry downloads it again.
_SOURCES_MAX: Final = 16
_SYNCED: Final = ""  # the value of `LayerRecord.unsynced_boot` once the layer is safely on disk


class LayerRecord(Model):
    """The metadata of a fully unpacked layer.

    `sources` lists the registries that have sent the whole layer, each as `ORIGIN DIGEST`. `hides_all` means that the
    layer is opaque: it hides all layers below it. `unsynced_boot` is the id of the boot in which the layer was
    unpacked, or `_SYNCED`.
    """

    diff_id: str
    disk_bytes: int
    hides_all: bool
    sources: tuple[str, ...]
    unsynced_boot: str = _SYNCED
    made_at: float = 0.0


class NameRecord(Model):
    """The stored record of a pulled image. `is_public` means that it was pulled without credentials."""

    contents: ImageContents
    is_public: bool


class _Hold(Model):
    """One line of an attempt's holds file. With `is_given`, the attempt is also authorized to use the image."""

    name: str
    contents: ImageContents
    is_given: bool


class ImageDirectory:
    """Reads and writes the on-disk cache of unpacked container images, under `root`.

    Methods raise `OSError`. In the directory `holds`, this agent records which images its attempts are using, so that
    those images are not evicted.
    """

    def __init__(self, root: Path, holds: Path) -> None:
        self.layers = root / "layers"
        self._names = root / "names"
        self._root = root
        self._holders = root / "holders"
        self._work = root / "work"
        self._holds = holds
        self._boot = boot_id()

    def create(self) -> None:
        """Create any missing directories, accessible only to this user.

        Layers may contain untrusted setuid programs.
        """
        self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
        if self._root.lstat().st_uid != os.geteuid():
            raise PermissionError(0, "it belongs to another user")
        self._root.chmod(0o700)
        for directory in (self.layers, self._names, self._holders, self._work, self._holds):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with suppress(FileExistsError):
            (self._holders / _hashed(str(self._holds))).symlink_to(self._holds)

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        """Hold an exclusive lock on the image store, against other asyncio tasks and other processes.

        Raise `TimeoutError` if the lock cannot be acquired in time.
        """
        with _opened(self._root) as fd:
            async with asyncio.timeout(_LOCK_WAIT_MAX_S):
                while not try_lock(fd):  # noqa: ASYNC110 -- another process sets no event
                    await asyncio.sleep(_LOCK_AGAIN_S)
            yield

    def image(self, reference: ImageReference) -> NameRecord | None:
        """Return the record of the image pulled under this name, if any. Its layers may have been evicted."""
        return _load(NameRecord, self._names / f"{_hashed(str(reference))}.json")

    def put_image(self, reference: ImageReference, record: NameRecord) -> None:
        """Store the record of a pulled image. The store must be `locked`."""
        self._save(self._names / f"{_hashed(str(reference))}.json", record)

    def layer(self, layer: ImageLayer) -> LayerRecord | None:
        """Return a layer's record, or None if the layer is missing or incomplete."""
        record = self._record(key_of(layer))
        return record if record is not None and record.diff_id == layer.diff_id else None

    def put_layer(self, layer: ImageLayer, files: Path, record: LayerRecord) -> None:
        """Add an unpacked and verified layer to the store, by moving the temporary directory `files` into place.

        If the store already has the layer, only the list of registries that supplied it is updated. The caller must
        hold the lock from `locked`.
        """
        key = key_of(layer)
        if (known := self._record(key)) is None:
            self._discard(key)
            files.rename(self.layers / key)
            record = record.model_copy(update={"unsynced_boot": self._boot, "made_at": time.time()})
        elif known.diff_id == layer.diff_id:
            distinct_sources = tuple(dict.fromkeys(known.sources + record.sources))
            record = known.model_copy(update={"sources": distinct_sources[-_SOURCES_MAX:]})
        else:
            raise FileExistsError(0, f"another layer has the key {key}")
        self._save(self.layers / f"{key}.json", record)

    @asynccontextmanager
    async def workplace(self) -> AsyncIterator[Path]:
        """Yield an empty temporary directory in which to unpack an image layer.

        Files that remain there after the `with` block are deleted by a later cleanup.
        """
        place = self._work / new_id()
        async with self.locked():
            place.mkdir()
            fd = os.open(place, os.O_RDONLY)
            try_lock(fd)  # until `fd` is closed, this lock tells `rubbish` that the directory is in use
        try:
            (place / "files").mkdir()
            yield place / "files"
        finally:
            os.close(fd)

    def hold(self, holder: str, name: str, contents: ImageContents, *, is_given: bool) -> None:
        """Protect an image's layers from eviction while the attempt with the id `holder` needs them.

        Layers that have not been pulled yet are protected too. The time of last use is updated for each cached layer.
        `is_given` also records that the attempt is authorized to use the image. The caller must hold the lock from
        `locked`.
        """
        # Start with a newline, since a full disk may have truncated the last line.
        with (self._holds / holder).open("a", encoding="utf-8") as file:
            file.write(f"\n{_Hold(name=name, contents=contents, is_given=is_given).model_dump_json()}")
        now_ns = time.time_ns()
        # Each layer gets a time of use that is 1 ns older than that of the layer below it. The lower layers, which
        # other images may share, are therefore evicted last.
        for height, layer in enumerate(contents.layers):
            with suppress(FileNotFoundError):
                os.utime(self.layers / f"{key_of(layer)}.json", ns=(now_ns, now_ns - height))

    def given_to(self, holder: str) -> dict[str, ImageContents]:
        """Return the images that the attempt `holder` has been granted access to, by name."""
        return {hold.name: hold.contents for hold in _holds_in(self._holds / holder) if hold.is_given}

    def release(self, holder: str) -> None:
        """Stop protecting the images of the attempt `holder` from eviction."""
        (self._holds / holder).unlink(missing_ok=True)

    def holders(self) -> list[str]:
        """Return the ids of this agent's attempts that currently protect images from eviction."""
        return [file.name for file in _listed(self._holds)]

    def evict(self, *, bytes_max: int, used_since: float) -> None:
        """Evict layers that no attempt uses, by moving them to the garbage directory.

        Layers last used before `used_since` are evicted. So are the least recently used ones, until the rest total at
        most `bytes_max`. The store must be `locked`. This works on a full disk.
        """
        held = self._held_keys()
        evictable = []
        for key in {entry.name.removesuffix(".json") for entry in _listed(self.layers)} - held:
            if (record := self._record(key)) is None:
                self._discard(key)
            else:
                used_ns = (self.layers / f"{key}.json").stat().st_mtime_ns
                evictable.append((used_ns, key, record.disk_bytes))
        kept_bytes = 0
        for used_ns, key, disk_bytes in sorted(evictable, reverse=True):  # most recently used first
            kept_bytes += disk_bytes
            if kept_bytes > bytes_max or used_ns < used_since * 1e9:
                self._discard(key)
        self._forget_incomplete_images()

    def _forget_incomplete_images(self) -> None:
        """Delete the name records of images that have lost a layer."""
        keys = {entry.name for entry in _listed(self.layers)}
        for file in _listed(self._names):
            named = _load(NameRecord, file)
            if named is None or not keys.issuperset(map(key_of, named.contents.layers)):
                file.unlink()

    def unheld(self) -> dict[str, int]:
        """Return when each layer was last used, in nanoseconds, omitting layers that an attempt is using.

        The store must be `locked`.
        """
        held = self._held_keys()
        return {file.stem: file.stat().st_mtime_ns for file in self.layers.glob("*.json") if file.stem not in held}

    def evict_layer(self, key: str) -> list[Path]:
        """Evict an image layer by moving its directory to the trash, and return all trash directories for the caller to
        delete.

        If an attempt is using the layer, do nothing and return an empty list. The caller must hold the lock from
        `locked`.
        """
        if key in self._held_keys():
            return []
        self._discard(key)
        return self.rubbish()

    def rubbish(self) -> list[Path]:
        """Return the directories that are waiting to be deleted, such as evicted layers and abandoned downloads.

        The caller must hold the lock from `locked` for this call, but may delete the directories after releasing it.
        """
        found = []
        for place in _listed(self._work):
            with suppress(FileNotFoundError), _opened(place) as fd:  # another process may be removing it
                if try_lock(fd):
                    found.append(place)
        return found

    def unsynced(self, *, made_before: float) -> dict[str, float]:
        """Return the creation time of each layer that is not yet synced to disk, by key.

        Such layers would be invalid after a reboot.
        """
        records = {file.stem: self._record(file.stem) for file in self.layers.glob("*.json")}
        made_at = {}
        for key, record in records.items():
            if record and record.unsynced_boot != _SYNCED and record.made_at < made_before:
                made_at[key] = record.made_at
        return made_at

    def mark_synced(self, layers: dict[str, float]) -> None:
        """Record that `layers` have been flushed to disk, so that they remain valid after a reboot.

        The caller must get `layers` from `unsynced`, then sync the file system, and then call this while holding the
        lock from `locked`.
        """
        for key, made_at in layers.items():
            if (record := self._record(key)) is not None and record.made_at == made_at:
                file = self.layers / f"{key}.json"
                used_ns = file.stat().st_mtime_ns
                self._save(file, record.model_copy(update={"unsynced_boot": _SYNCED}))
                os.utime(file, ns=(used_ns, used_ns))

    def _record(self, key: str) -> LayerRecord | None:
        record = _load(LayerRecord, self.layers / f"{key}.json")
        if record is None:
            return None
        if record.unsynced_boot not in {_SYNCED, self._boot}:  # a reboot may have lost some of its files
            return None
        return record if is_dir(self.layers / key) else None

    def _held_keys(self) -> set[str]:
        held: set[str] = set()
        for link in _listed(self._holders):
            if not exists(link):  # that agent's data directory was deleted
                link.unlink()
            for file in _listed(link):
                held.update(key_of(layer) for hold in _holds_in(file) for layer in hold.contents.layers)
        return held

    def _discard(self, key: str) -> None:
        (self.layers / f"{key}.json").unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            (self.layers / key).rename(self._work / new_id())

    def _save(self, file: Path, record: Model) -> None:
        draft = self._root / "draft"
        draft.write_text(record.model_dump_json(), encoding="utf-8")
        draft.replace(file)


def key_of(layer: ImageLayer) -> str:
    """Return the name of a layer's directory.

    It is short, because the names of all an image's layers must share 4,096 bytes of mount options.
    """
    hex_digest = layer.diff_id.partition(":")[2]
    return hex_digest[:20]


def overlay_layer_keys(layers: Sequence[ImageLayer], hiding: Collection[str]) -> tuple[str, ...]:
    """Return the layer keys for an overlay mount, topmost first.

    `hiding` contains the keys of opaque layers, which hide everything below them, so the result ends at the first of
    these. Overlayfs rejects duplicate directories. Only the upper copy of a repeated layer is used, since it hides the
    lower one completely.
    """
    keys = tuple(dict.fromkeys(key_of(layer) for layer in reversed(layers)))
    for index, key in enumerate(keys):
        if key in hiding:
            return keys[: index + 1]
    return keys


def _hashed(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()


def _load[Record: Model](kind: type[Record], file: Path) -> Record | None:
    try:
        return kind.model_validate_json(file.read_bytes())
    except FileNotFoundError, InvalidValueError:  # a power loss may leave the file empty
        return None


def _holds_in(file: Path) -> list[_Hold]:
    holds = []
    with suppress(FileNotFoundError):
        for line in filter(None, file.read_bytes().split(b"\n")):
            with suppress(InvalidValueError):
                holds.append(_Hold.model_validate_json(line))
    return holds


def _listed(directory: Path) -> list[Path]:
    try:
        return list(directory.iterdir())
    except FileNotFoundError:
        return []


@contextmanager
def _opened(directory: Path) -> Iterator[int]:
    fd = os.open(directory, os.O_RDONLY)
    try:
        yield fd
    finally:
        os.close(fd)
