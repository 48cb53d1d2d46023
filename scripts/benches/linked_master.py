"""A master that its agents and the Git provider reach through a link."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

from benches.engine import output_of
from benches.groups import TOKEN, Pistage, free_ports, running
from benches.load import ask, request
from benches.push_site import WAIT_S, Repository, Site
from pistage.master.secrets.cluster_key import make_key_file

#: A master polls a repository again five seconds after it has handled a webhook.
_FOLLOW_UP_S = 5.5


class LinkedMaster(Pistage):
    """A single master. The benchmark's own requests bypass the link."""

    def __init__(self, site: Site, home: Path, program: Path) -> None:
        super().__init__(home / "master", free_ports(1), nodes=1, cluster_key=home / "key", program=program)
        self._site = site
        self.link = site.network.link_to(self.ports[0])
        self.agent_urls = [self.link.url]
        self._quiet_at = 0.0

    def settings(self, node: int) -> list[str]:
        return [*super().settings(node), "--advertise", self.link.url, "--public-url", self.link.url]

    async def run_command(self, *words: str) -> str:
        """Run `pistage` as an administrator, and return its output."""
        return await output_of(*self.program, *words, env=self.environ() | {"PISTAGE_SERVER": self.urls[0]})

    async def call(self, method: str, path: str, body: object = None) -> Any:
        """Request a path under /api/v1, and return the JSON response."""
        content = b"" if body is None else json.dumps(body).encode()
        return json.loads(await ask(self.urls[0], request(method, f"/api/v1{path}", content, token=TOKEN), WAIT_S))

    async def add_repository(self, repository: Repository, *flags: str) -> None:
        await self.run_command("repo", "add", f"git/{repository.path}", *flags)
        self._quiet_at = time.monotonic() + _FOLLOW_UP_S

    async def until_quiet(self) -> None:
        """Wait for the poll that follows a webhook. It would find the next commit before that commit's clock starts."""
        await asyncio.sleep(self._quiet_at - time.monotonic())

    async def until_green(self, repository: Repository, commit: str) -> tuple[float, float, Any]:
        """Wait for a pushed commit. Return when its clock started, when it became green, and its run."""
        green_at, url = await repository.until_green(commit)
        run = await self.call("GET", f"/runs/{url.rpartition('/')[2]}")
        # A master reads the pull requests after any webhook, so that of the branch can already start the run.
        announced_at = await self._site.receiver.first_time_of(commit)
        created_at = time_of(run, "created_at")
        if created_at < announced_at:
            print("  a poll found a commit before its webhook, so one time lacks the master's reads")
        self._quiet_at = time.monotonic() + _FOLLOW_UP_S
        return min(announced_at, created_at), green_at, run


@asynccontextmanager
async def a_linked_master(site: Site, home: Path, program: Path) -> AsyncIterator[LinkedMaster]:
    """Start a master that knows the site's Gitea as the provider `git`."""
    master = LinkedMaster(site, home, program)
    make_key_file(home / "key")
    token_file = home / "token"
    token_file.write_text(site.token)
    async with running(master):
        await master.run_command("forge", "add", "git", "--gitea", site.provider.url, "--token-file", str(token_file))
        yield master


def time_of(record: dict[str, Any], key: str) -> float:
    return datetime.fromisoformat(record[key]).timestamp()
