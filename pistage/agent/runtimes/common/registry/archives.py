"""Reads images in place from `docker save` archives and from OCI layouts, which may be directories or tar files."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.archive_members import ArchiveMembers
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
from pistage.file_status import is_dir
from pistage.validation import Model
from pistage.value import field

_SAVE_MANIFEST = "manifest.json"  # lists the images of a `docker save` archive
_INDEX = "index.json"  # lists the images of an OCI layout
_FIRST_IMAGE: Final = None  # used in place of a reference, to select the first image of an archive


class ImageArchives:
    """The archives in the `image_archives` setting. An archive is read again when it changes."""

    def __init__(self, paths: Sequence[Path], platform: ImagePlatform) -> None:
        self._paths = paths
        self._platform = platform
        self._archives: dict[Path, tuple[tuple[int, ...], ImageArchive]] = {}  # each archive with its `_stamp_of`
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
            if path in self._archives:
                cached_stamp, cached_archive = self._archives[path]
                if cached_stamp == stamp:
                    return cached_archive
            archive = await run_in_thread(ImageArchive, path)
            self._archives[path] = (stamp, archive)
            return archive


class ImageArchive:
    """One image archive, usable as a `LayerSource`. The constructor reads its table of contents.

    A member is a file in the archive. An entry is an item in the table of contents: a `_Saved` in a `docker save`
    archive, or a `BlobDescriptor` in an OCI layout.
    """

    origin = ""  # a `LayerSource` with an empty origin is trusted, unlike a registry

    def __init__(self, path: Path) -> None:
        self._members = ArchiveMembers(path)
        # The configuration of each image that `contents` has returned, by image id.
        self.configurations: dict[str, bytes] = {}
        self._contents: dict[ImageReference | None, ImageContents] = {}
        self._members_of_layers: dict[ImageLayer, str] = {}
        # The entries of each image name. The archive's first entry is also listed under `_FIRST_IMAGE`.
        self._entries: dict[ImageReference | None, list[_Saved | BlobDescriptor]] = {}
        if self._members.is_tar_with(_SAVE_MANIFEST):
            for saved in read_document(list[_Saved], _SAVE_MANIFEST, self._members.read_document(_SAVE_MANIFEST)):
                self._add_entry(saved, saved.RepoTags or ())
        else:
            for listed in read_document(ImageManifest, _INDEX, self._members.read_document(_INDEX)).manifests or ():
                self._add_entry(listed, _names_of(listed, path))

    async def contents(self, reference: ImageReference | None, platform: ImagePlatform) -> ImageContents | None:
        """Return the configuration and layer list of an image in the archive, or None if there is no such image.

        Without a `reference`, return the first image.
        """
        if reference in self._contents or reference not in self._entries:
            return self._contents.get(reference)
        entries = self._entries[reference]
        first_entry = entries[0]
        if isinstance(first_entry, _Saved):
            image = await self._read_saved_image(first_entry)
        else:
            image = await self._read_oci_image(entries, platform)
        self.configurations[image.contents.id] = image.configuration
        self._members_of_layers.update(zip(image.contents.layers, image.layer_members, strict=True))
        self._contents[reference] = image.contents
        return image.contents

    async def offers(self, layer: ImageLayer) -> bool:
        return True

    async def send(self, layer: ImageLayer, write: WriteChunk) -> None:
        await self._members.send(self._members_of_layers[layer], write)

    async def send_blob(self, digest: str, write: WriteChunk) -> None:
        """Pass a blob of an OCI layout to `write`, without verifying it."""
        await self._members.send(_member_of(digest), write)

    async def read_blob(self, digest: str) -> bytes:
        """Return a verified manifest or configuration of an OCI layout."""
        return verified(await run_in_thread(self._members.read_document, _member_of(digest)), digest)

    def _add_entry(self, entry: _Saved | BlobDescriptor, names: Sequence[str]) -> None:
        self._entries.setdefault(_FIRST_IMAGE, [entry])
        for name in names:
            with suppress(ExecutionError):  # skip invalid names, which can never be requested
                self._entries.setdefault(parse_reference(name), []).append(entry)

    async def _read_saved_image(self, entry: _Saved) -> _Image:
        """Read an image of `docker save`."""
        members = entry.Layers or []
        configuration = await run_in_thread(self._members.read_document, entry.configuration)
        blobs = [("", self._members.size_of(member)) for member in members]  # this format lists no layer digests
        return _Image(read_contents(configuration, digest_of(configuration), blobs), configuration, members)

    async def _read_oci_image(self, entries: Sequence[_Saved | BlobDescriptor], platform: ImagePlatform) -> _Image:
        """Read an image of an OCI layout."""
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
            blobs.append((layer.digest, layer.size or self._members.size_of(member)))
            members.append(member)
        configuration = await self.read_blob(manifest.configuration().digest)
        return _Image(read_contents(configuration, top_digest, blobs), configuration, members)


class _Image(NamedTuple):
    contents: ImageContents
    configuration: bytes
    layer_members: list[str]  # the member that holds each of `contents.layers`


def _stamp_of(path: Path) -> tuple[int, ...]:
    """Return a value that changes when the archive is modified or replaced."""
    found = (path / _INDEX if is_dir(path) else path).stat()
    return found.st_ino, found.st_size, found.st_ctime_ns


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
