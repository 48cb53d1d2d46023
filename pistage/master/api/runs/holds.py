"""The API route that resumes a task that is paused on failure (a "hold"), or lets it fail."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from pistage.api_types.requests.runs import ResumeBody
from pistage.api_types.runs import Run
from pistage.core.commands import ResumeTask
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.handlers import ClientHandlers, run_response
from pistage.master.api.idempotency import digest_of_request
from pistage.master.api.views import runs
from pistage.master.web import bodies
from pistage.master.web.permissions import Permission

_EXPECTED: Final = '{"task": name, "step": id, "fail": false}'


class HoldHandlers(ClientHandlers, kw_only=False):
    """The route /api/v1/runs/{id}/resume, which ends the pause of failed steps."""

    why_waiting: runs.WhyWaiting

    @Route(
        "POST",
        "/api/v1/runs/{id}/resume",
        Permission.EDITOR,
        By.LEADER,
        not_in_query="task step fail",
        body=ResumeBody,
        answers={202: Run},
    )
    @summary("""Run the paused steps of a task again in their containers: {"task"}, and {"step": id} for one of
    several. With {"fail": true} they fail now. 409 if none is paused. A repeated Idempotency-Key changes nothing.""")
    async def resume(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, ResumeBody, expected=_EXPECTED)
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot, task=sent.task)
        owner = self.callers.owner_of(request)
        key = digest_of_request(request, owner, sent.task, sent.step or "", sent.fail)
        await self.replica.propose(
            ResumeTask(run_id=run_id, task=sent.task, step=sent.step, is_failed=sent.fail, owner=owner, request_key=key)
        )
        return await run_response(self.replica, run_id, self.why_waiting, status=202)
