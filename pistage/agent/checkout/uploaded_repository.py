"""Builds the `.git` directory of one repository in the working tree that `pistage run --remote` has uploaded.

The upload is untrusted. The only uploaded files that Git reads are the packs, just as in a fetch from a server. The
agent chooses their file names and their directory.

Repository 0 is the main one, and the others are submodules. Besides the working files, the upload has these files for
each repository (see `pistage.wire.uploaded_tree`):

- `listing` maps the path of each working file to a "row", such as `100644 blob ID`. It becomes Git's index, so all
  working files are staged.
- `committed` has the rows in which HEAD differs from the listing, as in a submodule with edits.
- `refs-DEPTH` and `pack-DEPTH` have the refs and Git objects for a history of that depth.

The packs omit the objects that can be computed from the working files and listings. The agent rebuilds those in a pack
of its own.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping
from pathlib import Path

from pistage.agent.checkout.files import CheckoutFiles, FilePart, parts_of
from pistage.agent.checkout.git_formats import GitPackWriter, write_index
from pistage.agent.checkout.history import CheckoutRepository, add_history
from pistage.background import run_in_thread
from pistage.core.plans.git import Checkout, GitFacts
from pistage.git.history import History, is_commit_name
from pistage.git.objects import Listing, id_in, is_valid_listing, parse_listing, row_of, tree_objects, with_difference
from pistage.git.program import run_git
from pistage.git.working_files import LINK, SUBMODULE
from pistage.value import replace
from pistage.wire.uploaded_tree import (
    FILES,
    LFS_CONTENTS,
    LISTING,
    LISTING_BYTES_MAX,
    TreeManifest,
    damaged_tree,
    git_file,
)

_FULL_HISTORY = 0  # the depth of a history that is not shallow


class RepositoryBuilder:
    """Builds `.git` for the repository `number` of a manifest, with the shortest history that `checkout` allows.

    The upload offers histories of increasing depth, for example of 1 commit, of 50 commits, and the full history. Each
    history has a pack with only the objects that the shorter histories lack. A checkout of depth 20 therefore needs the
    packs of depths 1 and 50. `is_short` is true if even the longest history is not deep enough.

    The methods raise PistageError if the upload is malformed. They can also raise ExecutionError and OSError.
    """

    def __init__(self, manifest: TreeManifest, number: int, checkout: Checkout) -> None:
        self._manifest = manifest
        self._number = number
        self._is_main = number == 0
        self._has_submodules = checkout.has_submodules
        self._repository = manifest.repositories[number]
        self._prefix = os.fsdecode(self._repository.prefix)
        self._algorithm = "sha256" if self._repository.is_sha256 else "sha1"
        # Take the histories from the shortest up to the first that is deep enough.
        self._histories = []
        for history in self._repository.histories:
            self._histories.append(history)
            self.is_short = not _is_deep_enough(history.depth, wanted=checkout.depth)
            if not self.is_short:
                break

    @property
    def paths(self) -> list[str]:
        """Return the files of the upload that `add_to` reads, apart from the working files.

        The upload may lack some of the listed packs, because a history that adds no objects has none.
        """
        names = (LISTING, "committed", f"refs-{self._histories[-1].depth}")
        return [*(git_file(self._number, name) for name in names), *self._pack_paths]

    async def add_to(
        self, files: CheckoutFiles, parts: Mapping[str, FilePart], git: GitFacts, *, timeout_s: float
    ) -> None:
        """Add `.git` to `files`, the checkout that is being assembled, which has the working files already.

        `parts` maps each path in the upload to the place of its content in a scratch file, which `parts_of` reads.
        """
        directory = Path(tempfile.mkdtemp(dir=files.scratch))
        uploaded_packs = [path for path in self._pack_paths if path in parts]
        for number, path in enumerate(uploaded_packs):
            name = f"pack-uploaded-{number}.pack"
            await run_in_thread(_copy, parts[path], directory / name)
            # Git must not find a repository that happens to contain the agent's data directory.
            variables = {"GIT_CEILING_DIRECTORIES": str(files.scratch)}
            words = ("index-pack", f"--object-format={self._algorithm}", name)
            await run_git(directory, *words, variables=variables, timeout_s=timeout_s)
        await run_in_thread(self._assemble, files, parts, git, directory)

    @property
    def _pack_paths(self) -> list[str]:
        return list(dict.fromkeys(git_file(self._number, f"pack-{one.depth}") for one in self._histories))

    def _assemble(self, files: CheckoutFiles, parts: Mapping[str, FilePart], git: GitFacts, directory: Path) -> None:
        """Write the rebuilt pack and the index to `directory`, and add its contents to `files` as `.git`."""
        listing = self._read_listing(parts)
        staged_tree_id = self._rebuild_pack(files, parts, listing, directory)
        write_index(directory / "index", listing, self._algorithm)
        history = History(
            commit=self._repository.commit,
            refs=self._read_refs(parts),
            boundary=self._histories[-1].boundary,  # the commits whose parents a shallow history leaves out
            staged=staged_tree_id,
        )
        add_history(files, history, directory, self._checkout_repository(git), self._submodule_urls())
        # The Git LFS files whose content was uploaded also go into `.git/lfs/objects`.
        lfs = [path for path in map(os.fsdecode, listing) if f"{LFS_CONTENTS}{self._prefix}{path}" in parts]
        files.add_lfs_objects(self._prefix, lfs)

    def _rebuild_pack(
        self, files: CheckoutFiles, parts: Mapping[str, FilePart], listing: Listing, directory: Path
    ) -> str:
        """Write a pack with the objects that the upload omits, and return the id of the staged tree."""
        with (directory / "pack-rebuilt.pack").open("w+b") as file:
            pack = GitPackWriter(file, self._algorithm)
            self._add_blobs(pack, files, parts, listing)
            staged_tree_id = self._add_trees(pack, listing)
            head_difference = parse_listing(self._read(parts, "committed"))
            if head_difference:
                head_listing = with_difference(listing, head_difference)
                self._check_listing(head_listing)
                self._add_trees(pack, head_listing)
            (directory / "pack-rebuilt.idx").write_bytes(pack.finish())
        return staged_tree_id

    def _checkout_repository(self, git: GitFacts) -> CheckoutRepository:
        repository = CheckoutRepository(prefix=self._prefix, url=os.fsdecode(self._repository.url))
        if self._is_main:
            return replace(repository, branch=git.branch, default_branch=git.default_branch)
        return repository

    def _submodule_urls(self) -> dict[str, str]:
        submodules = self._repository.submodules if self._has_submodules else ()
        return {os.fsdecode(name): os.fsdecode(url) for name, url in submodules}

    def _read_listing(self, parts: Mapping[str, FilePart]) -> Listing:
        """Return the listing of the staged files, in which each uploaded submodule has its commit from the manifest."""
        listing = parse_listing(self._read(parts, LISTING))
        submodules = self._manifest.repositories[1:] if self._is_main else ()
        for submodule in submodules:
            path = submodule.prefix.removesuffix(b"/")
            if submodule.commit and path in listing:
                listing[path] = row_of(SUBMODULE.encode(), submodule.commit.encode())
        self._check_listing(listing)
        return listing

    def _check_listing(self, listing: Listing) -> None:
        if not is_valid_listing(listing, self._algorithm):
            raise damaged_tree("a listing is malformed")

    def _add_blobs(
        self, pack: GitPackWriter, files: CheckoutFiles, parts: Mapping[str, FilePart], listing: Listing
    ) -> None:
        """Add a blob for each working file whose content is the same as in Git.

        A file can differ from its blob, for example if Git converts its line endings. `pack.add` skips such a file,
        because it does not hash to the listed id. Its blob is in the uploaded packs.
        """
        for name, row in listing.items():
            if (entry := files.entry_at(self._prefix + os.fsdecode(name))) is None:
                raise damaged_tree("a listing has a path without a file")
            if row.startswith(LINK.encode()):
                target = os.fsencode(entry.target)
                pack.add(id_in(row), b"blob", len(target), [target])
            elif (part := parts.get(FILES + entry.path)) is not None:
                pack.add(id_in(row), b"blob", part.size, parts_of(part))

    def _add_trees(self, pack: GitPackWriter, listing: Listing) -> str:
        """Add the trees of a listing, and return the id of its root."""
        trees = tree_objects(listing, self._algorithm)
        for name, content in trees.items():
            pack.add(name, b"tree", len(content), [content])
        return next(reversed(trees)).decode()  # the root comes last

    def _read_refs(self, parts: Mapping[str, FilePart]) -> dict[str, str]:
        """Return the object id of each ref, from uploaded lines of the form "ID NAME"."""
        lines = os.fsdecode(self._read(parts, f"refs-{self._histories[-1].depth}")).split("\n")[:-1]
        refs = {ref: object_id for object_id, _, ref in (line.partition(" ") for line in lines)}
        if not all(map(is_commit_name, refs.values())):
            raise damaged_tree("a ref is malformed")
        return refs

    def _read(self, parts: Mapping[str, FilePart], name: str) -> bytes:
        return read_small_file(parts, git_file(self._number, name))


def read_small_file(parts: Mapping[str, FilePart], path: str) -> bytes:
    """Return the content of a downloaded file that describes the tree. This call blocks."""
    if path not in parts or parts[path].size > LISTING_BYTES_MAX:
        raise damaged_tree(f"{path} is missing or too long")
    return b"".join(parts_of(parts[path]))


def _is_deep_enough(depth: int, *, wanted: int) -> bool:
    if depth == _FULL_HISTORY:
        return True
    return wanted != _FULL_HISTORY and depth >= wanted


def _copy(part: FilePart, target: Path) -> None:
    with target.open("xb") as file:
        file.writelines(parts_of(part))
