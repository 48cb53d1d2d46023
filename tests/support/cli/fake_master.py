"""A fake master with canned responses, for CLI tests."""

import asyncio
import json
from collections.abc import Callable, Iterator
from typing import Any

from aiohttp import web

from pistage.errors import Code, PistageError
from tests.support.cli.printed import Piece, Printed

AT = "2024-01-01T00:00:0{}.000Z"


def step(step_id: str, name: str) -> dict[str, Any]:
    return {"kind": "step", "id": step_id, "name": name, "context": "c1"}


def task(name: str, *steps: dict[str, Any], needs: tuple[str, ...] = ()) -> dict[str, Any]:
    body = {"kind": "sequence", "name": name, "children": list(steps)}
    return {"name": name, "needs": list(needs), "body": body, "contexts": [{"id": "c1", "image": "alpine"}]}


class FakeMaster:
    """Serves one run, `demo#1`, whose state, plan, events and logs the test sets. `requests` records all requests."""

    def __init__(self) -> None:
        self.url = ""
        self.state = "succeeded"
        self.is_held = False  # events stay open until `release`
        self.plan: dict[str, Any] = {
            "name": "demo",
            "dialect": "pistages",
            "tasks": [task("a", step("1", "one")), task("b", step("1", "two"), needs=("a",))],
        }
        self.events: list[dict[str, Any]] = []
        self.printed = Printed([Piece("a", "1", "stdout", b"hello\n")])
        self.found: list[dict[str, Any]] = []  # the result of a log search across runs
        self.action = "name: Clone\x1b[31m Repo\n"  # the text of each action
        self.agent_ids: tuple[str, ...] = ("ag1",)  # all named "box"
        self.missing = 0  # bytes missing from the stdout of task `a`
        self.refusal: PistageError | None = None
        self.log_refusal: PistageError | None = None  # for log requests only
        self.requests: list[tuple[str, str, Any]] = []
        self.queries: list[dict[str, str]] = []  # the query of each request

    def run(self) -> dict[str, Any]:
        is_over = self.state in {"succeeded", "failed", "cancelled", "lost"}
        steps = [{"id": "1", "name": "one", "state": self.state, "image": "alpine", "stdout_bytes": 6, "reason": ""}]
        steps[0]["stdout_missing"] = self.missing
        attempt = {"id": "at", "number": 1, "agent_name": "x", "state": self.state, "steps": steps}
        tasks = [{"name": "a", "state": self.state, "needs": [], "attempts": [attempt], "reason": ""}]
        return {
            "id": "01hq",
            "number": 1,
            "name": "demo",
            "state": self.state,
            "reason": "",
            "owner": "me",
            "notes": [],
            "created_at": AT.format(0),
            "started_at": AT.format(0),
            "finished_at": AT.format(2) if is_over else None,
            "tasks": tasks,
            "warnings": [],
        }

    async def handle(self, request: web.Request) -> web.StreamResponse:  # noqa: PLR0911, PLR0912 - a table
        body = await request.text()
        path = request.path.removeprefix("/api/v1")
        self.requests.append((request.method, path, json.loads(body) if body[:1] == "{" else body))
        self.queries.append(dict(request.query))
        refusal = self.refusal or (self.log_refusal if path.endswith("/logs") else None)
        if refusal is not None:
            return web.json_response(refusal.to_problem(), status=refusal.http_status)
        match request.method, path.strip("/").split("/"):
            case "POST", ["runs" | "scripts"]:
                return web.json_response(self.run(), status=201)
            case "GET", ["runs"]:
                return web.json_response({"items": [self.run()], "next": None})
            case "GET", ["runs", "demo#1" | "01hq" | "01"]:
                return web.json_response(self.run())
            case "GET", ["runs", "01hq", "plan"]:
                return web.json_response({"plan": self.plan})
            case "GET", ["runs", "01hq", "events"]:
                return await self._send_events(request)
            case "GET", ["runs", "01hq", "logs"]:
                return await _send(request, self.printed.answer(request.headers["Accept"], request.query))
            case "GET", ["logs"]:
                return await _send(request, (json.dumps(value).encode() + b"\n" for value in self.found))
            case "POST", ["runs", _, "cancel"]:
                self.state = "cancelled"
                return web.json_response(self.run())
            case "GET", ["agents"]:
                agent = {"name": "box", "state": "up", "runtimes": ["docker"], "labels": {"gpu": "true"}}
                more = {"capacity": {"slots": 8, "cpus_milli": 2000, "memory_bytes": 2**30}, "used": {"slots": 1}}
                return web.json_response({"items": [{"id": id_} | agent | more for id_ in self.agent_ids]})
            case "POST", ["agents", _, "drain" | "resume"]:
                return web.json_response({"id": "ag1", "name": "box"})
            case "GET", ["actions"]:
                item = {"name": "Clone Repo", "version": 2, "is_predefined": False, "sha256": "ab" * 32}
                return web.json_response({"items": [item | {"updated_at": None}]})
            case "GET", ["actions", name]:
                return web.json_response({"name": name, "version": 2, "text": self.action})
            case "GET", ["actions", name, "schema"]:
                return web.json_response({"title": name, "type": "object", "additionalProperties": True})
            case "PUT", ["actions", name]:
                return web.json_response({"name": name, "version": 1, "is_new": True, "warnings": []}, status=201)
            case "POST", ["plan"]:
                return web.json_response({"plan": self.plan, "findings": []})
            case "DELETE", ["actions", _]:
                return web.Response(status=204)
        error = PistageError(Code.NOT_FOUND, f"no {path}", hint="look elsewhere")
        return web.json_response(error.to_problem(), status=404)

    async def _send_events(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        finished = {"kind": "run_finished", "state": self.state, "at": AT.format(2), "reason": ""}
        for number, event in enumerate([*self.events, *([] if self.is_held else [finished])], 1):
            await response.write(f"id: {number}\nevent: {event['kind']}\ndata: {json.dumps(event)}\n\n".encode())
        if self.is_held:
            await asyncio.Event().wait()
        return response


async def _send(request: web.Request, pieces: Iterator[bytes]) -> web.StreamResponse:
    response = web.StreamResponse()
    await response.prepare(request)
    for piece in pieces:
        await response.write(piece)
    return response


Pistage = Callable[..., int]
