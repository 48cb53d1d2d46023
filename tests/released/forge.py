"""The Git provider of the recorded data: a fake GitHub with one repository, restored with its saved state and
address.
"""

from __future__ import annotations

import asyncio
import errno
import json
import threading
from collections.abc import Coroutine, Mapping
from contextlib import AsyncExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any, TypeVar

from aiohttp import web
from yarl import URL

from tests.support.forges.github import FakeGitHub, refusal
from tests.support.forges.servers import a_forge
from tests.support.forges.site import Pull

Result = TypeVar("Result")

REPOSITORY = "shop/prices"
#: The masters have stored the provider's port. No other test uses ports of this loopback address.
_HOST = "127.0.3.1"
_PORT_WAIT_S = 300  # another process may have opened the same record


class RecordedForge:
    """A fake GitHub that serves on a thread until `close`.

    `directory` holds the Git repository and, after `save`, the provider's remaining state.
    """

    def __init__(self, directory: Path) -> None:
        self._file, self._stack, self._loop = directory / "forge.json", AsyncExitStack(), asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        saved = json.loads(self._file.read_text()) if self._file.exists() else {"port": 0}
        self.site = self._wait_for(self._listen(directory, saved["port"]))
        self._wait_for(self.site.add_repository(REPOSITORY))
        self.kept = self.site.repositories[REPOSITORY]
        self.saved_statuses: dict[str, list[dict[str, Any]]] = saved.get("statuses", {})
        if saved["port"]:
            self.kept.is_empty, self.kept.pulls = False, [Pull(**pull) for pull in saved["pulls"]]
            self.kept.hooks = dict(saved["hooks"])

    def save(self) -> None:
        kept = self.kept
        saved = {"port": URL(self.site.url).port, "hooks": list(kept.hooks.items()), "statuses": kept.statuses}
        self._file.write_text(json.dumps(saved | {"pulls": [asdict(pull) for pull in kept.pulls]}, indent=1))

    def close(self) -> None:
        self._wait_for(self._stack.aclose())
        self._wait_for(self._loop.shutdown_default_executor())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def deliver_to(self, master_url: str) -> None:
        """Point the webhooks at `master_url`, because masters get a new port at each start."""
        for hook in self.kept.hooks.values():
            hook["config"]["url"] = master_url + URL(hook["config"]["url"]).raw_path_qs

    def push(self, files: Mapping[str, str], branch: str = "main") -> str:
        return self._wait_for(self.site.push(REPOSITORY, files, branch))

    def tag(self, name: str) -> None:
        self.kept.tree.git("tag", name, "main")
        self._wait_for(self.site.tell(self.kept, "push"))

    def open_pull_request(self, branch: str, *, is_fork: bool = False) -> str:
        return self._wait_for(self.site.open_pull_request(REPOSITORY, branch, is_fork=is_fork))[1]

    def states(self, commit: str) -> dict[str, str]:
        """Return the newest state of each status context that was posted since the provider started."""
        return {one["context"]: one["state"] for one in self.kept.statuses.get(commit, [])}

    def refuse_statuses(self) -> None:
        async def interfere(request: web.Request) -> web.Response | None:
            return refusal(503, "Service Unavailable") if "/statuses/" in request.path else None

        self.site.interfere = interfere

    async def _listen(self, directory: Path, port: int) -> FakeGitHub:
        async with asyncio.timeout(_PORT_WAIT_S):
            while True:
                try:
                    return await self._stack.enter_async_context(a_forge(FakeGitHub, directory, host=_HOST, port=port))
                except OSError as error:
                    if error.errno != errno.EADDRINUSE:
                        raise
                await asyncio.sleep(0.5)

    def _wait_for(self, work: Coroutine[Any, Any, Result]) -> Result:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()
