"""Reads images in place from `docker save` archives and from OCI layouts, which may be directories or tar files."""

from __future__ import annotations

import asyncio
import os
import posixpath
import tarfile
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.documents import (
    BlobDescriptor,
    ImageContents,
    ImageLayer,
    ImageManifest,
    ImagePlatform,
    RegistryError,
    digest_of,
    read_contents,
    read_document,
    resolve_manifest,
    verified,
)
from pistage.agent.runtimes.common.registry.image_files import WriteChunk
from pistage.agent.runtimes.common.registry.references import ImageReference, parse_reference
from pistage.background import run_in_thread
from pistage.core import limits
from pistage.validation import Model
from pistage.value import field

_SAVED = "manifest.json"  # lists the images of a `docker save` archive
_INDEX = "index.json"  # lists the images of an OCI layout
_DOCUMENT_BYTES_MAX: Final = 4 * limits.MIB
_MEMBERS_MAX: Final = 200_000  # further files of a tar archive are ignored
_PIECE_BYTES: Final = limits.MIB
_FIRST_IMAGE: Final = None  # used in place of a reference, to select the first image of an archive


class ImageArchives:
    """The archives in the `image_archives` setting. An archive is read again when it changes."""

    def __init__(self, paths: Sequence[Path], platform: ImagePlatform) -> None:
        self._paths = paths
        self._platform = platform
        self._read: dict[Path, tuple[tuple[int, ...], ImageArchive]] = {}  # each archive with its `_stamp_of`
        self._lock = asyncio.Lock()

    async def find(self, reference: ImageReference) -> tuple[ImageContents, ImageArchive] | None:
        """Return an image's contents and the first archive that has it, or None.

        Raise `RegistryError` if an archive is unreadable, because it might contain the image.
        """
        for path in self._paths:
            try:
                archive = await self._archive(path)
                if (contents := await archive.contents(reference, self._platform)) is not None:
                    return contents, archive
            except (OSError, RegistryError) as error:
                why = error.strerror if isinstance(error, OSError) else error
                raise RegistryError(f"{path} of the agent's image_archives cannot be read: {why}") from None
        return None

    async def _archive(self, path: Path) -> ImageArchive:
        async with self._lock:
            stamp = _stamp_of(path)
            if path in self._read:
                cached_stamp, cached_archive = self._read[path]
                if cached_stamp == stamp:
                    return cached_archive
            archive = await run_in_thread(ImageArchive, path)
            self._read[path] = (stamp, archive)
            return archive


class ImageArchive:
    """One image archive, usable as a `LayerSource`. The constructor reads its table of contents.

    A member is a file in the archive. An entry is an item in the table of contents: a `_Saved` in a `docker save`
    archive, or a `BlobDescriptor` in an OCI layout.
    """

    origin = ""  # a `LayerSource` with an empty origin is trusted, unlike a registry

    def __init__(self, path: Path) -> None:
        self._path = path
        # The offset and size of each member of a tar file. None if the archive is a directory.
        self._members = None if path.is_dir() else _members_of(path)
        # The configuration of each image that `contents` has returned, by image id.
        self.configurations: dict[str, bytes] = {}
        self._contents: dict[ImageReference | None, ImageContents] = {}
        self._members_of_layers: dict[ImageLayer, str] = {}
        # The entries of each image name. The archive's first entry is also listed under `_FIRST_IMAGE`.
        self._entries: dict[ImageReference | None, list[_Saved | BlobDescriptor]] = {}
        if self._members is not None and _SAVED in self._members:
            for saved in read_document(list[_Saved], _SAVED, self._read(_SAVED)):
                self._add_entry(saved, saved.RepoTags or ())
        else:
            for listed in read_document(ImageManifest, _INDEX, self._read(_INDEX)).manifests or ():
                self._add_entry(listed, _names_of(listed, path))

    async def contents(self, reference: ImageReference | None, platform: ImagePlatform) -> ImageContents | None:
        """Return the configuration and layer list of an image in the archive, or None if there is no such image.

        Without a `reference`, return the first image.
        """
        if reference not in self._contents and reference in self._entries:
            entry = self._entries[reference][0]
            if isinstance(entry, _Saved):
                contents, configuration, members = await self._read_saved_image(entry)
            else:
                contents, configuration, members = await self._read_oci_image(self._entries[reference], platform)
            self.configurations[contents.id] = configuration
            self._members_of_layers.update(zip(contents.layers, members, strict=True))
            self._contents[reference] = contents
        return self._contents.get(reference)

    async def _read_saved_image(self, entry: _Saved) -> tuple[ImageContents, bytes, list[str]]:
        """Read an image of `docker save`. Return its contents, its configuration, and the member of each layer."""
        members = entry.Layers or []
        configuration = await run_in_thread(self._read, entry.configuration)
        blobs = [("", self._size_of(member)) for member in members]  # this format lists no layer digests
        return read_contents(configuration, digest_of(configuration), blobs), configuration, members

    async def _read_oci_image(
        self, entries: Sequence[_Saved | BlobDescriptor], platform: ImagePlatform
    ) -> tuple[ImageContents, bytes, list[str]]:
        """Read an image of an OCI layout. Return its contents, its configuration, and the member of each layer."""
        listed = {one.digest: one for one in entries if isinstance(one, BlobDescriptor)}
        if len(listed) == 1:
            [top_digest] = listed
            top = await self.read_blob(top_digest)
        else:  # several entries under one name are the image's platforms, so combine them into an index to choose from
            top = ImageManifest(manifests=[*listed.values()]).model_dump_json().encode()
            top_digest = digest_of(top)
        manifest = await resolve_manifest(top, platform, self.read_blob)
        blobs: list[tuple[str, int]] = []  # the digest and size of each layer
        members = []
        for layer in manifest.layers or ():
            member = _member_of(layer.digest)
            blobs.append((layer.digest, layer.size or self._size_of(member)))
            members.append(member)
        configuration = await self.read_blob(manifest.configuration().digest)
        return read_contents(configuration, top_digest, blobs), configuration, members

    async def offers(self, layer: ImageLayer) -> bool:
        return True

    async def send(self, layer: ImageLayer, write: WriteChunk) -> None:
        await self._send(self._members_of_layers[layer], write)

    async def send_blob(self, digest: str, write: WriteChunk) -> None:
        """Pass a blob of an OCI layout to `write`, without verifying it."""
        await self._send(_member_of(digest), write)

    async def _send(self, member: str, write: WriteChunk) -> None:
        try:
            file, start, size = self._locate(member)
            for done in range(0, size, _PIECE_BYTES):
                piece_size = min(_PIECE_BYTES, size - done)
                await write(await run_in_thread(_piece_of, file, start + done, piece_size))
        except OSError as error:
            raise RegistryError(f"{self._path} cannot be read: {error.strerror}") from None

    def _add_entry(self, entry: _Saved | BlobDescriptor, names: Sequence[str]) -> None:
        self._entries.setdefault(_FIRST_IMAGE, [entry])
        for name in names:
            with suppress(ExecutionError):  # skip invalid names, which can never be requested
                self._entries.setdefault(parse_reference(name), []).append(entry)

    async def read_blob(self, digest: str) -> bytes:
        """Return a verified manifest or configuration of an OCI layout."""
        return verified(await run_in_thread(self._read, _member_of(digest)), digest)

    def _read(self, member: str) -> bytes:
        file, start, size = self._locate(member)
        if size > _DOCUMENT_BYTES_MAX:
            raise RegistryError(f"its {member[:100]!r} is larger than {_DOCUMENT_BYTES_MAX // limits.MIB} MiB")
        return _piece_of(file, start, size)

    def _size_of(self, member: str) -> int:
        _file, _start, size = self._locate(member)
        return size

    def _locate(self, member: str) -> tuple[Path, int, int]:
        """Locate the data of a member of an image archive, and return the file path, offset and size.

        The archive is a tar file or a directory. For a directory, `member` is used directly as a path. That is safe,
        because this module builds the member names.
        """
        with suppress(KeyError, FileNotFoundError):
            if self._members is None:
                return self._path / member, 0, (self._path / member).stat().st_size
            offset, size = self._members[posixpath.normpath(member)]
            return self._path, offset, size
        raise RegistryError(f"it has no {member[:100]!r}")


def _stamp_of(path: Path) -> tuple[int, ...]:
    """Return a value that changes when the archive is modified or replaced."""
    found = (path / _INDEX if path.is_dir() else path).stat()
    return found.st_ino, found.st_size, found.st_ctime_ns


def _members_of(path: Path) -> dict[str, tuple[int, int]]:
    """Return the offset and size of each file in a tar archive.

    Links are resolved, because `docker save` stores a repeated layer as a link.
    """
    try:
        with tarfile.open(path, "r:") as archive:
            members = {posixpath.normpath(member.name): member for member in islice(archive, _MEMBERS_MAX)}
    except (tarfile.TarError, ValueError):
        raise RegistryError("it is not a complete tar archive; if it is compressed, decompress it") from None
    places = {name: (member.offset_data, member.size) for name, member in members.items() if member.isreg()}
    for name, member in members.items():
        # A symbolic link is relative to its directory, and a hard link to the root of the archive.
        base = posixpath.dirname(name) if member.issym() else ""
        target = posixpath.normpath(posixpath.join(base, member.linkname))
        if member.linkname and target in places:
            places[name] = places[target]
    return places


def _piece_of(file: Path, start: int, size: int) -> bytes:
    with file.open("rb", buffering=0) as opened:
        return os.pread(opened.fileno(), size, start)


def _member_of(digest: str) -> str:
    return f"blobs/{digest.replace(':', '/')}"


def _names_of(listed: BlobDescriptor, path: Path) -> list[str]:
    """Return the names under which an OCI index entry can be requested.

    Tools record either a full name or only a tag. For a bare tag, the archive's file name serves as the repository.
    """
    notes = listed.annotations or {}
    name = notes.get("io.containerd.image.name") or notes.get("org.opencontainers.image.ref.name") or "latest"
    if "/" not in name and ":" not in name:
        name = f"{path.name.removesuffix('.tar')}:{name}"
    repository, colon, tag = name.rpartition(":")
    has_tag = bool(colon) and "/" not in tag  # in `host:5000/app`, the colon precedes a port
    untagged = repository if has_tag else name
    return [name, f"{name}@{listed.digest}", f"{untagged}@{listed.digest}"]


class _Saved(Model):
    """One image in the manifest.json of `docker save`. `configuration` and `Layers` are the names of members."""

    configuration: str = field(name="Config")
    RepoTags: list[str] | None = None
    Layers: list[str] | None = None
