"""A master's mirror of a Git repository, from which it reads commits. It is a cache: missing objects are fetched."""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
import shutil
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from pistage.background import run_in_thread, running
from pistage.core import limits
from pistage.core.repositories.commits import DIRECTORY, ENDINGS, IS_A_LINK, check_file_limits, unreadable
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.git.history import as_lines
from pistage.git.program import GitError, run_git
from pistage.master.repositories.mirror_space import MirrorSpace
from pistage.value import Frozen
from pistage.wire.git import GitRemote

FETCH_S: Final = 900.0
FOR_CALLS: Final = ".calls"  # ends the name of a repository's second mirror, from which called files are read
_MEASURE_EVERY_S: Final = 0.2
_UNUSED_KEPT_S: Final = 30 * 86_400
_CHANGE_BYTES: Final = 250  # average size of one changed path with its modes and ids
_SUBMODULE_MODE: Final = "160000"
_LINK_MODE: Final = b"120000"
#: With this setting, all fetched objects land in objects/pack, so one directory listing gives the mirror's size.
_IN_PACKS: Final = {"fetch.unpackLimit": "1"}
# The name in a commit's header `author NAME <ADDRESS> TIME`.
_AUTHOR: Final = re.compile(rb"^author ([^<\n]*)<", re.MULTILINE)


class CommitText(Frozen):
    """The message and author name of a commit."""

    message: str
    author: str


class MasterMirror:
    """A bare Git repository in `directory` that mirrors a remote, for use by one task at a time.

    Methods raise PistageError, including its subclass `GitError`.
    """

    def __init__(
        self, directory: Path, remote: GitRemote, bytes_max: int, free_bytes_min: int, space: MirrorSpace | None = None
    ) -> None:
        self._directory = directory
        self._remote = remote
        self._space = space
        self._bytes_max = bytes_max
        self._free_bytes_min = free_bytes_min

    async def fetch(self, git_ref: str) -> None:
        """Fetch a ref, or a commit by its id.

        If the fetch fails and the mirror is damaged or out of space, the mirror is deleted. The fetch is then repeated
        if that can help: if the mirror had earlier content, or other mirrors were evicted in the meantime.

        Raises PistageError `too_large` if the repository exceeds the size limit, or `storage` if the disk is full.
        """
        evictions_before = await self._make_room()
        existed_before = exists(self._directory)
        try:
            await self._fetch(git_ref)
        except PistageError as refusal:
            has_more_room = False
            if refusal.code is not Code.TOO_LARGE:
                # Git may have filled the disk between two size checks. Its partial pack is still there, so the disk
                # still looks full, and `_make_room` evicts other mirrors.
                evictions_now = await self._make_room()
                has_more_room = evictions_now > evictions_before
            is_out_of_space = refusal.code in {Code.TOO_LARGE, Code.STORAGE}
            if not is_out_of_space and await self._is_sound():  # the cause is external, so keep the mirror
                raise
            await self._remove()
            can_retry_help = existed_before or has_more_room
            if not can_retry_help:
                raise
            await self.fetch(git_ref)  # start afresh: the old mirror may have been full of obsolete objects

    async def has(self, name: str) -> bool:
        """Return whether the mirror has the Git object with this id."""
        try:
            await self._git("cat-file", "-e", name)
        except GitError:
            return False
        return True

    async def text_of(self, commit: str) -> CommitText | None:
        """Return the message and author of a commit, or None for another type of object, which a tag may point to."""
        asked = f"{commit}\n".encode()
        found = await self._read("cat-file", "--batch", stdin=asked, output_bytes_max=limits.MIB, may_cut=True)
        # The first line is `ID TYPE SIZE` or `ID missing`. A commit follows as headers, a blank line and the message.
        line, _, content = found.partition(b"\n")
        if line.endswith(b" missing"):
            raise PistageError(Code.UNAVAILABLE, f"its server has not sent the commit {commit[:10]}")
        object_type = line.split()[1]
        if object_type != b"commit":
            return None
        head, _, message = content.partition(b"\n\n")
        found_author = _AUTHOR.search(head)
        author = found_author[1] if found_author else b""
        if b"\nencoding " in head:  # the commit is not in UTF-8, so Git has to convert it
            words = ("log", "--no-walk", "--encoding=UTF-8", "--format=%an%n%B", commit, "--")
            converted = await self._read(*words, output_bytes_max=limits.MIB, may_cut=True)
            author, _, message = converted.partition(b"\n")
        return CommitText(
            message=_text(message, limits.COMMIT_MESSAGE_CHARS_MAX),
            author=_text(author, limits.NAME_CHARS_MAX),
        )

    async def definitions_of(self, commit: str) -> dict[str, bytes]:
        """Return the contents of a commit's pipeline files, by path. A symbolic link gets an `unreadable` marker.

        Raises PistageError `too_large` if the files exceed the limits for pipeline files.
        """
        listed = await self._read(
            "ls-tree", "-r", "-l", "-z", commit, "--", f"{DIRECTORY}/", output_bytes_max=limits.MIB
        )
        blobs = []
        sizes = {}
        links = {}
        for entry in listed.split(b"\0")[:-1]:
            about, _, name = entry.partition(b"\t")  # an entry is `MODE TYPE ID SIZE`, a tab, and the path
            mode, kind, blob, size = about.split()
            path = name.decode(errors="replace")
            if kind == b"blob" and path.endswith(ENDINGS) and path not in sizes:
                if mode == _LINK_MODE:
                    links[path] = unreadable(IS_A_LINK)
                blobs.append(blob)
                sizes[path] = int(size)
        check_file_limits(sizes)
        found = await self._read("cat-file", "--batch=", stdin=b"\n".join(blobs) + b"\n") if blobs else b""
        return _split_blobs(found, sizes) | links

    async def list_files(self, commit: str) -> bytes:
        """Return the output of `git ls-tree -r -z` for a commit.

        Raises PistageError `too_large` if it has more files than a checkout allows.
        """
        return await self._git("ls-tree", "-r", "-z", commit, output_bytes_max=limits.BUNDLE_FILES_MAX * _CHANGE_BYTES)

    async def list_earlier_files(self, commit: str, other: str | None) -> bytes:
        """List the files of an earlier commit, as `git ls-tree` output. The commit is fetched if necessary.

        If a second commit `other` is given, the merge base of `commit` and `other` is listed instead.
        """
        await self._ensure(commit)
        return await self.list_files(commit if other is None else await self.merge_base(commit, other))

    async def merge_base(self, commit: str, other: str) -> str:
        """Return the best common ancestor of two commits. Raises PistageError if there is none."""
        return (await self._git("merge-base", commit, other)).decode().strip()

    async def merge_base_of_unpushed(self, commit: str, ancestors: Sequence[str]) -> str:
        """Like `merge_base`, for a commit of which the mirror may have only some of the `ancestors`."""
        asked = as_lines(ancestors)
        found = (await self._git("cat-file", "--batch-check=%(objectname) %(objecttype)", stdin=asked)).decode()
        known = [line.removesuffix(" commit") for line in found.splitlines() if line.endswith(" commit")]
        # With several commits, Git takes the merge base of the first one and a merge of the others.
        return (await self._git("merge-base", commit, *known)).decode().strip()

    async def changed_paths(self, since: str, commit: str, *, from_merge_base: bool) -> tuple[str, ...] | None:
        """Return the paths that differ between two commits, or None if there are too many or `since` is unavailable.

        The path of a submodule ends in a slash.
        """
        span = f"{since}...{commit}" if from_merge_base else f"{since}..{commit}"
        words = ("diff", "--raw", "--no-renames", "--ignore-submodules=none", "-z", span, "--")
        try:
            await self._ensure(since)
            listed = await self._git(*words, output_bytes_max=limits.CHANGED_PATHS_MAX * _CHANGE_BYTES)
        except PistageError:
            return None
        fields = listed.decode(errors="replace").split("\0")[:-1]
        # Each change has two fields: `:OLD_MODE NEW_MODE OLD_ID NEW_ID STATUS`, and the path.
        changes = zip(fields[::2], fields[1::2], strict=True)
        paths = tuple(f"{path}/" if _is_submodule_change(about) else path for about, path in changes)
        return paths if len(paths) <= limits.CHANGED_PATHS_MAX else None

    async def commits_between(self, since: str, commit: str) -> set[str]:
        """Return the ids of the commits in `since..commit`."""
        await self._ensure(since)
        return set((await self._git("rev-list", f"{since}..{commit}", "--")).decode().split())

    async def ancestor_of(self, commit: str, prefix: str) -> str | None:
        """Return the unique commit in the history of `commit` whose id starts with `prefix`, or None."""
        try:
            found = (await self._git("rev-parse", "--verify", "--quiet", f"{prefix}^{{commit}}")).decode().strip()
            await self._git("merge-base", "--is-ancestor", found, commit)
        except GitError:
            return None
        return found if found.startswith(prefix) else None  # the id of a tag object also resolves to a commit

    async def is_ancestor(self, commit: str, of: str) -> bool:
        """Return whether `commit` is an ancestor of the commit `of`, or equal to it.

        Raises PistageError if the history in the local clone is incomplete.
        """
        found = await self._git("cat-file", "--batch-check", stdin=f"{commit}\n".encode())
        was_missing = found.endswith(b" missing\n")
        if not was_missing:
            # `--independent` omits each commit that is an ancestor of another one.
            newest = (await self._git("merge-base", "--independent", commit, of)).decode().split()
            if newest == [of]:
                return True
        # The answer seems to be no, but that is reliable only if the history of `of` is complete.
        await self._require_complete_history(of)
        # The mirror is read without its lock, so a concurrent fetch may have added both commits since the first check.
        if was_missing and await self._git("cat-file", "--batch-check", stdin=f"{commit}\n".encode()) != found:
            return await self.is_ancestor(commit, of)
        return False

    async def is_first_parent(self, commit: str, of: str) -> bool:
        """Return whether `commit` is in the history of `of`, not counting the commits that merges brought in."""
        listed = await self._read(
            "rev-list", "--first-parent", of, "--", output_bytes_max=16 * limits.MIB, may_cut=True
        )
        return commit.encode() in listed

    async def committed_at(self, commit: str) -> int:
        """Return the committer date in milliseconds UTC, or 0 if it is malformed."""
        seconds = (await self._git("log", "--no-walk", "--format=%ct", commit, "--")).strip()[:20]
        return 1000 * int(seconds) if seconds.isdigit() else 0

    async def log(self, since: str | None, commit: str, count: int) -> list[tuple[str, str, str]]:
        """Return the id, author and subject of the latest `count` commits in `since..commit`.

        Without `since`, the whole history of `commit` counts.
        """
        excluded = [f"^{since}"] if since else []
        listed = await self._git("log", "-z", f"--max-count={count}", "--format=%H%n%an%n%s", commit, *excluded, "--")
        chars_max = limits.NAME_CHARS_MAX
        entries = []
        for record in listed.split(b"\0")[:-1]:  # each record has three lines, and ends with a NUL
            commit_id, author, subject = record.split(b"\n", 2)
            entries.append((commit_id.decode(), _text(author, chars_max), _text(subject, chars_max)))
        return entries

    async def log_common(self, since: str, one: str, other: str, count: int) -> list[tuple[str, str, str]]:
        """Like `log`, for the commits that both `one` and `other` have in their history, and `since` does not."""
        # `one...other` expands to both commits, and a `^` line for each merge base. Unrelated commits have none.
        lines = (await self._git("rev-parse", f"{one}...{other}")).decode().split()
        bases = [line[1:] for line in lines if line.startswith("^")]
        entries = [entry for base in bases for entry in await self.log(since, base, count)]
        unique_entries = list(dict.fromkeys(entries))
        return unique_entries[:count]

    async def tidy(self, kept: Collection[str]) -> None:
        """Free disk space in the local clone: delete all refs that are not listed in `kept`, then run `git gc
        --auto`.
        """
        with suppress(GitError):
            local_refs = (await self._git("for-each-ref", "--format=%(refname)")).decode().split()
            gone = set(local_refs) - set(map(_local_name, kept))
            if gone:
                await self._git("update-ref", "--stdin", stdin="".join(f"delete {ref}\n" for ref in gone).encode())
            await self._git("gc", "--auto", "--quiet", timeout_s=FETCH_S)

    async def _require_complete_history(self, commit: str) -> None:
        if exists(self._directory / "shallow"):
            raise PistageError(Code.UNAVAILABLE, "the mirror is shallow")
        # Fails on a missing commit, such as after fetching from a shallow server.
        await self._git("rev-list", "--quiet", commit, "--")

    async def _ensure(self, commit: str) -> None:
        if not await self.has(commit):
            await self._fetch(commit)

    async def _fetch(self, git_ref: str) -> None:
        try:
            if not exists(self._directory):
                self._directory.mkdir(parents=True, mode=0o700)
                # The format is named, because Git 3.0 defaults to SHA-256 and cannot fetch across formats.
                await self._git("init", "--quiet", "--bare", "--template=", "--object-format=sha1")
            os.utime(self._directory)  # marks it as used, for `remove_mirrors`
        except OSError as error:
            raise PistageError(Code.STORAGE, f"its mirror cannot be written: {error.strerror}") from None
        words = ("fetch", "--quiet", "--no-tags", "--", self._remote.url, f"+{git_ref}:{_local_name(git_ref)}")
        async with running(self._watch_size()):
            await self._git(*words, remote=self._remote, settings=_IN_PACKS, timeout_s=FETCH_S)
        await self._check_size_and_space()

    async def _watch_size(self) -> None:
        while True:
            await asyncio.sleep(_MEASURE_EVERY_S)
            await self._check_size_and_space()

    async def _make_room(self) -> int:
        """Delete the local clones of other repositories if disk space is low.

        Return how many clones have been deleted for space so far, including by earlier calls.
        """
        if self._space is None:
            return 0
        with self._space.reading(self._directory.name):
            await self._space.make_room()
        return self._space.evictions

    async def _check_size_and_space(self) -> None:
        size = 0
        for pack in (self._directory / "objects/pack").glob("*"):
            with suppress(OSError):
                size += pack.stat().st_size
        if size > self._bytes_max:
            message = f"the repository exceeds the limit of {self._bytes_max:,} bytes"
            raise PistageError(Code.TOO_LARGE, message, hint="raise the masters' repository_max, or use Git LFS")
        await self._make_room()
        if shutil.disk_usage(self._directory).free < self._free_bytes_min:
            hint = "free some space: a fetch must leave twice disk_free_min free"
            raise PistageError(Code.STORAGE, "the master's disk has no space for its mirror", hint=hint)

    async def _is_sound(self) -> bool:
        """Return whether the mirror is intact, so that a failed fetch must have had an external cause.

        A killed Git process leaves lock files and partial packs behind.
        """
        if any(self._directory.glob("refs/seen/*.lock")) or any(self._directory.glob("objects/pack/tmp_*")):
            return False
        try:
            await self._git("log", "--quiet", "--no-walk", "--glob=refs/seen")  # reads the commit of every ref
        except GitError:
            return False
        return True

    async def _read(self, *words: str, **given: Any) -> bytes:
        """Run a Git command that reads from the local clone. If the command fails, delete the clone.

        The clone may be damaged, and must then be fetched from scratch: an ordinary fetch does not detect or repair
        damage in existing objects.
        """
        try:
            return await self._git(*words, **given)
        except GitError:
            await self._remove()
            raise

    async def _remove(self) -> None:
        await run_in_thread(shutil.rmtree, self._directory, True)  # True is `ignore_errors`

    async def _git(self, *words: str, **given: Any) -> bytes:
        # GIT_DIR is explicit, because otherwise Git would use a parent repository if this one is damaged.
        return await run_git(self._directory, *words, variables={"GIT_DIR": "."}, **given)


def remove_mirrors(directory: Path, names: Collection[str], needed: Collection[str]) -> None:
    """Delete obsolete local clones of repositories from `directory`.

    Each clone in `names` is deleted if it is not in `needed`, or has not been used for a month.
    """
    for name in names:
        with suppress(OSError):
            mirror = directory / name
            is_needed = name.removesuffix(FOR_CALLS) in needed
            if not is_needed or mirror.stat().st_mtime < time.time() - _UNUSED_KEPT_S:
                shutil.rmtree(mirror)


def _local_name(git_ref: str) -> str:
    """Return the hashed name under which a remote ref is stored in the mirror.

    Hashing keeps user-chosen names out of file paths. It also avoids a file and directory conflict when a branch `a` is
    deleted and a branch `a/b` is created.
    """
    return f"refs/seen/{hashlib.sha256(git_ref.encode()).hexdigest()}"


def _split_blobs(printed: bytes, sizes: dict[str, int]) -> dict[str, bytes]:
    """Split the output of `git cat-file --batch=` into files. `sizes` has each file's path and size, in order.

    `--batch=` sets an empty header format, so each blob is printed as an empty line, its content and a newline.
    """
    files = {}
    at = 0
    for path, size in sizes.items():
        start = at + len(b"\n")
        end = start + size
        files[path] = printed[start:end]
        at = end + len(b"\n")
    return files


def _is_submodule_change(about: str) -> bool:
    """Return whether the old or the new mode in a line of `git diff --raw` is that of a submodule."""
    modes = about[1:].split()[:2]  # the line starts with `:OLD_MODE NEW_MODE`
    return _SUBMODULE_MODE in modes


def _text(raw: bytes, chars_max: int) -> str:
    return raw.decode(errors="replace").replace("\0", "").strip()[:chars_max]
