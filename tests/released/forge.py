"""The Git provider of the recorded data: a fake GitHub with three repositories, restored with its saved state and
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
from tests.support.forges.site import Kept, Pull

Result = TypeVar("Result")

REPOSITORY = "shop/prices"
#: The repository with previews and comments. It is empty in the records of releases without them.
WEBSITE = "shop/website"
#: The repository with a rollback and a draft. It is empty in the records of releases without pauses.
BILLING = "shop/billing"
#: The masters have stored the provider's port. No other test uses ports of this loopback address.
_HOST = "127.0.3.1"
_PORT_WAIT_S = 300  # another process may have opened the same record


class RecordedForge:
    """A fake GitHub that serves on a thread until `close`.

    `directory` holds the Git repositories and, after `save`, the provider's remaining state.
    """

    def __init__(self, directory: Path) -> None:
        self._file, self._stack, self._loop = directory / "forge.json", AsyncExitStack(), asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        saved = json.loads(self._file.read_text()) if self._file.exists() else {"port": 0}
        self.site = self._wait_for(self._listen(directory, saved["port"]))
        self.kept = self._restore(REPOSITORY, saved)
        self.website = self._restore(WEBSITE, saved.get("website", {}))
        self.billing = self._restore(BILLING, saved.get("billing", {}))
        self.saved_statuses: dict[str, list[dict[str, Any]]] = saved.get("statuses", {})

    def save(self) -> None:
        saved = {"port": URL(self.site.url).port, **_state_of(self.kept), "website": _state_of(self.website)}
        saved["billing"] = _state_of(self.billing)
        self._file.write_text(json.dumps(saved, indent=1))

    def close(self) -> None:
        self._wait_for(self._stack.aclose())
        self._wait_for(self._loop.shutdown_default_executor())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def deliver_to(self, master_url: str) -> None:
        """Point the webhooks at `master_url`, because masters get a new port at each start."""
        for hook in (*self.kept.hooks.values(), *self.website.hooks.values(), *self.billing.hooks.values()):
            hook["config"]["url"] = master_url + URL(hook["config"]["url"]).raw_path_qs

    def push(self, files: Mapping[str, str], branch: str = "main", *, path: str = REPOSITORY) -> str:
        return self._wait_for(self.site.push(path, files, branch))

    def tag(self, name: str) -> None:
        self.kept.tree.git("tag", name, "main")
        self._wait_for(self.site.tell(self.kept, "push"))

    def open_pull_request(self, branch: str, *, is_fork: bool = False, path: str = REPOSITORY) -> str:
        return self._wait_for(self.site.open_pull_request(path, branch, is_fork=is_fork))[1]

    def close_pull_request(self, number: int, *, path: str) -> None:
        self._wait_for(self.site.set_open(path, number, is_open=False))

    def add_label(self, number: int, name: str, *, path: str) -> None:
        self._wait_for(self.site.add_label(path, number, name))

    def make_draft(self, number: int, *, path: str) -> None:
        self._wait_for(self.site.set_draft(path, number, is_draft=True))

    def states(self, commit: str) -> dict[str, str]:
        """Return the newest state of each status context that was posted since the provider started."""
        return {one["context"]: one["state"] for one in self.kept.statuses.get(commit, [])}

    def refuse_statuses(self) -> None:
        async def interfere(request: web.Request) -> web.Response | None:
            return refusal(503, "Service Unavailable") if "/statuses/" in request.path else None

        self.site.interfere = interfere

    def _restore(self, path: str, saved: Mapping[str, Any]) -> Kept:
        self._wait_for(self.site.add_repository(path))
        kept = self.site.repositories[path]
        if saved.get("hooks"):
            kept.is_empty, kept.pulls = False, [Pull(**pull) for pull in saved["pulls"]]
            kept.hooks, kept.comments = dict(saved["hooks"]), dict(saved.get("comments", ()))
        return kept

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


def _state_of(kept: Kept) -> dict[str, Any]:
    return {
        "hooks": list(kept.hooks.items()),
        "statuses": kept.statuses,
        "pulls": [asdict(pull) for pull in kept.pulls],
        "comments": list(kept.comments.items()),
    }
