"""A master that watches a repository on a real Git server, with an in-process fake of the provider API."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pistage import wire
from pistage.core import codec
from pistage.core import commands as c
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.git import PullRequest
from pistage.core.plans.plan import Plan
from pistage.core.repositories.pushes import Push
from pistage.core.repositories.settings import Forge, ForgeKind, Repository
from pistage.core.repositories.statuses import CommitStatus
from pistage.errors import PistageError
from pistage.master.repositories.forges.interface import (
    ForgeLocation,
    MergedPullRequest,
    OpenPullRequest,
    PullRequestState,
)
from pistage.master.repositories.forges.request_queue import RequestQueue
from pistage.master.repositories.remotes import Remotes
from pistage.wire.git import GitRemote
from tests.support.git.server import GitServer, WorkingTree, a_git_server
from tests.support.master.fakes import Api, a_master
from tests.support.master.repositories import NOWHERE
from tests.support.master.users import propose

FILE = ".pistage/ci.yaml"


def a_file(on: str = "{push: true, tag: true, pull_request: true}", name: str = "CI") -> str:
    return f"name: {name}\non: {on}\nuses:\n  test: {{image: alpine, run: 'true'}}\n"


@dataclass
class FakeForge:
    """A fake provider client that raises `error` while it is set."""

    remote: GitRemote
    url: str = "https://git.example.org/shop/prices"
    pull_requests: dict[int, OpenPullRequest] = field(default_factory=dict)
    statuses: list[CommitStatus] = field(default_factory=list)
    error: PistageError | None = None
    refused: int = 0
    id: str = "1"
    pushes: list[Push] = field(default_factory=list)
    merges: list[Push] = field(default_factory=list)
    merged: list[MergedPullRequest] = field(default_factory=list)
    queue: RequestQueue = field(default_factory=RequestQueue)

    def open(self, number: int, branch: str, commit: str, *, is_fork: bool = False, base: str = "main") -> None:
        about = PullRequest(number=number, branch=branch, base=base, is_fork=is_fork)
        self.pull_requests[number] = OpenPullRequest(about=about, commit=commit, git_ref=f"refs/pull/{number}/head")

    def commit_url(self, commit: str) -> str:
        return f"{self.url}/commit/{commit}"

    async def fetch_pull_requests(self) -> list[OpenPullRequest]:
        self._fail()
        return list(self.pull_requests.values())

    async def fetch_pull_request_state(self, number: int) -> PullRequestState:
        self._fail()
        return PullRequestState(is_open=number in self.pull_requests)

    async def fetch_location(self, forge_id: str = "") -> ForgeLocation:
        self._fail()
        return ForgeLocation(id=forge_id or self.id)

    async def fetch_protection(self, branch: str) -> bool:
        return False

    async def fetch_pushes(self, pages: int) -> list[Push]:
        self._fail()
        return self.pushes

    async def fetch_merges_of(self, commit: str) -> list[Push]:
        self._fail()
        return [one for one in self.merges if one.after == commit]

    async def fetch_merged_pulls(self) -> list[MergedPullRequest]:
        self._fail()
        return self.merged

    async def fetch_merged_head(self, pull: MergedPullRequest) -> str:
        return pull.listed_head

    async def post_status(self, status: CommitStatus) -> None:
        self._fail()
        self.statuses.append(status)

    def _fail(self) -> None:
        if self.error is not None:
            self.refused += 1
            raise self.error

    async def remote_of(self, repository: StoredRepository) -> GitRemote:
        return self.remote

    async def at_forge(self, repository: StoredRepository) -> FakeForge:
        return self


@dataclass
class Watched:
    api: Api
    server: GitServer
    tree: WorkingTree
    forge: FakeForge
    id: str = ""
    _seen: set[str] = field(default_factory=set)

    async def look(self) -> list[Plan]:
        """Poll, and return the plans (without tasks) of the runs created since the last call."""
        await self.api.master.context.watcher.look_now(self.id)
        new = [row for row in await self.rows("SELECT id, plan FROM run ORDER BY rowid") if row[0] not in self._seen]
        self._seen |= {run_id for run_id, _ in new}
        return [codec.from_json(Plan, plan) for _, plan in new]

    async def add_again(self) -> None:
        """Remove the repository, add it under the same name, and poll it."""
        about = {"project": "default", "name": "shop/prices"}
        await propose(self.api, c.DeleteRepository(**about))
        repository = Repository(url=f"{self.server.url}/prices", forge="git", path="shop/prices")
        put = c.PutRepository(**about, owner="cluster", id=wire.new_id(), repository=repository)
        self.id = (await propose(self.api, put))["id"]
        await self.look()

    async def rows(self, sql: str) -> list[tuple[Any, ...]]:
        async with self.api.master.context.replica.reader.single() as snapshot:
            return [tuple(row) for row in await snapshot.rows(sql)]

    async def last_reason(self) -> str:
        return (await self.rows("SELECT reason FROM repository_event ORDER BY number DESC LIMIT 1"))[0][0]


@asynccontextmanager
async def a_watched(
    directory: Path, text: str = a_file(), *, kind: ForgeKind = ForgeKind.GITEA, **settings: Any
) -> AsyncIterator[Watched]:
    """Yield the repository `shop/prices` after its first poll, with the pipeline file `text` on `main`."""
    async with a_git_server(directory / "git") as server, a_master(directory / "master", **settings) as api:
        url = f"{server.url}/prices"
        (served := server.repository("prices")).commit({FILE: text})
        # So that switching branches leaves the default branch unchanged.
        served.git("worktree", "add", "--force", str(directory / "tree"), "main")
        served.git("config", "core.bare", "true")
        watched = Watched(api, server, WorkingTree(directory / "tree"), FakeForge(GitRemote(url=url)))
        _connect(api.master.context.remotes, watched.forge)
        about = {"project": "default", "owner": "cluster"}
        await propose(api, c.PutForge(**about, name="git", forge=Forge(kind=kind, url=server.url)))
        repository = Repository(url=url, forge="git", path="shop/prices")
        put = c.PutRepository(**about, id=wire.new_id(), name="shop/prices", repository=repository)
        watched.id = (await propose(api, put))["id"]
        assert await watched.look() == []
        yield watched


def _connect(remotes: Remotes, forge: FakeForge) -> None:
    """Let the fake provider serve every repository except those that a test adds without refs.

    Otherwise a poll of such a repository would find the watched repository's commits, and start runs of its own.
    """
    real_remote_of = remotes.remote_of
    real_at_forge = remotes.at_forge

    async def remote_of(repository: StoredRepository) -> GitRemote:
        find = real_remote_of if repository.settings.url == NOWHERE else forge.remote_of
        return await find(repository)

    async def at_forge(repository: StoredRepository) -> Any:
        find = real_at_forge if repository.settings.url == NOWHERE else forge.at_forge
        return await find(repository)

    remotes.remote_of = remote_of
    remotes.at_forge = at_forge
