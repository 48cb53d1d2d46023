"""Caches each repository's most recent checkout, so that the next checkout writes only changed files."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from pistage.agent.checkout import listing
from pistage.agent.checkout.files import CheckoutFiles, refusal
from pistage.agent.checkout.history import write_history
from pistage.agent.checkout.listing import TreeEntry
from pistage.agent.checkout.mirror import Mirror
from pistage.agent.runtimes.common.file_trees import display_path
from pistage.agent.runtimes.process.tree_removal import remove_tree
from pistage.background import run_concurrently, run_in_thread
from pistage.file_status import is_file
from pistage.git.history import History
from pistage.git.working_files import colliding_paths
from pistage.wire.clock import boot_id
from pistage.wire.git import GitRemote

_POINTER_BYTES_MAX: Final = 1024
#: Matches a Git LFS pointer file, and captures the SHA-256 and the size of the object that it stands for.
_POINTER: Final = re.compile(
    rb"version https://git-lfs\.github\.com/spec/v1\s+oid sha256:([0-9a-f]{64})\s+size (\d+)\s*"
)
_STAMP: Final = "stamp"


class _LfsObject(NamedTuple):
    file: Path  # where the mirror keeps the object; the file's name is the object's SHA-256
    size: int


class LastCheckout:
    """A cached copy of a repository's last checkout, so that the next checkout writes only what changed.

    The directory `tree` contains the files, and the directory `history` contains the data for `.git`. Each directory
    has a stamp file that identifies the inputs from which the directory was built. A stamp is removed during an update,
    and is valid only until the next reboot.
    """

    def __init__(self, mirror: Mirror) -> None:
        self._mirror = mirror
        self._tree = mirror.directory / "tree"
        self._files = self._tree / "files"
        self.history = mirror.directory / "history"
        self._variables = {"GIT_WORK_TREE": str(self._files), "GIT_INDEX_FILE": str(self._tree / "index")}

    async def move_to(self, history: History, entries: Sequence[TreeEntry], *, with_history: bool = True) -> None:
        """Update the agent's cached copy of a repository's files and Git data to the commit and history in `history`.

        `entries` lists the files of that commit. Without `with_history`, only the files are updated.
        """
        writes = [self._write_history(history)] if with_history else []
        await run_concurrently(*writes, self._write_tree(history.commit, entries))

    async def _write_history(self, history: History) -> None:
        stamp = _stamp_of(history)
        is_reusable = await run_in_thread(_begin_update, self.history, stamp)
        if not is_reusable:
            await write_history(self._mirror.git, history, self.history)
        (self.history / _STAMP).write_bytes(stamp)

    async def _write_tree(self, commit: str, entries: Sequence[TreeEntry]) -> None:
        # Git does not rewrite a file when only its attributes, such as line endings, change, so the stamp covers them.
        stamp = _stamp_of([entry for entry in entries if entry.path.endswith(".gitattributes")])
        await run_in_thread(_begin_update, self._tree, stamp)
        self._files.mkdir(exist_ok=True)
        await self._mirror.git("read-tree", "--reset", "-u", commit, variables=self._variables)
        colliding = await run_in_thread(colliding_paths, self._files, [entry.path for entry in entries])
        if colliding:
            names = ", ".join(map(display_path, colliding[:2]))
            raise refusal(f"the agent's file system cannot tell {names} apart: put data_dir on a case-sensitive volume")
        (self._tree / _STAMP).write_bytes(stamp)

    async def lfs_objects(self, remote: GitRemote, commit: str, files: CheckoutFiles) -> Mapping[str, Path]:
        """Fetch any missing LFS objects, and return the object file for each LFS pointer's path."""
        variables = self._variables | {"GIT_LITERAL_PATHSPECS": "0"}
        listed = await self._mirror.git("ls-files", "-z", "--", ":(attr:filter=lfs)", variables=variables)
        pointers = await run_in_thread(self._pointers, os.fsdecode(listed).split("\0")[:-1])
        files.refuse_unless_room(0, sum(lfs_object.size for lfs_object in pointers.values()))
        if missing := await run_in_thread(_missing, pointers):
            # This fetches all objects of the commit. `first_missing` is used only in the error if the fetch fails.
            first_missing = pointers[missing[0]]
            await self._mirror.fetch_lfs(remote, commit, needed=(first_missing.file.name, first_missing.size))
        if missing := await run_in_thread(_missing, pointers):
            raise refusal(f"the server has no LFS object for {display_path(missing[0])}")
        return {path: lfs_object.file for path, lfs_object in pointers.items()}

    def _pointers(self, paths: Sequence[str]) -> dict[str, _LfsObject]:
        """Return the object file and its size for each of `paths` that is a pointer to a non-empty LFS object."""
        pointers = {}
        for path in paths:
            file = self._files / path
            is_small = is_file(file) and file.stat().st_size <= _POINTER_BYTES_MAX
            found = _POINTER.fullmatch(file.read_bytes()) if is_small else None
            if found is None:
                continue
            sha256 = found[1].decode()
            size = int(found[2])
            if size > 0:
                pointers[path] = _LfsObject(self._mirror.lfs_object(sha256), size)
        return pointers

    def add_to(self, files: CheckoutFiles, entries: Sequence[TreeEntry], prefix: str, lfs: Mapping[str, Path]) -> None:
        """Add the files of this cached checkout to a new checkout (`files`), under the directory `prefix`.

        This does blocking I/O.

        `lfs` maps the paths of Git LFS files to their real contents, which are added in place of the pointer files.
        """
        for entry in entries:
            if entry.mode in {listing.DIRECTORY, listing.SUBMODULE}:
                files.add_directory(prefix + entry.path)
            elif entry.mode == listing.LINK:  # the cached copy has a plain file that contains the link's target
                with (self._files / entry.path).open("rb") as file:
                    files.add_link(prefix + entry.path, file.read(8192))
            else:
                source = lfs.get(entry.path) or f"{self._files}/{entry.path}"
                files.add_file(prefix + entry.path, source, is_executable=entry.mode == listing.EXECUTABLE)


def _stamp_of(inputs: object) -> bytes:
    return hashlib.sha256(ascii((boot_id(), inputs)).encode()).digest()


def _begin_update(directory: Path, stamp: bytes) -> bool:
    """Prepare a directory of the cached checkout for an update. Return whether its contents are reusable.

    `stamp` identifies the inputs from which the directory will be built. The contents are reusable if the directory's
    stamp file has the same value. Otherwise the directory is emptied. The stamp file is always removed, and the caller
    must write it again after the update.
    """
    file = directory / _STAMP
    is_same = is_file(file) and file.read_bytes() == stamp
    file.unlink(missing_ok=True)
    if not is_same:
        remove_tree(directory)
        directory.mkdir()
    return is_same


def _missing(pointers: Mapping[str, _LfsObject]) -> list[str]:
    return [path for path, (file, size) in pointers.items() if not is_file(file) or file.stat().st_size != size]
