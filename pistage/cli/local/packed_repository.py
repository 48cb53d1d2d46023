"""Packs one repository of a working tree: its files, its listing, and what the agent needs to build `.git`."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

from pistage.background import run_in_thread
from pistage.cli.local.packed_files import BlobMatch, ScannedFile, TreeChangedError, scan_file, size_of
from pistage.cli.local.packed_history import WrittenPack, objects_of, shared_history, write_pack
from pistage.core.paths.display import display_path
from pistage.core.repositories.submodule_urls import public_url, submodule_url
from pistage.errors import Code, PistageError
from pistage.git.history import History
from pistage.git.local_repository import LocalRepository, LocalSubmodules, describe_gaps
from pistage.git.objects import Listing, difference, id_in, object_id, parse_listing, row_of, tree_objects
from pistage.git.working_files import (
    LINK,
    SUBMODULE,
    WorkingFile,
    colliding_paths,
    is_link_target,
    list_tree,
    working_files,
)
from pistage.value import Frozen
from pistage.wire.uploaded_tree import UploadedHistory, UploadedRepository

_SPECIAL: Final = (LINK, SUBMODULE)


class WantedRepository(Frozen):
    """Says which repository to pack, and what the run's tasks need of it."""

    prefix: str
    commit: str
    remote_name: str
    depths: frozenset[int]
    has_submodules: bool
    has_lfs: bool


class PackedHistory(Frozen):
    """The history for one depth, and the objects that no shorter history has."""

    depth: int
    history: History
    pack: WrittenPack | None


class PackedRepository(Frozen):
    """What is sent of one repository. Paths are relative to it, and `committed` turns `listing` into HEAD's."""

    described: UploadedRepository
    listing: Listing
    committed: Listing
    files: Mapping[str, ScannedFile]
    links: Mapping[str, bytes]
    lfs: Collection[str]
    untracked: Mapping[str, int]
    histories: tuple[PackedHistory, ...]
    submodules: LocalSubmodules
    warnings: tuple[str, ...]


async def pack_repository(
    repository: LocalRepository, wanted: WantedRepository, scratch: Path, check_sizes: Callable[[dict[str, int]], None]
) -> PackedRepository:
    """Pack a repository with the help of the empty directory `scratch`. `check_sizes` is called before any reading."""
    listed = await list_tree(repository.git)
    found = await run_in_thread(lambda: {one.path: one for one in working_files(repository.top, listed)})
    sizes = await run_in_thread(_sizes, repository.top, found.values())
    check_sizes({wanted.prefix + path: size for path, size in sizes.items()})
    await repository.stage(scratch, listed, found.keys(), writes_blobs=False)
    algorithm = (await repository.git("rev-parse", "--show-object-format")).decode().strip()
    head = parse_listing(await repository.git("ls-tree", "-r", "-z", wanted.commit)) if wanted.commit else {}
    staged = _StagedFiles(repository, algorithm, sizes)
    await staged.scan(head)
    links = staged.checked_links(found)
    histories = await _pack_histories(repository, wanted, staged, head, scratch)
    submodules = await repository.submodules(listed, found.keys()) if wanted.has_submodules else LocalSubmodules()
    warnings = describe_gaps(
        wanted.prefix,
        listed,
        found.keys(),
        colliding=await run_in_thread(colliding_paths, repository.top, found),
        unfetched=submodules.unfetched,
        pointers=staged.pointers() if wanted.has_lfs else (),
        is_short=histories[-1].history.is_short,
    )
    return PackedRepository(
        described=await _describe(repository, wanted, algorithm, histories, submodules),
        listing=staged.listing,
        committed=difference(staged.listing, head) if wanted.commit else {},
        files=staged.files,
        links=links,
        lfs=staged.lfs,
        untracked={path: sizes.get(path, 0) for path in found if path in listed.others},
        histories=histories,
        submodules=submodules,
        warnings=tuple(warnings),
    )


class _StagedFiles:
    """Finds the listing of the staged files, and makes sure that it describes the contents that will be sent."""

    def __init__(self, repository: LocalRepository, algorithm: str, sizes: Mapping[str, int]) -> None:
        self._repository = repository
        self._sizes = sizes
        self._with_crlf: Collection[str] = ()
        self.algorithm = algorithm
        self.listing: Listing = {}
        self.lfs: Collection[str] = ()
        self.files: dict[str, ScannedFile] = {}

    async def scan(self, head: Listing) -> None:
        """Read each file once. Git reads one again only if its blob is neither rebuilt from it nor in `head`."""
        self.lfs = set(await self._repository.paths_with("filter=lfs"))
        self._with_crlf = set(await self._repository.paths_with("eol=crlf"))
        await self._list()
        self.files = await run_in_thread(self._scan, self._sizes)
        if not (unsure := [path for path in self.files if not self._is_settled(path, head)]):
            return
        # An entry without times makes Git read the file and store its blob. A later change fails the checksum.
        rows = b"".join(b"%s\t%s\0" % (self._row(path), os.fsencode(path)) for path in unsure)
        await self._repository.git("update-index", "-z", "--index-info", stdin=rows)
        await self._repository.update_index(unsure, "--add", "--remove")
        await self._list()
        again = await run_in_thread(self._scan, unsure)
        self.files |= {path: one for path, one in again.items() if one.match is not BlobMatch.UNKNOWN}

    def checked_links(self, found: Mapping[str, WorkingFile]) -> dict[str, bytes]:
        """Return the target of each link, after checking that the listing agrees with all that was `found`."""
        links = {}
        for path, mode, written in found.values():
            row = self._row(path)
            listed_mode = row[: len(mode)].decode()
            if listed_mode != mode and (mode in _SPECIAL or listed_mode in _SPECIAL):
                raise self._changed(path)
            if mode == LINK:
                links[path] = self._checked_target(path, written)
        return links

    def pointers(self) -> list[str]:
        """Return the LFS files whose contents were not fetched."""
        return [path for path in self.lfs if path in self.files and self.files[path].is_pointer]

    def rebuilt(self, head: Listing) -> set[bytes]:
        """Return the ids of the blobs and trees that the agent computes from the files and listings."""
        blobs = {id_in(row) for row in self.listing.values() if row.startswith(LINK.encode())}
        blobs |= {id_in(self._row(path)) for path, one in self.files.items() if one.match is BlobMatch.EQUAL}
        trees = set(tree_objects(self.listing, self.algorithm))
        if head != self.listing:
            trees |= tree_objects(head, self.algorithm).keys()
        return blobs | trees

    def converted(self) -> list[bytes]:
        """Return the ids of the staged blobs that differ from their files."""
        return [id_in(self._row(path)) for path, one in self.files.items() if one.match is not BlobMatch.EQUAL]

    async def _list(self) -> None:
        rows = parse_listing(await self._repository.git("ls-files", "-z", "--stage"))
        self.listing = {path: row_of(*row.split()[:2]) for path, row in rows.items()}

    def _scan(self, paths: Iterable[str]) -> dict[str, ScannedFile]:
        top = str(self._repository.top)
        return {
            path: scan_file(
                f"{top}/{path}",
                self._sizes[path],
                id_in(self._row(path)),
                self.algorithm,
                is_lfs=path in self.lfs,
                keeps_cr=path in self._with_crlf,
            )
            for path in paths
        }

    def _is_settled(self, path: str, head: Listing) -> bool:
        match = self.files[path].match
        if match is BlobMatch.CONVERTED:
            return head.get(os.fsencode(path)) == self._row(path)
        return match is BlobMatch.EQUAL

    def _checked_target(self, path: str, written: bytes) -> bytes:
        if not is_link_target(written):
            message = (
                f"Git tracks {display_path(f'{self._repository.top}/{path}')} as a link, but it has no valid target"
            )
            raise PistageError(Code.INVALID, message, hint="restore it, or make it a file with `git rm --cached`")
        # Git converts the separators of a link on Windows, and the line endings of a file that stands for a link.
        for target in (written, written.replace(b"\\", b"/"), written.replace(b"\r\n", b"\n")):
            if object_id(self.algorithm, b"blob", len(target), [target]) == id_in(self._row(path)):
                return target
        raise self._changed(path)

    def _row(self, path: str) -> bytes:
        if (row := self.listing.get(os.fsencode(path))) is None:
            raise self._changed(path)
        return row

    def _changed(self, path: str) -> TreeChangedError:
        return TreeChangedError.of(f"{self._repository.top}/{path}")


def _sizes(top: Path, found: Iterable[WorkingFile]) -> dict[str, int]:
    directory = str(top)
    return {one.path: size_of(f"{directory}/{one.path}") for one in found if one.mode not in _SPECIAL}


async def _pack_histories(
    repository: LocalRepository, wanted: WantedRepository, staged: _StagedFiles, head: Listing, scratch: Path
) -> tuple[PackedHistory, ...]:
    known = await run_in_thread(staged.rebuilt, head)
    converted = staged.converted()
    histories = []
    for depth in sorted(wanted.depths, key=lambda depth: (not depth, depth)):
        history = await shared_history(repository, wanted.commit, depth, wanted.remote_name)
        needed = dict.fromkeys([*await objects_of(repository, history, scratch), *converted])
        new = [name for name in needed if name not in known]
        known.update(new)
        pack = await write_pack(repository, new, staged.algorithm, scratch / f"depth-{depth}") if new else None
        histories.append(PackedHistory(depth=depth, history=history, pack=pack))
    return tuple(histories)


async def _describe(
    repository: LocalRepository,
    wanted: WantedRepository,
    algorithm: str,
    histories: Iterable[PackedHistory],
    submodules: LocalSubmodules,
) -> UploadedRepository:
    origin = public_url(await repository.setting(f"remote.{wanted.remote_name}.url"))
    urls = {one.name: submodule_url(one.url, origin) or _without_login(one.url) for one in submodules.declared}
    return UploadedRepository(
        prefix=os.fsencode(wanted.prefix),
        commit=wanted.commit,
        is_sha256=algorithm == "sha256",
        histories=tuple(UploadedHistory(depth=one.depth, boundary=one.history.boundary) for one in histories),
        url=os.fsencode(origin),
        submodules=tuple((os.fsencode(name), os.fsencode(url)) for name, url in urls.items()),
    )


def _without_login(url: str) -> str:
    return url if url.startswith(("./", "../", "/")) else public_url(url)
