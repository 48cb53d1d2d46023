"""The directory of images, which several processes of one user may share, and which any of them may leave by kill -9.

    layers/KEY/       a layer's files
    layers/KEY.json   its record, written last and removed first; its time is that of the last use
    names/HASH.json   what a name stood for when it was pulled
    holders/HASH      a link to an agent's directory of holds, which has a file for each attempt
    work/NAME/        a layer that is being unpacked, as long as it is locked; else rubbish

Nothing is synced while a step waits. A record names the boot in which it was made, and counts in no other until `sync`.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import time
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Final, TypeVar

from pistage.agent.directory import has_locked
from pistage.agent.runtimes.common.registry.documents import ImageContents, ImageLayer
from pistage.agent.runtimes.common.registry.references import ImageReference
from pistage.validation import InvalidValueError, Model
from pistage.wire import new_id
from pistage.wire.clock import boot_id

Record = TypeVar("Record", bound=Model)

_LOCK_WAIT_MAX_S, _LOCK_AGAIN_S = 60.0, 0.002
_SOURCES_MAX: Final = 16  # beyond it the oldest is forgotten, and would have to send the layer again


class LayerRecord(Model):
    """A complete layer. `sources` have sent all of it, each as `ORIGIN DIGEST`."""

    diff_id: str
    disk_bytes: int
    hides_all: bool
    sources: tuple[str, ...]
    unsynced_boot: str = ""
    made_at: float = 0.0


class NameRecord(Model):
    """A pulled image. `is_public`: it was pulled without a login."""

    contents: ImageContents
    is_public: bool


class _Hold(Model):
    name: str
    contents: ImageContents
    is_given: bool


class ImageDirectory:
    """The files of the store; its methods raise OSError. `holds` is the directory of this agent's holds."""

    def __init__(self, root: Path, holds: Path) -> None:
        self.layers, self._names = root / "layers", root / "names"
        self._root, self._holders, self._work, self._holds = root, root / "holders", root / "work", holds
        self._boot = boot_id()

    def create(self) -> None:
        """Make what is missing. Layers have setuid programs of strangers, so nobody else may enter."""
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
        """Keep other tasks and processes from changing anything. TimeoutError if one of them is stuck."""
        with _opened(self._root) as fd:
            async with asyncio.timeout(_LOCK_WAIT_MAX_S):
                while not has_locked(fd):  # noqa: ASYNC110 -- another process sets no event
                    await asyncio.sleep(_LOCK_AGAIN_S)
            yield

    def image(self, reference: ImageReference) -> NameRecord | None:
        """What was pulled under this name. Its layers may be gone."""
        return _load(NameRecord, self._names / f"{_hashed(str(reference))}.json")

    def put_image(self, reference: ImageReference, record: NameRecord) -> None:
        """Call it while `locked`."""
        self._save(self._names / f"{_hashed(str(reference))}.json", record)

    def layer(self, layer: ImageLayer) -> LayerRecord | None:
        """The record of a layer, if it is complete."""
        record = self._record(key_of(layer))
        return record if record is not None and record.diff_id == layer.diff_id else None

    def put_layer(self, layer: ImageLayer, files: Path, record: LayerRecord) -> None:
        """Take verified `files` out of a `workplace`, unless the layer is there. Call it while `locked`."""
        key = key_of(layer)
        if (known := self._record(key)) is None:
            self._discard(key)
            files.rename(self.layers / key)
            record = record.model_copy(update={"unsynced_boot": self._boot, "made_at": time.time()})
        elif known.diff_id == layer.diff_id:
            sources = tuple(dict.fromkeys(known.sources + record.sources))[-_SOURCES_MAX:]
            record = known.model_copy(update={"sources": sources})
        else:
            raise FileExistsError(0, f"another layer has the key {key}")
        self._save(self.layers / f"{key}.json", record)

    @asynccontextmanager
    async def workplace(self) -> AsyncIterator[Path]:
        """An empty directory to unpack into. What is left of it at the end is `rubbish`."""
        place = self._work / new_id()
        async with self.locked():
            place.mkdir()
            fd = os.open(place, os.O_RDONLY)
            has_locked(fd)
        try:
            (place / "files").mkdir()
            yield place / "files"
        finally:
            os.close(fd)

    def hold(self, holder: str, name: str, contents: ImageContents, *, is_given: bool) -> None:
        """Keep the layers, also those that are still to come, and count them as used. Call it while `locked`."""
        with (self._holds / holder).open("a", encoding="utf-8") as file:  # a full disk may have cut the last line
            file.write(f"\n{_Hold(name=name, contents=contents, is_given=is_given).model_dump_json()}")
        now_ns = time.time_ns()
        for height, layer in enumerate(contents.layers):  # lower layers go last: other images may want them
            with suppress(FileNotFoundError):
                os.utime(self.layers / f"{key_of(layer)}.json", ns=(now_ns, now_ns - height))

    def given_to(self, holder: str) -> dict[str, ImageContents]:
        """The images that a holder has got, by their names."""
        return {hold.name: hold.contents for hold in _holds_in(self._holds / holder) if hold.is_given}

    def release(self, holder: str) -> None:
        """End the holds of one holder."""
        (self._holds / holder).unlink(missing_ok=True)

    def holders(self) -> list[str]:
        """Those of this agent."""
        return [file.name for file in _listed(self._holds)]

    def evict(self, *, bytes_max: int, used_since: float) -> None:
        """Turn layers that nobody holds into rubbish: the old ones, and the least recently used beyond `bytes_max`.

        Call it while `locked`. It needs no free space.
        """
        held, free = self._held_keys(), []
        for key in {entry.name.removesuffix(".json") for entry in _listed(self.layers)} - held:
            if (record := self._record(key)) is None:
                self._discard(key)
            else:
                free.append(((self.layers / f"{key}.json").stat().st_mtime_ns, key, record.disk_bytes))
        kept_bytes = 0
        for used_ns, key, disk_bytes in sorted(free, reverse=True):
            kept_bytes += disk_bytes
            if kept_bytes > bytes_max or used_ns < used_since * 1e9:
                self._discard(key)
        keys = {entry.name for entry in _listed(self.layers)}
        for file in _listed(self._names):
            named = _load(NameRecord, file)
            if named is None or not keys.issuperset(map(key_of, named.contents.layers)):
                file.unlink()

    def unheld(self) -> dict[str, int]:
        """When the layers that nobody holds were last used, in nanoseconds, by their keys. Call it while `locked`."""
        held = self._held_keys()
        return {file.stem: file.stat().st_mtime_ns for file in self.layers.glob("*.json") if file.stem not in held}

    def evict_layer(self, key: str) -> list[Path]:
        """Turn a layer into rubbish, and return all rubbish; nothing if it is held. Call it while `locked`."""
        if key in self._held_keys():
            return []
        self._discard(key)
        return self.rubbish()

    def rubbish(self) -> list[Path]:
        """What may be removed, at any time from now on. Call it while `locked`."""
        found = []
        for place in _listed(self._work):
            with suppress(FileNotFoundError), _opened(place) as fd:  # another process may be removing it
                if has_locked(fd):
                    found.append(place)
        return found

    def unsynced(self, *, made_before: float) -> dict[str, float]:
        """When the layers were made that would not count after a reboot, by their keys."""
        records = {file.stem: self._record(file.stem) for file in self.layers.glob("*.json")}
        return {
            key: one.made_at for key, one in records.items() if one and one.unsynced_boot and one.made_at < made_before
        }

    def mark_synced(self, layers: dict[str, float]) -> None:
        """For what `unsynced` gave before the file system was synced. Call it while `locked`."""
        for key, made_at in layers.items():
            if (record := self._record(key)) is not None and record.made_at == made_at:
                file = self.layers / f"{key}.json"
                used_ns = file.stat().st_mtime_ns
                self._save(file, record.model_copy(update={"unsynced_boot": ""}))
                os.utime(file, ns=(used_ns, used_ns))

    def _record(self, key: str) -> LayerRecord | None:
        record = _load(LayerRecord, self.layers / f"{key}.json")
        is_complete = record is not None and record.unsynced_boot in {"", self._boot} and (self.layers / key).is_dir()
        return record if is_complete else None

    def _held_keys(self) -> set[str]:
        held: set[str] = set()
        for link in _listed(self._holders):
            if not link.exists():  # that agent's directory is gone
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
    """The name of a layer's directory. It is short, since all of an image must fit the 4,096 bytes of a mount."""
    return layer.diff_id.partition(":")[2][:20]


def stacked(layers: Sequence[ImageLayer], hiding: Collection[str]) -> tuple[str, ...]:
    """The keys for an overlay, topmost first, down to the first that is `hiding` all below it.

    An overlay refuses a directory twice. Nothing of a layer's lower copy would be seen, so the upper one is enough.
    """
    keys = tuple(dict.fromkeys(key_of(layer) for layer in reversed(layers)))
    return next((keys[: index + 1] for index, key in enumerate(keys) if key in hiding), keys)


def _hashed(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()


def _load(kind: type[Record], file: Path) -> Record | None:
    try:
        return kind.model_validate_json(file.read_bytes())
    except (FileNotFoundError, InvalidValueError):  # a loss of power may leave it empty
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
