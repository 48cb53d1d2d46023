"""API routes for queues: listing them with their load, and setting and resetting their settings."""

from __future__ import annotations

import asyncio
import re
from typing import Final

from aiohttp import web

from pistage.api_types.cluster import Queue
from pistage.api_types.requests.cluster import QueueBody
from pistage.core.changes import QueueSettings
from pistage.core.commands import DeleteQueue, PutQueue
from pistage.core.limits import PRIORITY_MAX
from pistage.errors import Code, PistageError
from pistage.master.api.create_only import create_key_of
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import page
from pistage.master.state.queries import scheduler_queries
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission

#: Must match the pattern for queue names in pipeline files; a test compares the two.
NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}")


class QueueHandlers(ClientHandlers, kw_only=False, dict=True):
    """The routes under /api/v1/queues, which list and configure queues."""

    def __post_init__(self) -> None:
        self._change_lock = asyncio.Lock()  # held from reading a queue until the change is stored

    @Route("GET", "/api/v1/queues", Permission.USER, By.READ, answers={200: PageOf(Queue)})
    @summary(
        "List queues that have settings or runs, with counts of running and waiting runs in the caller's projects."
    )
    async def list(self, request: web.Request) -> web.Response:
        caller = self.callers.caller_of(request)
        projects = None if caller.is_operator else caller.roles.keys()
        async with self.replica.reader.snapshot() as snapshot:
            trusted_only = await scheduler_queries.closed_queues(snapshot)
            items = [
                _view(settings, is_set, running, waiting, trusted_only)
                for settings, is_set, running, waiting in await scheduler_queries.queues(snapshot, projects)
            ]
            return await page(snapshot, items)

    @Route(
        "PUT",
        "/api/v1/queues/{name}",
        Permission.OPERATOR,
        By.LEADER,
        body=QueueBody,
        needs_body=False,
        answers={200: Queue},
    )
    @summary("""Set a queue: {"priority", "limit" for each project, "placing", "allows_untrusted"}. An omitted key keeps
    its value. "allows_untrusted" is initially false.""")
    async def put(self, request: web.Request) -> web.Response:
        name = _name_in(request)
        expected = (
            f'{{"priority": 0 to {PRIORITY_MAX}, "limit": number of runs or null, "placing": "spread" or "pack"}}'
        )
        sent = await bodies.read(request, QueueBody, expected=expected)
        async with self._change_lock:
            async with self.replica.reader.snapshot() as snapshot:
                queues = await scheduler_queries.queues(snapshot)
            stored = next((settings for settings, *_ in queues if settings.name == name), QueueSettings(name=name))
            sent = sent.with_stored(priority=stored.priority, limit=stored.limit, placing=stored.placing)
            queue = QueueSettings(name=name, priority=sent.priority, limit=sent.limit, placing=sent.placing)
            command = PutQueue(queue=queue, allows_untrusted=sent.allows_untrusted, create_key=create_key_of(request))
            await self.replica.propose(command)
        return await self._answer(name)

    @Route("DELETE", "/api/v1/queues/{name}", Permission.OPERATOR, By.LEADER, answers={204: None})
    @summary("Reset a queue to its defaults; its runs stay.")
    async def delete(self, request: web.Request) -> web.Response:
        await self.replica.propose(DeleteQueue(name=request.match_info["name"]))
        return web.Response(status=204)

    async def _answer(self, name: str) -> web.Response:
        """Respond with the current settings and load of a queue that was just changed."""
        async with self.replica.reader.snapshot() as snapshot:
            queues = await scheduler_queries.queues(snapshot)
            trusted_only = await scheduler_queries.closed_queues(snapshot)
        for settings, is_set, running, waiting in queues:
            if settings.name == name:
                return http.answer(_view(settings, is_set, running, waiting, trusted_only))
        # Another request has reset the queue since the change.
        defaults = QueueSettings(name=name)
        return http.answer(_view(defaults, is_set=False, running=0, waiting=0, trusted_only=trusted_only))


def _name_in(request: web.Request) -> str:
    name = request.match_info["name"]
    if not NAME.fullmatch(name):
        raise PistageError(
            Code.INVALID,
            f"{name[:100]!r} is not a valid queue name",
            hint="a name has letters, digits, '_', '.' and '-', at most 100 of them",
        )
    return name


def _view(queue: QueueSettings, is_set: bool, running: int, waiting: int, trusted_only: set[str]) -> Queue:
    """Describe a queue for the API. `trusted_only` has the names of the queues that untrusted runs may not use."""
    return {
        "name": queue.name,
        "priority": queue.priority,
        "limit": queue.limit,
        "placing": queue.placing,
        "allows_untrusted": queue.name not in trusted_only,
        "is_set": is_set,
        "running": running,
        "waiting": waiting,
    }
