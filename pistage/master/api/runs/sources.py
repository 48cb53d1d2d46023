"""API routes that return pipeline sources: the submitted source of a run or schedule, and the bundled examples."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from aiohttp import web

from pistage.api_types.definitions import ShownExample
from pistage.api_types.runs import Source
from pistage.core.definition.readers.captions import supplied_parameters
from pistage.core.definition.source.registry_passwords import with_masked_passwords
from pistage.core.plans.shared_parameters import plan_for_display
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.views.git import git_context_view
from pistage.master.planning.planner import Planner, Submission
from pistage.master.planning.scheduled import load_schedule
from pistage.master.state.queries import run_queries
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.predefined import examples


class SourceHandlers(ClientHandlers, kw_only=False):
    """The route /api/v1/examples, and the `source` routes of runs and schedules."""

    planner: Planner

    @Route(
        "GET",
        "/api/v1/examples",
        Permission.USER,
        By.THIS_MASTER,
        ignored="project stale min_index",  # query parameters that have no effect, but are in released API documents
        answers={200: PageOf(ShownExample, has_index=False), 304: None},
    )
    @summary("List the example pipelines, with their text.")
    async def examples(self, request: web.Request) -> web.Response:
        items: list[ShownExample] = [
            {"name": one.name, "file": one.file, "about": one.about, "text": one.text} for one in examples()
        ]
        return http.answer_cached(request, {"items": items, "next": None})

    @Route("GET", "/api/v1/runs/{id}/source", Permission.VIEWER, By.READ, answers={200: Source})
    @summary("""Show the source of a run: its pipeline, its parameters as text, and its action if that is unchanged.
    Unused and secret parameters are not stored; a stored secret appears as {"from_secret": name}. The source of an
    untrusted run has "untrusted": true, which must be sent with it. The source of a run of a commit has `git`,
    which cannot be submitted.""")
    async def of_run(self, request: web.Request) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot)
            name, text, is_untrusted = await run_queries.source_of(snapshot, run_id)
            plan = await run_queries.plan_of(snapshot, run_id)
        action = None
        if plan.git is None:
            if await self._is_unchanged_action(request, name, text):
                action = name
        else:  # a file from a repository is stored as committed, including passwords
            text = await asyncio.to_thread(with_masked_passwords, text)
        redacted_plan = plan_for_display(plan)
        given = supplied_parameters(redacted_plan.tasks)
        source = _source_view(text, action, plan.start_node, given) | {"untrusted": is_untrusted}
        return http.answer(source if plan.git is None else source | {"git": git_context_view(plan.git)})

    @Route("GET", "/api/v1/schedules/{name}/source", Permission.VIEWER, By.READ, query="inputs", answers={200: Source})
    @summary("""Show what a schedule runs: its action or pipeline file, with the parameters that it passes. ?inputs=1
    adds the JSON Schema of its parameters, unless it has errors.""")
    async def of_schedule(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        row, schedule = await load_schedule(self.replica, project, name)
        given = dict(schedule.parameters)
        text = await asyncio.to_thread(with_masked_passwords, row["source"]) if row["repository"] else row["source"]
        source = _source_view(text or None, row["action"], row["start_node"], given)
        if http.is_set(request, "inputs"):
            with suppress(PistageError):
                source["inputs"] = await self.planner.form_schema(Submission(row["source"], row["action"]), project)
        return http.answer(source)

    async def _is_unchanged_action(self, request: web.Request, name: str, text: str) -> bool:
        """Return whether the request's project has a registered action `name` whose current source is `text`."""
        try:
            registered = await self.planner.find_action(name, self.callers.project_of(request))
        except PistageError as refusal:
            if refusal.code is not Code.NOT_FOUND:
                raise
            return False
        return registered.text == text


def _source_view(definition: str | None, action: str | None, start_node: str | None, given: dict[str, Any]) -> Source:
    return {"definition": definition, "action": action, "start_node": start_node, "with": given, "untrusted": False}
