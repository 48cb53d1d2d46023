"""A simulated Git provider: a real Git repository, pull requests, and commit statuses as in Gitea, GitHub or GitLab."""

from __future__ import annotations

import hashlib
import subprocess
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, PullRequest
from pistage.core.repositories.pushes import Push
from pistage.core.repositories.settings import ForgeKind
from pistage.core.repositories.statuses import CommitStatus, StatusState
from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.http import ForgeRefusalError
from pistage.master.repositories.forges.interface import (
    ForgeLocation,
    MergedPullRequest,
    OpenPullRequest,
    PullRequestState,
)
from pistage.wire.git import GitRemote
from tests.support.ci_simulator.contents import Contents
from tests.support.git.server import ENVIRONMENT


@dataclass(frozen=True)
class CommitModel:
    id: str
    contents: Contents
    parents: tuple[str, ...]
    skips_ci: bool
    at: int = 0  # by the clock of the masters


class SimForge:
    """The Git server and a fake `ForgeRepository`. `on_post` is called for each status that arrives."""

    url = "https://git.example.org/shop/app"

    def __init__(self, directory: Path, kind: ForgeKind) -> None:
        self.directory, self.kind = directory, kind
        self._git("init", "--quiet", "--bare", "--template=", "-b", "main", str(directory))
        self.commits: dict[str, CommitModel] = {}
        self.refs: dict[str, str] = {}
        self.pulls: dict[int, PullRequest] = {}  # open pull requests
        self.merged: list[MergedPullRequest] = []
        self.stale_pulls: list[OpenPullRequest] | None = None  # what the API lists while it lags
        self.is_api_down = False
        self.now_ms: Callable[[], int] = lambda: 0
        # Returns "before" or "after" the status arrives, or "" for no failure.
        self.post_fails: Callable[[], str] = lambda: ""
        self.on_post: Callable[[CommitStatus], None] = lambda _: None
        #: By commit and pipeline, the state of each context. Only GitLab has more than one pipeline.
        self.statuses: dict[tuple[str, str], dict[str, StatusState]] = {}

    # --- Git -------------------------------------------------------------------------------------------------------

    def commit(self, contents: Contents, *parents: str, skips_ci: bool = False) -> str:
        """Write a commit as loose objects, because a Git process per commit would dominate the simulation time."""
        person = f"Ada <ada@example.org> {1_700_000_000 + len(self.commits)} +0000"
        lines = [f"tree {self._tree(contents.texts())}", *(f"parent {one}" for one in parents)]
        lines += [f"author {person}", f"committer {person}", "", "[skip ci]" if skips_ci else "Change", ""]
        made = self._store("commit", "\n".join(lines).encode())
        self.commits[made] = CommitModel(made, contents, parents, skips_ci, self.now_ms())
        return made

    def set_ref(self, ref: str, commit: str | None) -> None:
        path = self.directory / ref
        if commit is None:
            del self.refs[ref]
            path.unlink()
        else:
            self.refs[ref] = commit
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(commit + "\n")

    async def fetch_listing(self, remote: GitRemote) -> bytes:
        listed = self._git("upload-pack", "--stateless-rpc", "--advertise-refs", remote.url)
        return b"001e# service=git-upload-pack\n0000" + listed

    def list_files(self, commit: str) -> bytes:
        """Return the output of `git ls-tree -r -z` without starting a process."""
        texts = sorted(self.commits[commit].contents.texts().items())
        return "".join(f"100644 blob {self._store('blob', text.encode())}\t{path}\0" for path, text in texts).encode()

    def ancestors_of(self, commit: str) -> list[str]:
        """Return the commit followed by its ancestors."""
        found = [commit]
        for one in found:  # the list grows during the loop
            found += [parent for parent in self.commits[one].parents if parent not in found]
        return found

    def refuse_if_down(self) -> None:
        if self.is_api_down:
            raise PistageError(Code.UNAVAILABLE, "the Git server is down")

    def _tree(self, texts: Mapping[str, str]) -> str:
        below: dict[str, dict[str, str]] = {}
        entries = {}
        for path, text in texts.items():
            name, slash, rest = path.partition("/")
            if slash:
                below.setdefault(name, {})[rest] = text
            else:
                entries[name] = f"100644 {name}", self._store("blob", text.encode())
        entries |= {f"{name}/": (f"40000 {name}", self._tree(inner)) for name, inner in below.items()}
        rows = (about.encode() + b"\0" + bytes.fromhex(name) for _, (about, name) in sorted(entries.items()))
        return self._store("tree", b"".join(rows))

    def _store(self, kind: str, content: bytes) -> str:
        whole = f"{kind} {len(content)}\0".encode() + content
        name = hashlib.sha1(whole).hexdigest()
        if not (path := self.directory / "objects" / name[:2] / name[2:]).exists():
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(zlib.compress(whole))
        return name

    def _git(self, *words: str) -> bytes:
        return subprocess.run(["git", *words], env=ENVIRONMENT, capture_output=True, check=True).stdout

    # --- the API ---------------------------------------------------------------------------------------------------

    def commit_url(self, commit: str) -> str:
        return f"{self.url}/commit/{commit}"

    def head_of(self, about: PullRequest) -> str:
        return self.refs[about.ref if about.is_fork else BRANCHES + about.branch]

    def listed_pulls(self) -> list[OpenPullRequest]:
        return [OpenPullRequest(about=one, commit=self.head_of(one), git_ref=one.ref) for one in self.pulls.values()]

    async def fetch_pull_requests(self) -> list[OpenPullRequest]:
        if self.is_api_down:
            raise PistageError(Code.UNAVAILABLE, "the API is down")
        return self.listed_pulls() if self.stale_pulls is None else self.stale_pulls

    async def fetch_pull_request_state(self, number: int) -> PullRequestState:
        self.refuse_if_down()
        is_merged = any(one.about.number == number for one in self.merged)
        return PullRequestState(is_open=number in self.pulls, is_merged=is_merged)

    async def fetch_location(self, forge_id: str = "") -> ForgeLocation:
        if self.is_api_down:
            raise PistageError(Code.UNAVAILABLE, "the API is down")
        return ForgeLocation(id="1")

    async def fetch_protection(self, branch: str) -> bool:
        return False

    async def fetch_pushes(self, pages: int) -> list[Push]:
        return []

    async def fetch_merges_of(self, commit: str) -> list[Push]:
        return []

    async def fetch_merged_pulls(self) -> list[MergedPullRequest]:
        self.refuse_if_down()
        return self.merged[::-1]

    async def fetch_merged_head(self, pull: MergedPullRequest) -> str:
        return pull.listed_head

    def note_merge(self, about: PullRequest, commit: str) -> None:
        """Close a pull request as merged. `commit` is what its base has received."""
        self.merged.append(MergedPullRequest(about=about, merge_commit=commit, listed_head=self.head_of(about)))
        del self.pulls[about.number]

    def was_merged(self, ref: str, commit: str) -> bool:
        """Return whether a commit of a ref belongs to a pull request that was merged into `main`, and is no fork's."""
        return any(
            (ref in {one.about.ref, BRANCHES + one.about.branch} and commit in self.ancestors_of(one.listed_head))
            or (f"/pr-{one.about.number}-" in ref and commit in self.ancestors_of(one.merge_commit))
            for one in self.merged
            if one.about.base == "main" and not one.about.is_fork
        )

    async def post_status(self, status: CommitStatus) -> None:
        failure = "before" if self.is_api_down else self.post_fails()
        if failure != "before":
            states = self.statuses.setdefault((status.commit, self.pipeline_of(status.ref)), {})
            is_backwards = (states.get(status.context), status.state) == (StatusState.RUNNING, StatusState.PENDING)
            if not (is_backwards and self.kind is ForgeKind.GITLAB):
                states[status.context] = status.state
            self.on_post(status)
        if failure:
            raise ForgeRefusalError(self.url, "POST /statuses", 503, "")

    def pipeline_of(self, ref: str) -> str:
        """Return the GitLab pipeline of a ref. A merge request shows the pipeline of its branch."""
        if self.kind is not ForgeKind.GITLAB:
            return ""
        about = self.pulls.get(int(ref.removeprefix(PULL_REQUESTS))) if ref.startswith(PULL_REQUESTS) else None
        return ref if about is None or about.is_fork else BRANCHES + about.branch

    def is_green(self, commit: str, ref: str, context: str) -> bool:
        """Return whether the provider would let the commit pass.

        GitLab has no required check names, so all statuses must be green.
        """
        states = self.statuses.get((commit, self.pipeline_of(ref)), {})
        if self.kind is ForgeKind.GITLAB:
            return set(states.values()) == {StatusState.SUCCESS}
        return states.get(context) is StatusState.SUCCESS

    def retarget(self, number: int, base: str) -> None:
        self.pulls[number] = replace(self.pulls[number], base=base)
