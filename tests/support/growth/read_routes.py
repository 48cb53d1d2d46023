"""Lists requests for every read route that a master declares, about every object that its cluster has.

A new route is requested without further ado. A new placeholder or query parameter needs a sample value here.
"""

import asyncio
import json
import re
from collections.abc import Container, Iterator, Mapping
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from pistage.master.api.declaration import Route, routes_in
from pistage.master.api.routes import ROUTE_CLASSES
from pistage.master.web.permissions import INTERNAL
from tests.support.master.fakes import HELLO_YAML, Api

#: Routes that change no state, but are not requested.
NOT_REQUESTED = {
    "/api/v1/cluster/snapshot": "copies the whole state",
    "/api/v1/device-logins": "starts a login",
    "/api/v1/device-logins/token": "needs a login in progress",
    "/api/v1/device-logins/{code}": "needs a login in progress",
    "/api/v1/sso/login": "needs an identity provider",
    "/api/v1/session/accounts": "needs a browser session, and reads only its user",
    "/api/v1/sso/callback": "needs a login in progress",
    "/api/v1/runs/{id}/shells/{shell}": "needs a running task",
    "/hooks/repositories/{name}": "receives the webhooks of Git providers",
    "/hooks/forges/{name}": "receives the webhooks of GitHub Apps",
    "/api/v1/github-app": "needs a manifest flow in progress",
    "/api/v1/forges/{name}/repositories": "asks the Git provider, and reads no runs",
    "/files/{ticket}/{path}": "is reached through the redirect of ?view=1",
}
#: The queries that exercise each parameter. Values that match nothing matter, because they never fill a page.
_SAMPLES = {
    "after": "after=1",
    "all": "all=1",
    "ansi": "ansi=1",
    "as": "as=tar as=content",
    "blocks": "blocks=1",
    "before": "grep=e&before=2",
    "branch": "branch=main branch=none",
    "by": "by=line",
    "by_activity": "by_activity=1",
    "commit": "commit=0000000",
    "compressed": "compressed=1",
    "cron": "cron=@daily",
    "disk": "disk=1",
    "existing": "existing=1 existing=1&by_activity=1",
    "download": "download=1",
    "from": "from=main",
    "each": "each=1",
    "environment": "environment=production",
    "environment_id": "environment_id=none",
    "repository_id": "repository_id=none",
    "event": "event=push event=tag event=local",
    "file": "file=.pistage/ci.yaml",
    "follow": "follow=1",
    "gaps": "gaps=1",
    "grep": "grep=e",
    "hits": "grep=e&hits=1",
    "ignore_case": "grep=E&ignore_case=1",
    "inputs": "inputs=1",
    "kept": "kept=0",
    "kind": "kind=pull_request",
    "labels": "labels=os=linux",
    "mine": "mine=1 mine=1&waiting=1",
    "name": "name=Flaky name=none name=Flaky&state=lost",
    "name_part": "name_part=a name_part=none",
    "needed_by": "needed_by=ship needed_by=second",
    "next": "next=2",
    "offset": "offset=-2",
    "order": "order=time",
    "outcome": "outcome=done outcome=refused",
    "action": "action=runs.create action=none",
    "owner": "owner=cluster owner=none",
    "pipeline": "pipeline=shop/prices/CI pipeline=none",
    "pull_request": "pull_request=7",
    "queue": "queue=default queue=none",
    "ref": "ref=refs/heads/main",
    "regex": "grep=e.&regex=1",
    "repository": "repository=shop/prices repository=none",
    "run": "run=00000000000000000000000000",
    "since": "since=1",
    "since_creation": "since_creation=1",
    "started_by": "started_by=api started_by=schedule,webhook",
    "state": "state=succeeded state=failed state=lost",
    "stream": "stream=stderr",
    "tag": "tag=none",
    "tasks": "tasks=1",
    "timestamps": "timestamps=1",
    "timezone": "timezone=Europe/Berlin",
    "until": "until=1 until=9999999999999",
    "user": "user=ada user=none",
    "version": "version=1",
    "view": "view=1",
    "waiting": "waiting=1",
    # `_of_run` supplies the values of these three for the routes of a run.
    "task": "task=main",
    "step": "task=main&step=1",
    "attempt": "task=main&attempt=1",
    # These are set by the caller, or follow from an earlier response.
    **dict.fromkeys(("cursor", "key", "last", "limit", "project"), ""),
}
_REQUIRED = {"/api/v1/logs": "grep=e", "/api/v1/crontab": "cron=@daily", "/api/v1/pipelines": "name=Flaky"}
_BODIES = {"/api/v1/trees/blocks/missing": json.dumps({"blocks": [{"digest": "0" * 64, "length": 1}]})}
_LOG_FORMATS = ("application/octet-stream", "application/x-ndjson", "text/event-stream")
_ENDLESS = "/api/v1/events"


class ReadRequest(NamedTuple):
    """A request to the route with the path `template`."""

    method: str
    template: str
    url: str
    accept: str = "*/*"

    async def send(self, api: Api) -> tuple[int, bytes]:
        """Return the status and the body of the response, or the first event of an endless one."""
        body = None if self.method == "GET" else _BODIES.get(self.template, HELLO_YAML)
        async with (
            asyncio.timeout(300),
            api.session.request(self.method, api.url + self.url, data=body, headers={"Accept": self.accept}) as answer,
        ):
            is_endless = self.template == _ENDLESS and answer.ok
            return answer.status, await (answer.content.readuntil(b"\n\n") if is_endless else answer.read())


def read_routes() -> list[Route]:
    """Return the routes for clients that change nothing. Background loops use the routes for masters and agents."""
    declared = [route for classes in ROUTE_CLASSES.values() for one in classes for route in routes_in(one)]
    assert NOT_REQUESTED.keys() <= {route.template for route in declared}
    return [
        route
        for route in declared
        if not route.is_change and route.permission not in INTERNAL and route.template not in NOT_REQUESTED
    ]


async def read_requests(
    api: Api, *, page_size: int, project: str = "default", only: Container[tuple[str, int]] | None = None
) -> list[ReadRequest]:
    """Return requests for each read route: about each object in the project, and with each query parameter.

    `only` restricts the routes about one run to the runs with these pipeline names and numbers.
    """
    objects, requests = _Objects(api, project), []
    await objects.find_runs(only)
    for route in read_routes():
        usual = {name: str(page_size) for name in ("limit", "last") if name in route.parameters}
        usual |= {"project": project} if "project" in route.parameters else {}
        is_log = route.template == "/api/v1/runs/{id}/logs"
        for values in await objects.of(route):
            path = re.sub(r"{(\w+)}", lambda found, values=values: quote(values[found[1]], safe=""), route.template)
            run = objects.runs.get(values.get("id", ""))
            for query in _queries(route, run):
                given = ({} if is_log else usual) | _parsed(values.get("query", "")) | query
                url = f"{path}?{urlencode(given | ({'project': project} if is_log else {}))}"
                if "follow" in query and not run["finished_at"]:
                    continue  # the response would not end
                accepts = ("*/*", *_LOG_FORMATS) if is_log and not query and run["finished_at"] else ("*/*",)
                requests += [ReadRequest(route.method, route.template, url, accept) for accept in accepts]
    return list(dict.fromkeys(requests))


def _queries(route: Route, run: Mapping[str, Any] | None) -> Iterator[dict[str, str]]:
    required = _parsed(_REQUIRED.get(route.template, ""))
    yield required
    for name in route.query.split():
        assert name in _SAMPLES, f"add a sample for ?{name}= of {route.template} to {__file__}"
        if run is not None and name in {"task", "step", "attempt"}:
            yield from _of_run(run, name)
        else:
            yield from (required | _parsed(sample) for sample in _SAMPLES[name].split())


def _of_run(run: Mapping[str, Any], parameter: str) -> Iterator[dict[str, str]]:
    """Yield a query for each task, attempt or step of a run."""
    for task in run["tasks"]:
        if parameter == "task":
            yield {"task": task["name"]}
        for attempt in task["attempts"]:
            if parameter == "attempt":
                yield {"task": task["name"], "attempt": str(attempt["number"])}
            elif parameter == "step":
                yield from ({"task": task["name"], "step": step["id"]} for step in attempt["steps"])


def _parsed(query: str) -> dict[str, str]:
    return dict(pair.split("=", 1) for pair in query.split("&") if pair)


class _Objects:
    """Finds the values for the placeholders of routes, through the API."""

    def __init__(self, api: Api, project: str) -> None:
        self._api, self._project = api, project
        self.runs: dict[str, Any] = {}

    async def find_runs(self, only: Container[tuple[str, int]] | None) -> None:
        for run in await self._items("/api/v1/runs"):
            if only is None or (run["name"], run["number"]) in only:
                self.runs[run["id"]] = await self._get(f"/api/v1/runs/{run['id']}")

    async def of(self, route: Route) -> list[dict[str, str]]:  # noqa: PLR0911 - one for each kind of object
        """Return the placeholder values for each object that the route can describe."""
        match re.findall(r"{(\w+)}", route.template):
            case []:
                return [{}]
            case ["id"]:
                return [{"id": run_id} for run_id in self.runs]
            case ["id", "task", "artifact"]:
                return await self._artifacts()
            case ["id", "task", "artifact", "path"]:
                return [one | {"path": path} for one in await self._artifacts() for path in await self._files(one)]
            case ["digest"]:
                return [{"digest": one["digest"]} for one in await self._artifacts()]
            case ["name"] if route.template.startswith("/badges/"):
                return [await self._badge(one["name"]) for one in await self._items("/api/v1/repositories")]
            case ["name"]:
                items = await self._items(route.template.partition("/{name}")[0])
                return [{"name": _name_of(one)} for one in items if not one.get("is_predefined")]
            case _:
                raise AssertionError(f"add values for the placeholders of {route.template} to {__file__}")

    async def _artifacts(self) -> list[dict[str, str]]:
        return [
            {"id": run_id, "task": one["task"], "artifact": one["name"], "digest": one["sha256"]}
            for run_id in self.runs
            for one in await self._items(f"/api/v1/runs/{run_id}/artifacts")
        ]

    async def _files(self, artifact: Mapping[str, str]) -> list[str]:
        path = f"/api/v1/runs/{artifact['id']}/artifacts/{quote(artifact['task'], safe='')}/{artifact['artifact']}"
        return [one["path"] for one in await self._items(path) if one["kind"] == "file"]

    async def _badge(self, repository: str) -> dict[str, str]:
        shown = await self._get(f"/api/v1/repositories/{quote(repository, safe='')}", branch="main")
        return {"name": repository, "query": shown["head"]["badge"]["path"].partition("?")[2]}

    async def _items(self, path: str) -> list[Any]:
        page = await self._get(path)
        assert not page.get("next"), f"{path} has several pages"
        return list(page["items"])

    async def _get(self, path: str, **query: str) -> Any:
        is_global = path == "/api/v1/users"
        status, answer = await self._api.call(
            "GET", path, params=query | ({} if is_global else {"project": self._project})
        )
        assert status == 200, (path, answer)
        return answer


def _name_of(item: Mapping[str, Any]) -> str:
    return str(item.get("name") or item.get("user") or item["definition"])
