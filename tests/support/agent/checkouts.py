"""Helpers for checkout tests: a Git server with LFS and fault injection, and agent checkouts into plain directories."""

import asyncio
import hashlib
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer

from pistage import wire
from pistage.agent.checkout.checkouts import Checkouts
from pistage.agent.runtimes.process.directory_files import DirectoryTree
from pistage.agent.runtimes.process.open_directories import MappedDirectory
from pistage.config.local_mounts import open_tree
from pistage.config.services import AgentConfig
from pistage.core.plans.git import Checkout, GitFacts
from pistage.core.plans.plan import Task
from pistage.core.repositories.submodule_urls import is_same_server
from pistage.wire.git import CheckoutAccess, GitRemote
from tests.support.agent.fake_master import an_assign, script, task
from tests.support.git.server import ENVIRONMENT, GitServer, WorkingTree
from tests.support.master.repositories import a_push

LOGIN = ("bot", "a-token-of-the-forge")


@dataclass
class CheckoutServer(GitServer):
    """A Git server with LFS. `instead`, if set, handles all requests; `sent` counts response bytes."""

    lfs: dict[str, bytes] = field(default_factory=dict)
    instead: Callable[[web.Request], Awaitable[web.Response]] | None = None
    is_of_protocol_0: bool = False  # serves only commits that a ref points to
    names_lfs_header: bool = False  # as Gitea and GitLab do for downloads
    sent: int = 0

    def remote(self, name: str = "prices") -> GitRemote:
        return GitRemote(url=f"{self.url}/{name}.git", username=LOGIN[0], password=LOGIN[1])

    def pointer_to(self, content: bytes) -> str:
        self.lfs[name := hashlib.sha256(content).hexdigest()] = content
        return f"version https://git-lfs.github.com/spec/v1\noid sha256:{name}\nsize {len(content)}\n"

    def stall(self, *, until_git_asks: bool = False) -> asyncio.Event:
        """Stop responding, and return an event that is set when a request arrives.

        An agent requests the tags itself before it starts Git. With `until_git_asks`, that does not set the event.
        """
        asked = asyncio.Event()

        async def never(request: web.Request) -> web.Response:
            is_from_git = "Pistage" not in request.headers.get("User-Agent", "")
            if is_from_git or not until_git_asks:
                asked.set()
            while self.instead is never:  # noqa: ASYNC110 - a test sets the attribute
                await asyncio.sleep(0.05)
            return web.Response(status=503)

        self.instead = never
        return asked

    async def answer(self, request: web.Request) -> web.Response:
        if self.instead is not None:
            return await self.instead(request)
        if "/info/lfs/" in request.path:
            return await self._answer_lfs(request)
        if self.is_of_protocol_0:
            request = request.clone(headers={k: v for k, v in request.headers.items() if k != "Git-Protocol"})
        answer = await super().answer(request)
        self.sent += len(answer.body or b"")  # type: ignore[arg-type]
        return answer

    async def _answer_lfs(self, request: web.Request) -> web.Response:
        self.requests.append(request.path)
        if request.headers.getall("Authorization", []) != [self.remote().authorization]:
            return web.Response(status=401)
        header = {"header": {"Authorization": self.remote().authorization}} if self.names_lfs_header else {}
        if request.method == "GET":
            return web.Response(body=self.lfs[request.url.name])
        objects = [
            one | {"actions": {"download": {"href": str(request.url.parent / one["oid"])} | header}}
            if one["oid"] in self.lfs
            else one | {"error": {"code": 404, "message": "no such object"}}
            for one in (await request.json())["objects"]
        ]
        return web.json_response({"objects": objects}, content_type="application/vnd.git-lfs+json")


@asynccontextmanager
async def a_checkout_server(root: Path, login: tuple[str, str] | None = LOGIN) -> AsyncIterator[CheckoutServer]:
    git = CheckoutServer(root, login=login)
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", git.answer)
    async with TestServer(application) as server:
        git.url = str(server.make_url("")).rstrip("/")
        try:
            yield git
        finally:
            git.instead = None


class Workspace(WorkingTree):
    """A directory that a checkout was written to."""

    def __init__(self, directory: Path, remarks: tuple[str, ...] = ()) -> None:
        self.directory, self.remarks = directory, remarks

    def read(self, path: str) -> str:
        return (self.directory / path).read_text()

    def has_object(self, name: str) -> bool:
        words = ["git", "cat-file", "-e", name]
        return subprocess.run(words, cwd=self.directory, env=ENVIRONMENT, check=False).returncode == 0

    def check(self, commit: str) -> None:
        """Assert that the directory is a clean checkout of exactly this commit and passes `git fsck`."""
        assert self.git("rev-parse", "HEAD") == commit
        assert self.git("status", "--porcelain", "--ignored") == ""
        assert self.git("fsck", "--strict", "--unreachable") == ""


class CheckingOut:
    """An agent's checkouts of the repository `prices`. All repositories on the same server get its credentials."""

    def __init__(self, directory: Path, remote: GitRemote, working_tree: Path | None = None, **settings: Any) -> None:
        self.directory, self.remote = directory, remote
        self.stranger = self.forge_url = ""
        self.has_access = asyncio.Event()  # set when a checkout's access has been chosen
        self.meeting: asyncio.Barrier | None = None  # checkouts wait there for their access, so they begin together
        config = AgentConfig.model_validate({"data_dir": directory / "agent"} | settings)
        self.checkouts = Checkouts(config, self._access)
        if working_tree is not None:
            open_tree(config.data_dir, working_tree)

    @property
    def mirrors(self) -> list[Path]:
        return sorted((self.directory / "agent" / "mirrors").iterdir())

    async def _access(self, _: wire.Assign, submodule: str) -> CheckoutAccess:
        remote = self.remote
        self.has_access.set()
        if self.meeting is not None:
            await self.meeting.wait()
        if submodule:
            login = {"username": LOGIN[0], "password": LOGIN[1]} if is_same_server(submodule, remote.url) else {}
            remote = GitRemote(url=submodule, **login)
        return CheckoutAccess(remote=remote, repository_id="1", stranger=self.stranger, forge_url=self.forge_url)

    async def __call__(self, git: str | GitFacts, work: Task | None = None, **asked: Any) -> Workspace:
        facts = a_push(commit=git) if isinstance(git, str) else git
        assign = an_assign(work or task(script("true")))
        (directory := self.directory / assign.attempt_id).mkdir(parents=True)
        tree = DirectoryTree([MappedDirectory(directory=directory)], names=(), home="/")
        written = await self.checkouts.put(assign, facts, Checkout(**asked), tree)
        return Workspace(directory, written.remarks)
