"""A Git mirror: a bare repository on the agent that caches the commits fetched for checkouts.

A mirror is shallow unless a checkout has needed the full history.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from pistage.agent.runtimes.process.tree_removal import remove_tree
from pistage.background import run_in_thread, running
from pistage.core import limits
from pistage.core.plans.git import BRANCHES, TAGS
from pistage.core.values.sizes import size_text
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.git.history import REMOTE_BRANCHES, History, history_of, object_format, read_shallow_commits
from pistage.git.named_refs import NamedRefs
from pistage.git.program import GitError, run_git
from pistage.git.submodules import Submodule, submodules_in
from pistage.value import Frozen, replace
from pistage.wire.git import GitRemote

_OUTPUT_BYTES_MAX: Final = 256 * limits.MIB  # enough to list a million files
_FULL_HISTORY: Final = 0  # the `depth` that requests the whole history of all branches and tags
_MEASURE_EVERY_S: Final = 1.0
_REFS_WAIT_S: Final = 20.0  # the mirror already has the commit, so the refs are optional
#: Finds the Location header in Git's HTTP trace, and captures the repository's new URL.
_LOCATION: Final = re.compile(r"<= Recv header: location: *(\S*)/info/refs\?service=git-upload-pack", re.IGNORECASE)
_NEEDS_LOGIN: Final = "the server requires credentials, but none were given or they were rejected"
#: A Git credential helper that answers from two environment variables.
_LOGIN_HELPER: Final = """!f() { printf 'username=%s\\npassword=%s\\n' "$LFS_USERNAME" "$LFS_PASSWORD"; }; f"""
_ALL_BRANCHES_AND_TAGS: Final = (f"+{BRANCHES}*:{REMOTE_BRANCHES}*", f"+{TAGS}*:{TAGS}*")
_FETCH_FLAGS: Final = (
    "--quiet",
    "--prune",
    "--no-tags",
    "--no-write-fetch-head",
    "--no-auto-gc",
    "--no-recurse-submodules",
)
_LEFTOVERS: Final = ("*.lock", "gc.pid", "trace", "refs/**/*.lock", "objects/pack/*tmp*", "objects/pack/*.keep")
_SETTINGS: Final = {
    "checkout.workers": "0",  # one worker per core
    "core.symlinks": "false",  # links become plain files, so no path on the agent can traverse one
    "core.trustctime": "false",  # hard links change the ctime
    "fetch.unpackLimit": "1",  # keeps packs intact, so a fetch is atomic
    "gc.writeCommitGraph": "false",
    "repack.writeBitmaps": "false",
}


class UnreachableError(PistageError):
    """The Git server did not respond or rejected the request. The mirror itself is intact."""

    @property
    def needs_login(self) -> bool:
        return self.message == _NEEDS_LOGIN


class RedirectError(UnreachableError):
    """The Git server redirected the request to `location`, which may be a relative URL."""

    def __init__(self, location: str) -> None:
        super().__init__(Code.UNAVAILABLE, "the server redirects to another address")
        self.location = location


class TransferError(GitError):
    """A Git command that downloads from the server failed. The cause may also be a damaged mirror."""


class LfsError(UnreachableError):
    """LFS objects could not be downloaded.

    `needed` is the SHA-256 and size of one of them. The caller asks the server for that object, to tell whether the
    failure is a temporary outage.
    """

    def __init__(self, message: str, needed: tuple[str, int] | None) -> None:
        super().__init__(Code.UNAVAILABLE, message)
        self.needed = needed


class MirrorLimits(Frozen):
    """Limits for the agent's cached Git repositories: their total size, and the timeout of a Git command."""

    bytes_max: int
    timeout_s: float


class Mirror:
    """A bare Git repository on the agent that caches the commits fetched from a Git server for checkouts.

    Use it only while the file descriptor `lock` holds the lock on it. Its methods raise PistageError or OSError on
    failure.
    """

    def __init__(self, directory: Path, lock: int, bounds: MirrorLimits) -> None:
        self.directory = directory
        self.repository = directory / "git"
        self._lock = lock
        self._limits = bounds

    async def git(
        self,
        *words: str,
        stdin: bytes = b"",
        variables: Mapping[str, str] | None = None,
        remote: GitRemote | None = None,
        settings: Mapping[str, str] | None = None,
    ) -> bytes:
        return await run_git(
            self.directory,
            *words,
            remote=remote,
            settings=_SETTINGS | dict(settings or {}),
            variables={"GIT_DIR": str(self.repository), **(variables or {})},
            stdin=stdin,
            timeout_s=self._limits.timeout_s,
            output_bytes_max=_OUTPUT_BYTES_MAX,
            lock=self._lock,
        )

    async def begin_as(self, other: Mirror) -> None:
        """Fill this cached Git repository with a copy of the cached repository `other`, so that less has to be fetched.

        On failure it is left empty.

        The copy uses hard links, which is safe because Git never modifies a file in place. It omits LFS objects and
        the index, which fetching commits does not need.
        """
        draft = self.directory / "draft"
        await self.empty()
        with suppress(OSError):
            left_out = shutil.ignore_patterns("lfs", "index")
            await run_in_thread(
                lambda: shutil.copytree(other.repository, draft, ignore=left_out, copy_function=os.link)
            )
            draft.rename(self.repository)

    async def empty(self) -> None:
        """Remove the mirror's contents. If this is interrupted, the remains are not mistaken for a valid mirror."""
        with suppress(OSError):
            self.repository.rename(self.directory / "removed")
        for directory in list(self.directory.iterdir()):
            await run_in_thread(remove_tree, directory)

    async def is_damaged(self) -> bool:
        """Return whether `git fsck` finds corruption. This reads the entire repository."""
        try:
            await self.git("fsck", "--no-dangling")
        except GitError:
            return True
        return False

    async def compact(self) -> None:
        """Run `git gc --auto`, which merges packs once there are many and prunes old unreachable objects."""
        await run_in_thread(self._remove_leftovers)
        await self.git("gc", "--auto", "--quiet")

    def _remove_leftovers(self) -> None:
        """Remove the lock files and temporary files of a killed Git process."""
        for pattern in _LEFTOVERS:
            for file in self.repository.glob(pattern):
                file.unlink()

    # --- fetching -------------------------------------------------------------------------------------------

    async def history(self, remote: GitRemote, commit: str, depth: int, pull_request: int | None = None) -> History:
        """Fetch the commits that a checkout of `commit` needs, unless this cached repository already has them.

        Return a description of the checkout's history. `depth` limits the history as in a shallow clone. A `depth` of 0
        includes the full history of all branches and tags.
        """
        if not exists(self.repository):
            await self.empty()
            await self.git("init", "--quiet", "--bare", "--template=", f"--object-format={object_format(commit)}")
        await run_in_thread(self._remove_leftovers)
        known = await self.known(commit, depth)
        wants_full_history = depth == _FULL_HISTORY
        # A full history is always fetched again, because its branches may have moved.
        if known is not None and not wants_full_history:
            return known
        # Fetch the commit into a ref, which protects it from garbage collection and tells the server in later fetches
        # that the mirror has it. The ref is named after the commit's first two hex digits, as in `refs/kept/3f`. There
        # are only 256 such names, so newer commits eventually replace older ones.
        kept = f"refs/kept/{commit[:2]}"
        refspecs = [] if known else [f"+{commit}:{kept}"]
        if wants_full_history:
            refspecs += _ALL_BRANCHES_AND_TAGS
        try:
            await self._fetch(remote, depth, *refspecs)
        except GitError:
            await self._refuse_unless_reachable(remote)
            # Some servers only serve commits that a ref points to, so fetch all refs that may lead to the commit.
            await self._fetch(remote, _FULL_HISTORY, *_ALL_BRANCHES_AND_TAGS, *_refs_of(pull_request))
        if (known := await self.known(commit, depth)) is None:
            reason = "the server does not have this commit with its history: a force push may have removed it"
            raise GitError(Code.NOT_FOUND, reason)
        return known

    async def known(self, commit: str, depth: int) -> History | None:
        """Return the history of `commit` up to `depth` from this cached repository, without contacting the server.

        Return None if any of it is missing.
        """
        shallow_commits = read_shallow_commits(self.repository / "shallow")
        try:
            found = await history_of(self.git, commit, depth, shallow_commits, (REMOTE_BRANCHES, TAGS))
        except GitError:
            return None
        return None if found.is_short else found  # `is_short`: the mirror is too shallow for `depth`

    async def _fetch(self, remote: GitRemote, depth: int, *refs: str) -> None:
        wants_full_history = depth == _FULL_HISTORY
        if exists(self.repository / "shallow"):
            depth_flags = ["--unshallow" if wants_full_history else f"--depth={depth}"]
        elif not wants_full_history and not any(self.repository.glob("objects/pack/*.idx")):  # the mirror is empty
            depth_flags = [f"--depth={depth}"]
        else:  # a mirror with the full history is never made shallow
            depth_flags = []
        await self._download("fetch", *_FETCH_FLAGS, *depth_flags, "--", remote.url, *refs, remote=remote)

    async def _refuse_unless_reachable(self, remote: GitRemote) -> None:
        """Check that the Git server responds for this repository.

        Raise RedirectError if the server redirects, and UnreachableError on other failures.

        Redirects are detected only if `remote` has no password. Git reveals a redirect's target only in its HTTP trace,
        and tracing is turned off whenever the trace could contain credentials.
        """
        trace = self.repository / "trace"
        variables = {} if remote.password else {"GIT_TRACE_CURL": str(trace), "GIT_TRACE_CURL_NO_DATA": "1"}
        try:
            await self._list("--", remote.url, "HEAD", remote=remote, variables=variables)
        except UnreachableError as error:
            is_redirect = "returned error: 30" in error.message and exists(trace)  # an HTTP status 30x
            if is_redirect and (found := _LOCATION.search(trace.read_text(errors="replace"))):
                raise RedirectError(found[1]) from None
            raise
        finally:
            trace.unlink(missing_ok=True)

    async def _list(self, *words: str, remote: GitRemote, variables: Mapping[str, str] | None = None) -> bytes:
        """Run `git ls-remote` without the mirror, so that a failure can only be the server's."""
        try:
            all_variables = {"GIT_DIR": os.devnull, **(variables or {})}
            return await self.git("ls-remote", *words, remote=remote, variables=all_variables)
        except GitError as error:
            raise UnreachableError(Code.UNAVAILABLE, _in_plain_words(error.message)) from None

    async def fetch_refs(self, remote: GitRemote, *, with_default_branch: bool) -> NamedRefs:
        """Ask the Git server for its current tags and, if `with_default_branch` is set, its default branch.

        Asking for the default branch is optional because it makes the server send the list of all its refs.
        """
        flag = "--symref" if with_default_branch else "--tags"
        patterns = ["HEAD", f"{TAGS}*"] if with_default_branch else []
        try:
            async with asyncio.timeout(_REFS_WAIT_S):
                listed = await self._list(flag, "--", remote.url, *patterns, remote=remote)
        except TimeoutError:
            raise UnreachableError(Code.UNAVAILABLE, f"the server did not answer in {_REFS_WAIT_S:g} s") from None
        return await self.keep_refs(listed)

    async def keep_refs(self, listed: bytes) -> NamedRefs:
        """Save a list in the format of `git ls-remote` for `last_refs`, and return its refs."""
        draft = self.repository / "listed.lock"
        draft.write_bytes(listed)
        draft.replace(self.repository / "listed")  # other mirrors may share the old file through hard links
        return await run_in_thread(NamedRefs.of, listed)

    def last_refs(self) -> NamedRefs:
        """Return the server's tags and default branch as saved by the last fetch, without contacting the server."""
        file = self.repository / "listed"
        return NamedRefs.of(file.read_bytes() if exists(file) else b"")

    async def with_refs(self, remote: GitRemote, history: History, refs: NamedRefs) -> History:
        """Return a copy of `history` that also has the tags and branches from `refs` that point to one of its commits.

        Any annotated tag objects that this cached repository lacks are fetched from `remote`.
        """
        reached = refs.within(history.commits)
        # `refs.peeled` has the names of the annotated tags.
        annotated = "".join(f"{object_id}\n" for name, object_id in reached.items() if name in refs.peeled)
        if annotated:
            # Git prints the line `ID missing` for each object that the mirror lacks.
            lines = (await self.git("cat-file", "--batch-check", stdin=annotated.encode())).splitlines()
            missing = b"".join(line.split()[0] + b"\n" for line in lines if line.endswith(b" missing"))
            if missing:
                await self._download("fetch", *_FETCH_FLAGS, "--stdin", "--", remote.url, remote=remote, stdin=missing)
        return replace(history, refs={**history.refs, **reached})

    async def fetch_lfs(self, remote: GitRemote, commit: str, needed: tuple[str, int] | None = None) -> None:
        """Fetch the LFS objects of a commit. They always come from `remote`; `.lfsconfig` is ignored.

        Raises LfsError on failure. `needed` is only passed on to that error.
        """
        url = remote.lfs_url
        settings = {"remote.origin.url": remote.url, "lfs.url": url, "lfs.transfer.maxretries": "2"}
        # The LFS server may assign a download its own Authorization header, and proxies reject a request that has two.
        # `run_git` adds that header to all requests below the URL of its `remote`, so it gets `batch`, which covers
        # only the request that lists the downloads. For other requests, a credential helper answers when Git asks.
        if remote.password:
            server = "/".join(url.split("/")[:3])  # such as "https://example.com"
            settings[f"credential.{server}.helper"] = _LOGIN_HELPER
        login = {"LFS_USERNAME": remote.username, "LFS_PASSWORD": remote.password}
        try:
            # The empty filters override any configured ones, so that all objects are fetched.
            words = ("lfs", "fetch", "--include=", "--exclude=", "origin", commit)
            batch = replace(remote, url=f"{url}/objects/batch")
            await self._download(*words, remote=batch, settings=settings, variables=login)
        except GitError as error:
            raise LfsError(error.message, needed) from None

    def lfs_object(self, name: str) -> Path:
        """Return the path of the LFS object with this SHA-256."""
        return self.repository / "lfs" / "objects" / name[:2] / name[2:4] / name

    async def _download(self, *words: str, remote: GitRemote, **options: Any) -> None:
        """Run a Git command that downloads from `remote`, and stop it if the mirror exceeds its size limit."""
        try:
            async with running(self._watch_size()):
                await self.git(*words, remote=remote, **options)
        except PistageError as error:
            if error.code is Code.TOO_LARGE:
                await self.empty()  # objects from earlier checkouts may be the cause
            await run_in_thread(self._remove_leftovers)  # a partial pack may have filled the disk
            if isinstance(error, GitError):
                raise TransferError(error.code, error.message) from None
            raise

    async def _watch_size(self) -> None:
        while True:
            await asyncio.sleep(_MEASURE_EVERY_S)
            if await run_in_thread(size_of, self.repository) > self._limits.bytes_max:
                most = size_text(self._limits.bytes_max)
                raise PistageError(Code.TOO_LARGE, f"its mirror has more than {most}, which is the agent's mirror_max")

    # --- submodules -----------------------------------------------------------------------------------------

    async def submodules(self, revision: str) -> Sequence[Submodule]:
        """Return the submodules listed in `.gitmodules` at `revision`."""
        if not await self.git("ls-tree", revision, "--", ".gitmodules"):
            return ()
        return submodules_in(
            await self.git("config", "--no-includes", "--list", "-z", f"--blob={revision}:.gitmodules")
        )

    async def submodules_of_default_branch(self, remote: GitRemote) -> Sequence[Submodule]:
        """Fetch the server's current default branch and return its submodules."""
        await self._fetch(remote, 1, "+HEAD:refs/kept/default")
        return await self.submodules("refs/kept/default")


def size_of(directory: Path) -> int:
    """Return the total size of the files under `directory`, tolerating concurrent changes."""
    size = 0
    waiting = [str(directory)]
    while waiting:
        with suppress(OSError), os.scandir(waiting.pop()) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    waiting.append(entry.path)
                else:
                    size += entry.stat(follow_symlinks=False).st_size
    return size


def _refs_of(pull_request: int | None) -> list[str]:
    """Return the refspecs that fetch a pull request's latest commit from any Git provider.

    Providers use either `refs/pull/` or `refs/merge-requests/`, so there is a refspec for each. The refspecs use
    wildcards (`hea*` for `head`), because Git accepts a pattern that matches nothing but fails on a missing exact ref.
    """
    places = () if pull_request is None else (f"refs/pull/{pull_request}", f"refs/merge-requests/{pull_request}")
    return [f"+{place}/hea*:{place}/hea*" for place in places]


def _in_plain_words(message: str) -> str:
    if "could not read Username" in message or "Authentication failed" in message:
        return _NEEDS_LOGIN
    return message.removeprefix("git ls-remote failed: ")
