"""What the contestants of a push share: Gitea and a registry behind links, and repositories on that Gitea."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sqlite3
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from benches.engine import docker, output_of
from benches.groups import free_ports
from benches.images import a_registry
from benches.links import Link, Network
from tests.support.gitea.server import ADMINISTRATOR, Gitea, a_gitea

WAIT_S = 1_200.0
_POLL_S = 0.02
#: Gitea polls its default queues, which holds a webhook back for up to four seconds.
_QUEUES_IN_MEMORY = "[queue]\nTYPE = channel\n"
_STATUSES = "SELECT context, state, target_url, description FROM commit_status WHERE sha = ? ORDER BY id"


class WebhookReceiver:
    """Records when Gitea announced each commit of `main` or of a pull request. No link delays it."""

    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"
        self._delivered_at: dict[str, float] = {}
        self._branch_pushed_at: dict[str, float] = {}
        self._added_to_pull_requests: set[str] = set()

    async def handle(self, request: web.BaseRequest) -> web.Response:
        now = time.time()
        event = await request.json()
        if "pull_request" in event:
            commit = event["pull_request"]["head"]["sha"]
            self._delivered_at.setdefault(commit, now)
            if event["action"] == "synchronized":
                self._added_to_pull_requests.add(commit)
        elif event.get("ref") == "refs/heads/main":
            self._delivered_at.setdefault(event["after"], now)
        elif "after" in event:
            self._branch_pushed_at.setdefault(event["after"], now)
        return web.Response()

    async def time_of(self, commit: str) -> float:
        """Return the time of the webhook for `main` or for the pull request."""
        async with asyncio.timeout(WAIT_S):
            while commit not in self._delivered_at:
                await asyncio.sleep(_POLL_S)
        return self._delivered_at[commit]

    async def first_time_of(self, commit: str) -> float:
        """Like `time_of`, but for a push to an open pull request, the earlier webhook of its branch counts too."""
        delivered_at = await self.time_of(commit)
        if commit not in self._added_to_pull_requests:
            return delivered_at
        return min(delivered_at, self._branch_pushed_at.get(commit, delivered_at))


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """The shared servers. Contestants use `provider` and `registry`; only the benchmark calls `gitea` directly."""

    network: Network
    provider: Link
    registry: Link
    gitea: Gitea
    gitea_database: sqlite3.Connection
    #: The token of Gitea's administrator.
    token: str
    receiver: WebhookReceiver
    exits: AsyncExitStack

    async def publish(self, local_image: str) -> str:
        """Push a copy of a local image, which trusts this machine's CAs, and return its name. The engine keeps it."""
        image = f"{self.registry.address}/{local_image}"
        container = await output_of("docker", "create", "--pull=never", local_image)
        try:
            await docker("cp", "--follow-link", ssl.get_default_verify_paths().cafile, f"{container}:/etc/ca.pem")
            settings = "--change=ENV NODE_EXTRA_CA_CERTS=/etc/ca.pem npm_config_update_notifier=false"
            await docker("commit", settings, container, image)
        finally:
            await docker("rm", "--volumes", container)
        self.exits.push_async_callback(docker, "image", "rm", "--force", image)
        await docker("push", image)
        return image


class Repository:
    """A repository on the site's Gitea, and its working tree."""

    def __init__(self, site: Site, directory: Path, name: str) -> None:
        self._site = site
        self._directory = directory
        self._name = name
        self.path = f"{ADMINISTRATOR}/{name}"

    async def create(self, *, is_private: bool = False) -> int:
        """Create the repository with an empty commit, and return its id."""
        gitea = self._site.gitea
        settings = {"name": self._name, "default_branch": "main", "private": is_private}
        made = await gitea.call("POST", "/user/repos", settings)
        await self.git("init", "--initial-branch=main")
        await self.git("remote", "add", "origin", made["clone_url"].replace("//", f"//{self._site.token}@"))
        await self.git("commit", "--allow-empty", "--message=Start")
        await self.git("push", "--quiet", "origin", "main")
        while (await gitea.call("GET", f"/repos/{self.path}"))["empty"]:
            await asyncio.sleep(0.1)
        # Gitea delivers to the older webhook first, so the clock starts before the contestant hears of a push.
        config = {"url": self._site.receiver.url, "content_type": "json"}
        hook = {"type": "gitea", "active": True, "config": config, "events": ["push", "pull_request"]}
        await gitea.call("POST", f"/repos/{self.path}/hooks", hook)
        return int(made["id"])

    async def push(self) -> str:
        """Commit and push the working tree, and return the commit."""
        await self.git("add", "--all")
        await self.git("commit", "--message=Change")
        await self.git("push", "--quiet", "origin", "HEAD")
        return await self.git("rev-parse", "HEAD")

    async def until_green(self, commit: str) -> tuple[float, str]:
        """Return when the commit became green, and its run's URL. Polling the API would take CPU from the jobs."""
        async with asyncio.timeout(WAIT_S):
            while True:
                rows = self._site.gitea_database.execute(_STATUSES, (commit,))
                latest = list({row[0]: row for row in rows}.values())
                states = {row[1] for row in latest}
                if states == {"success"}:
                    return time.time(), latest[0][2]
                if states & {"failure", "error"}:
                    raise SystemExit(f"expected {commit} to pass, got {latest}")
                await asyncio.sleep(_POLL_S)

    async def git(self, *words: str) -> str:
        user = ("-c", "user.name=Bench", "-c", "user.email=bench@example.org")
        return await output_of("git", "-C", str(self._directory), *user, *words)


@asynccontextmanager
async def a_site(directory: Path) -> AsyncIterator[Site]:
    """Start Gitea and a registry. Every URL that Gitea hands out leads through its link."""
    if not shutil.which(os.environ.get("PISTAGE_TEST_GITEA") or "gitea"):
        raise SystemExit("Gitea is missing: run scripts/services/gitea install DIR, and set PISTAGE_TEST_GITEA")
    registry_port, hook_port = free_ports(2)
    receiver = WebhookReceiver(hook_port)
    async with AsyncExitStack() as stack:
        network = stack.enter_context(closing(Network()))
        stack.enter_context(a_registry(directory / "registry", registry_port))
        await stack.enter_async_context(RawTestServer(receiver.handle, port=hook_port))
        provider = network.link_to(0)  # Gitea needs the link's URL before it chooses its own port
        server = a_gitea(directory / "gitea", public_url=provider.url, more_settings=_QUEUES_IN_MEMORY)
        gitea = await stack.enter_async_context(server)
        provider.target_port = urlsplit(gitea.url).port or 0
        made = await gitea.call("POST", f"/users/{ADMINISTRATOR}/tokens", {"name": "bench", "scopes": ["all"]})
        yield Site(
            network=network,
            provider=provider,
            registry=network.link_to(registry_port),
            gitea=gitea,
            gitea_database=stack.enter_context(closing(sqlite3.connect(directory / "gitea" / "gitea.db"))),
            token=made["sha1"],
            receiver=receiver,
            exits=stack,
        )


def write_file(path: Path, content: object) -> None:
    """Write a string as it is, and anything else as JSON."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content, indent=2))
