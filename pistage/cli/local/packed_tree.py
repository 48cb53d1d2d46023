"""Packs a working tree for `pistage run --remote`, in the layout of `pistage.wire.uploaded_tree`.

The upload has the same working files that a local run would get, and the Git data to rebuild the repository and its
submodules on an agent. Most files are read in place. Nothing is written to the tree or its repository.

The upload is a list of files ("entries"), whose concatenated contents are cut into blocks. A later upload sends only
the blocks that have changed. A "listing" maps each path in a repository to a row with its Git mode and object id.

The working tree and each of its submodules is a `PackedRepository`, with these fields among others:

- `listing` describes the working files, as if all changes were committed.
- `committed` has the rows in which a submodule's HEAD differs from `listing`, so that the agent can restore its tree.
  The edits of the working tree itself are sent as a commit.
- `described` is the repository's entry in the manifest. Its `prefix` is empty, or a submodule's path and a slash.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Generator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Final

from pistage.agent.files.chunking import lengths_by_path
from pistage.background import run_in_thread
from pistage.cli.local.packed_files import TreeChangedError as TreeChangedError  # noqa: PLC0414 - callers catch it
from pistage.cli.local.packed_history import MergeBase, WrittenPack
from pistage.cli.local.packed_repository import PackedRepository, WantedRepository, pack_repository
from pistage.core import limits
from pistage.core.plans.git import Checkout, GitFacts
from pistage.errors import Code, PistageError
from pistage.git.local_repository import LocalRepository
from pistage.git.objects import Listing, listing_lines, object_id, row_of
from pistage.git.working_files import EXECUTABLE, SUBMODULE
from pistage.wire.bundles import BLOCK_BYTES_MAX, BundleEntry, FileKind
from pistage.wire.uploaded_tree import FILES, LFS_CONTENTS, LISTING, MANIFEST, TreeManifest, git_file

_GIT_S: Final = 600.0
_MAIN_REPOSITORY: Final = 0  # repositories are numbered, and the submodules come after this one
_FULL_HISTORY: Final = 0  # as a checkout depth
# The average block sizes from which `lengths_by_path` chooses. They start small, because even a single edit resends one
# block of the files, one of the listing and some of the history.
_FILE_AVERAGES: Final = (128 * limits.KIB, 256 * limits.KIB, limits.MIB, BLOCK_BYTES_MAX)
_GIT_AVERAGES: Final = (64 * limits.KIB, *_FILE_AVERAGES)

#: Receives the size of each working file that was found so far, and raises an error if they are too large.
CheckSizes = Callable[[Mapping[str, int]], None]
#: Returns the content of one entry, in pieces of any size.
_Source = Callable[[], Iterable[bytes]]


class PackedTree:
    """The `entries` of an uploaded tree in their order, and the `lengths` of the blocks to cut their contents into.

    `untracked` maps the path of each untracked file to its size. `sizes` has the size of every entry, keyed by the name
    to show in messages. `commit` is the HEAD that tasks get.
    """

    def __init__(self, repositories: Sequence[PackedRepository], *, has_submodules: bool, has_lfs: bool) -> None:
        self.commit = repositories[_MAIN_REPOSITORY].described.commit
        self.entries: list[BundleEntry] = []
        self.lengths: list[int] = []
        self.untracked: dict[str, int] = {}
        self.sizes: dict[str, int] = {}
        self.warnings = tuple(warning for repository in repositories for warning in repository.warnings)
        self._sources: dict[str, _Source] = {}
        self._add_from_memory(LISTING, listing_lines(_with_submodule_changes(repositories)))
        manifest = TreeManifest(
            repositories=tuple(repository.described for repository in repositories),
            has_submodules=has_submodules,
            has_lfs=has_lfs,
        )
        self._add_from_memory(MANIFEST, {b"": manifest.pack()})  # a single part, which needs no name
        for number, repository in enumerate(repositories):
            self._add_git_files(number, repository)
        files = [entry for repository in repositories for entry in self._register_working_files(repository)]
        files += [entry for repository in repositories for entry in self._register_lfs_contents(repository)]
        self.entries += files
        self.lengths += lengths_by_path(files, _FILE_AVERAGES)
        self.size = sum(self.lengths)

    async def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> AsyncGenerator[bytes | bytearray]:
        """Yield the contents of `files` in chunks of these `lengths`. Raises TreeChangedError and PistageError."""
        with closing(self._chunks(files, lengths)) as chunks:
            for _ in lengths:
                yield await run_in_thread(next, chunks)

    def _chunks(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Generator[bytearray]:
        with_content = (file for file in files if file.size)
        pieces = (piece for file in with_content for piece in self._sources[file.path]())
        buffer = bytearray()
        with closing(pieces):
            for length in lengths:
                while len(buffer) < length:
                    buffer += next(pieces)
                yield buffer[:length]
                del buffer[:length]

    def _add_git_files(self, number: int, repository: PackedRepository) -> None:
        """Add the files from which the agent rebuilds the `.git` of a repository, for each checkout depth."""
        if number != _MAIN_REPOSITORY:  # the main repository's listing has already been added as the first entry
            self._add_from_memory(git_file(number, LISTING), listing_lines(repository.listing))
        self._add_from_memory(git_file(number, "committed"), listing_lines(repository.committed))
        for packed in repository.histories:
            ref_lines = sorted(os.fsencode(f"{name} {ref}\n") for ref, name in packed.history.refs.items())
            self._add_from_memory(git_file(number, f"refs-{packed.depth}"), {line: line for line in ref_lines})
            if packed.pack is not None:
                path = git_file(number, f"pack-{packed.depth}")
                self._add_in_parts(path, packed.pack.parts, partial(_read_pack, packed.pack))
                shown_name = f"{os.fsdecode(repository.described.prefix)}.git for checkout.depth: {packed.depth}"
                self.sizes[shown_name] = self.sizes.pop(path)

    def _add_from_memory(self, path: str, parts: Mapping[bytes, bytes]) -> None:
        """Add a generated file, given as the contents of its parts by their names."""
        sizes = {name: len(part) for name, part in parts.items()}
        content = b"".join(parts.values())
        self._add_in_parts(path, sizes, lambda: [content])

    def _add_in_parts(self, path: str, parts: Mapping[bytes, int], source: _Source) -> None:
        """Add a file that consists of `parts`, given as names and sizes.

        The parts are cut into blocks as if they were files with those names, so a changed part affects few blocks. For
        example, each line of a listing is a part, named by its path.
        """
        self.entries.append(BundleEntry(path=path, size=sum(parts.values())))
        self.sizes[path] = self.entries[-1].size
        named = [BundleEntry(path=name.decode("latin-1"), size=size) for name, size in parts.items()]
        self.lengths += lengths_by_path(named, _GIT_AVERAGES)
        self._sources[path] = source

    def _register_working_files(self, repository: PackedRepository) -> list[BundleEntry]:
        """Record the sources and sizes of a repository's working files, and return their entries."""
        prefix = os.fsdecode(repository.described.prefix)
        self.untracked |= {prefix + path: size for path, size in repository.untracked.items()}
        entries = []
        for name, row in repository.listing.items():
            path = os.fsdecode(name)
            entry_path = f"{FILES}{prefix}{path}"
            if (file := repository.files.get(path)) is not None:
                mode = 0o755 if row.startswith(EXECUTABLE.encode()) else 0o644
                entries.append(BundleEntry(path=entry_path, mode=mode, size=file.size))
                self._sources[entry_path] = file.pieces
            elif (target := repository.links.get(path)) is not None:
                entries.append(BundleEntry(path=entry_path, kind=FileKind.LINK, mode=0o777, target=os.fsdecode(target)))
            else:  # a submodule
                entries.append(BundleEntry(path=entry_path, kind=FileKind.DIRECTORY, mode=0o755))
            # A working file may have the same name as an internal entry, such as `LISTING`. Their sizes then add up.
            self.sizes[prefix + path] = self.sizes.get(prefix + path, 0) + entries[-1].size
        return entries

    def _register_lfs_contents(self, repository: PackedRepository) -> list[BundleEntry]:
        prefix = os.fsdecode(repository.described.prefix)
        entries = []
        for path, file in sorted(repository.lfs.items()):
            entry_path = f"{LFS_CONTENTS}{prefix}{path}"
            entries.append(BundleEntry(path=entry_path, size=file.size))
            self._sources[entry_path] = file.pieces
            self.sizes[prefix + path] += file.size
        return entries


@asynccontextmanager
async def pack_tree(
    top: Path,
    git: GitFacts,
    checkouts: Collection[Checkout],
    remote_name: str,
    *,
    base: MergeBase | None = None,
    check_sizes: CheckSizes | None = None,
) -> AsyncIterator[PackedTree]:
    """Pack the working tree at `top` for tasks with these `checkouts`. The remote `remote_name` becomes their `origin`.

    Raises TreeChangedError if a file changes meanwhile, and PistageError if Git fails or a file cannot be read.
    """
    with tempfile.TemporaryDirectory(prefix="pistage-", ignore_cleanup_errors=True) as scratch:
        try:
            repositories = await _pack_repositories(
                top, git, checkouts, remote_name, Path(scratch), base=base, check_sizes=check_sizes
            )
        except OSError as error:
            raise PistageError(Code.CONFLICT, f"cannot pack the working tree: {error}") from None
        has_submodules = any(checkout.has_submodules for checkout in checkouts)
        has_lfs = any(checkout.has_lfs for checkout in checkouts)
        yield await run_in_thread(partial(PackedTree, repositories, has_submodules=has_submodules, has_lfs=has_lfs))


async def _pack_repositories(
    top: Path,
    git: GitFacts,
    checkouts: Collection[Checkout],
    remote_name: str,
    scratch: Path,
    *,
    base: MergeBase | None,
    check_sizes: CheckSizes | None,
) -> list[PackedRepository]:
    sizes: dict[str, int] = {}

    def add_sizes(more: Mapping[str, int]) -> None:
        sizes.update(more)
        if check_sizes is not None:
            check_sizes(sizes)

    submodule_depths = frozenset(checkout.depth for checkout in checkouts if checkout.has_submodules)
    describe_repository = partial(
        WantedRepository, has_submodules=bool(submodule_depths), has_lfs=any(checkout.has_lfs for checkout in checkouts)
    )
    main_depths = frozenset(checkout.depth for checkout in checkouts or [Checkout()])
    waiting = [
        describe_repository(prefix="", commit=git.commit, remote_name=remote_name, base=base, depths=main_depths)
    ]
    packed = []
    for number, wanted in enumerate(waiting):  # submodules are appended during the loop
        directory = scratch / str(number)
        directory.mkdir()
        repository = LocalRepository(top / wanted.prefix, _GIT_S)
        packed.append(await pack_repository(repository, wanted, directory, add_sizes))
        submodules = packed[-1].submodules
        for path in submodules.fetched:
            commit = await LocalRepository(repository.top / path, _GIT_S).head()
            depths = submodule_depths if submodules.is_shallow(path) else frozenset({_FULL_HISTORY})
            waiting.append(
                describe_repository(
                    prefix=f"{wanted.prefix}{path}/", commit=commit, remote_name="origin", depths=depths
                )
            )
    return packed


def _with_submodule_changes(repositories: Sequence[PackedRepository]) -> Listing:
    """Return the main repository's listing, with a made-up commit id for each submodule that has uncommitted changes.

    A listing has only a commit id for a submodule, so it would otherwise not reflect an edit inside the submodule. The
    made-up id is a hash of the submodule's recorded id and of the listings of the submodule and its own submodules.
    """
    main, *submodules = repositories
    algorithm = "sha256" if main.described.is_sha256 else "sha1"
    listing = dict(main.listing)
    for path in map(os.fsencode, main.submodules.fetched):
        inside = [submodule for submodule in submodules if submodule.described.prefix.startswith(path + b"/")]
        # `committed` is the difference from HEAD. A repository without commits has no HEAD, and counts as changed.
        if any(submodule.committed or not submodule.described.commit for submodule in inside):
            lines = [listing[path]]
            for submodule in inside:
                lines.append(submodule.described.prefix)
                lines.extend(listing_lines(submodule.listing).values())
            changes = b"".join(lines)
            listing[path] = row_of(SUBMODULE.encode(), object_id(algorithm, b"commit", len(changes), [changes]))
    return listing


def _read_pack(pack: WrittenPack) -> Iterable[bytes]:
    with pack.file.open("rb") as file:
        yield from iter(partial(file.read, limits.MIB), b"")
