"""A master's copy of a repository, from which it reads commits. It is a cache: what it lacks is fetched."""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
import shutil
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from pistage.background import run_in_thread, running
from pistage.core import limits
from pistage.core.repositories.commits import DIRECTORY, ENDINGS, IS_A_LINK, refuse_unless_few, unreadable
from pistage.errors import Code, PistageError
from pistage.git.program import GitError, run_git
from pistage.master.repositories.mirror_space import MirrorSpace
from pistage.value import Frozen
from pistage.wire.git import GitRemote

_FETCH_S: Final = 900.0
_MEASURE_EVERY_S: Final = 0.2
_UNUSED_KEPT_S: Final = 30 * 86_400
_CHANGE_BYTES: Final = 250  # on average, of a changed path with its modes and ids
_SUBMODULE_MODE: Final = "160000"
_LINK_MODE: Final = b"120000"
#: With these, all that is fetched lands in objects/pack, and one listing gives the size.
_IN_PACKS: Final = {"fetch.unpackLimit": "1"}
_AUTHOR: Final = re.compile(rb"^author ([^<\n]*)<", re.MULTILINE)


class CommitText(Frozen):
    """What people wrote about a commit."""

    message: str
    author: str


class MasterMirror:
    """A bare repository in `directory`, for one user at a time. Calls raise PistageError, among them GitError."""

    def __init__(
        self, directory: Path, remote: GitRemote, bytes_max: int, free_bytes_min: int, space: MirrorSpace | None = None
    ) -> None:
        self._directory, self._remote, self._space = directory, remote, space
        self._bytes_max, self._free_bytes_min = bytes_max, free_bytes_min

    async def fetch(self, git_ref: str) -> None:
        """Fetch a ref, or a commit by its id. PistageError `too_large` if the repository is, `storage` for the disk."""
        evictions, is_old = await self._make_room(), self._directory.exists()
        try:
            await self._fetch(git_ref)
        except PistageError as refusal:
            # Git may fill the disk between two measurements. Half a pack still shows that.
            has_more_room = refusal.code is not Code.TOO_LARGE and await self._make_room() > evictions
            if refusal.code not in {Code.TOO_LARGE, Code.STORAGE} and await self._is_sound():
                raise
            await self._remove()
            if not (is_old or has_more_room):
                raise
            await self.fetch(git_ref)  # it may have been full of what nobody needs any more

    async def has(self, name: str) -> bool:
        """Whether it has the object with this id."""
        try:
            await self._git("cat-file", "-e", name)
        except GitError:
            return False
        return True

    async def text_of(self, commit: str) -> CommitText | None:
        """The message and the author of a commit; None for another kind of object, which a tag may name."""
        asked = f"{commit}\n".encode()
        found = await self._read("cat-file", "--batch", stdin=asked, output_bytes_max=limits.MIB, may_cut=True)
        line, _, content = found.partition(b"\n")
        if line.endswith(b" missing"):
            raise PistageError(Code.UNAVAILABLE, f"its server has not sent the commit {commit[:10]}")
        if line.split()[1] != b"commit":
            return None
        head, _, message = content.partition(b"\n\n")
        author = found_author[1] if (found_author := _AUTHOR.search(head)) else b""
        if b"\nencoding " in head:
            words = ("log", "--no-walk", "--encoding=UTF-8", "--format=%an%n%B", commit, "--")
            author, _, message = (await self._read(*words, output_bytes_max=limits.MIB, may_cut=True)).partition(b"\n")
        return CommitText(
            message=_text(message, limits.COMMIT_MESSAGE_CHARS_MAX),
            author=_text(author, limits.NAME_CHARS_MAX),
        )

    async def definitions_of(self, commit: str) -> dict[str, bytes]:
        """The definitions of a commit by their paths. PistageError `too_large`."""
        listed = await self._read(
            "ls-tree", "-r", "-l", "-z", commit, "--", f"{DIRECTORY}/", output_bytes_max=limits.MIB
        )
        blobs, sizes, links = [], {}, {}
        for entry in listed.split(b"\0")[:-1]:
            about, _, name = entry.partition(b"\t")
            (mode, kind, blob, size), path = about.split(), name.decode(errors="replace")
            if kind == b"blob" and path.endswith(ENDINGS) and path not in sizes:
                if mode == _LINK_MODE:
                    links[path] = unreadable(IS_A_LINK)
                blobs.append(blob)
                sizes[path] = int(size)
        refuse_unless_few(sizes)
        found = await self._read("cat-file", "--batch=", stdin=b"\n".join(blobs) + b"\n") if blobs else b""
        files, at = {}, 1  # each stands between two line ends
        for path, length in sizes.items():
            files[path], at = found[at : at + length], at + length + 2
        return files | links

    async def list_files(self, commit: str) -> bytes:
        """The output of `git ls-tree -r -z`. PistageError `too_large` for more files than a checkout can have."""
        return await self._git("ls-tree", "-r", "-z", commit, output_bytes_max=limits.BUNDLE_FILES_MAX * _CHANGE_BYTES)

    async def list_earlier_files(self, commit: str, other: str | None) -> bytes:
        """List the files of `commit`, which is fetched if necessary, or those of its merge base with `other`."""
        await self._ensure(commit)
        return await self.list_files(commit if other is None else await self.merge_base(commit, other))

    async def merge_base(self, commit: str, other: str) -> str:
        """Return the best common ancestor of two commits. PistageError if there is none."""
        return (await self._git("merge-base", commit, other)).decode().strip()

    async def changed_paths(self, since: str, commit: str, *, from_merge_base: bool) -> tuple[str, ...] | None:
        """The paths that differ between two commits; None if they are too many, or `since` cannot be had.

        That of a submodule ends in a slash.
        """
        span = f"{since}...{commit}" if from_merge_base else f"{since}..{commit}"
        words = ("diff", "--raw", "--no-renames", "--ignore-submodules=none", "-z", span, "--")
        try:
            await self._ensure(since)
            listed = await self._git(*words, output_bytes_max=limits.CHANGED_PATHS_MAX * _CHANGE_BYTES)
        except PistageError:
            return None
        fields = listed.decode(errors="replace").split("\0")[:-1]
        changes = zip(fields[::2], fields[1::2], strict=True)
        paths = tuple(f"{path}/" if _SUBMODULE_MODE in about[1:].split()[:2] else path for about, path in changes)
        return paths if len(paths) <= limits.CHANGED_PATHS_MAX else None

    async def commits_between(self, since: str, commit: str) -> set[str]:
        """The ids of the commits that `commit` has and `since` has not."""
        await self._ensure(since)
        return set((await self._git("rev-list", f"{since}..{commit}", "--")).decode().split())

    async def ancestor_of(self, commit: str, prefix: str) -> str | None:
        """The one commit in the history of `commit` whose id begins with these hex digits; None if there is none."""
        try:
            found = (await self._git("rev-parse", "--verify", "--quiet", f"{prefix}^{{commit}}")).decode().strip()
            await self._git("merge-base", "--is-ancestor", found, commit)
        except GitError:
            return None
        return found if found.startswith(prefix) else None  # the id of a tag leads to a commit, too

    async def is_ancestor(self, commit: str, of: str) -> bool:
        """Whether `of` is `commit` or descends from it. PistageError unless the mirror has enough of its history."""
        found = await self._git("cat-file", "--batch-check", stdin=f"{commit}\n".encode())
        if not (was_missing := found.endswith(b" missing\n")):
            newest = (await self._git("merge-base", "--independent", commit, of)).decode().split()
            if newest == [of]:
                return True
        if (self._directory / "shallow").exists():
            raise PistageError(Code.UNAVAILABLE, "the mirror is shallow")
        await self._git("rev-list", "--quiet", of, "--")  # fails at a missing commit, as after a shallow server
        # It is read without the lock, so a fetch may have brought both commits since the first question.
        if was_missing and await self._git("cat-file", "--batch-check", stdin=f"{commit}\n".encode()) != found:
            return await self.is_ancestor(commit, of)
        return False

    async def committed_at(self, commit: str) -> int:
        """The committer's date in milliseconds UTC; 0 if it is malformed."""
        seconds = (await self._git("log", "--no-walk", "--format=%ct", commit, "--")).strip()[:20]
        return 1000 * int(seconds) if seconds.isdigit() else 0

    async def log(self, since: str | None, commit: str, count: int) -> list[tuple[str, str, str]]:
        """Id, author and subject of the newest commits that `commit` has and `since` has not."""
        words = ("log", "-z", f"--max-count={count}", "--format=%H%n%an%n%s", commit, *([f"^{since}"] if since else []))
        entries = (one.split(b"\n", 2) for one in (await self._git(*words, "--")).split(b"\0")[:-1])
        most = limits.NAME_CHARS_MAX
        return [(found.decode(), _text(author, most), _text(subject, most)) for found, author, subject in entries]

    async def tidy(self, kept: Collection[str]) -> None:
        """Forget all refs but these, and have Git repack if it finds that due."""
        with suppress(GitError):
            there = (await self._git("for-each-ref", "--format=%(refname)")).decode().split()
            if gone := set(there) - set(map(_local_name, kept)):
                await self._git("update-ref", "--stdin", stdin="".join(f"delete {ref}\n" for ref in gone).encode())
            await self._git("gc", "--auto", "--quiet", timeout_s=_FETCH_S)

    async def _ensure(self, commit: str) -> None:
        if not await self.has(commit):
            await self._fetch(commit)

    async def _fetch(self, git_ref: str) -> None:
        try:
            if not self._directory.exists():
                self._directory.mkdir(parents=True, mode=0o700)
                await self._git("init", "--quiet", "--bare", "--template=")
            os.utime(self._directory)
        except OSError as error:
            raise PistageError(Code.STORAGE, f"its mirror cannot be written: {error.strerror}") from None
        words = ("fetch", "--quiet", "--no-tags", "--", self._remote.url, f"+{git_ref}:{_local_name(git_ref)}")
        async with running(self._watch_size()):
            await self._git(*words, remote=self._remote, settings=_IN_PACKS, timeout_s=_FETCH_S)
        await self._refuse_unless_small()

    async def _watch_size(self) -> None:
        while True:
            await asyncio.sleep(_MEASURE_EVERY_S)
            await self._refuse_unless_small()

    async def _make_room(self) -> int:
        """Evict other mirrors if the disk is short. Returns how many were ever evicted."""
        if self._space is None:
            return 0
        with self._space.reading(self._directory.name):
            await self._space.make_room()
        return self._space.evictions

    async def _refuse_unless_small(self) -> None:
        size = 0
        for pack in (self._directory / "objects/pack").glob("*"):
            with suppress(OSError):
                size += pack.stat().st_size
        if size > self._bytes_max:
            message = f"the repository has more than the {self._bytes_max:,} bytes that a master reads"
            raise PistageError(Code.TOO_LARGE, message, hint="raise the masters' repository_max, or use Git LFS")
        await self._make_room()
        if shutil.disk_usage(self._directory).free < self._free_bytes_min:
            hint = "free some space: a fetch leaves twice disk_free_min"
            raise PistageError(Code.STORAGE, "the master's disk has no space for its mirror", hint=hint)

    async def _is_sound(self) -> bool:
        """Whether a fetch has failed for a reason outside of the mirror. A kill leaves locks and halves of packs."""
        if any(self._directory.glob("refs/seen/*.lock")) or any(self._directory.glob("objects/pack/tmp_*")):
            return False
        try:
            await self._git("log", "--quiet", "--no-walk", "--glob=refs/seen")
        except GitError:
            return False
        return True

    async def _read(self, *words: str, **given: Any) -> bytes:
        """A fetch does not notice damage in what the mirror had before, and would never mend it."""
        try:
            return await self._git(*words, **given)
        except GitError:
            await self._remove()
            raise

    async def _remove(self) -> None:
        await run_in_thread(shutil.rmtree, self._directory, True)

    async def _git(self, *words: str, **given: Any) -> bytes:
        # Named, or Git would take a repository above a damaged one.
        return await run_git(self._directory, *words, variables={"GIT_DIR": "."}, **given)


def remove_mirrors(directory: Path, names: Collection[str], needed: Collection[str]) -> None:
    """Of the mirrors with these names, remove those that are not `needed`, or were not used for a month."""
    for name in names:
        with suppress(OSError):
            if name not in needed or (directory / name).stat().st_mtime < time.time() - _UNUSED_KEPT_S:
                shutil.rmtree(directory / name)


def _local_name(git_ref: str) -> str:
    """A name that people chose is part of no path, and `a` may be followed by `a/b`."""
    return f"refs/seen/{hashlib.sha256(git_ref.encode()).hexdigest()}"


def _text(raw: bytes, chars_max: int) -> str:
    return raw.decode(errors="replace").replace("\0", "").strip()[:chars_max]
