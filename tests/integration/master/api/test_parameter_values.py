"""Tests that the HTTP API interprets pipeline parameters identically, however a run is started.

A submission, a batch, a webhook and a schedule must all produce the same plan (the pipeline with its parameters filled
in), which the API returns whole or for one task.
"""

import json
from pathlib import Path
from typing import Any

from tests.support.e2e.processes import until
from tests.support.master.fakes import Api, a_master
from tests.support.master.triggers.deliveries import put, send
from tests.support.master.triggers.outcomes import until_fired

DOCUMENT = """
name: Release
image: busybox
uses:
  main:
    - run: echo {{ .version }} {{ .version == 3.1 }} {{ .build }} {{ [.publish] }}
    - {run: echo published, when: .publish}
with: {build: none}
"""
#: The same values in JSON and in YAML.
AS_JSON = '{"version": 3.10, "build": null, "publish": false}'
AS_TEXT = json.dumps("version: 3.10\nbuild: ~\npublish: False\n")


async def scripts(api: Api, run_id: str) -> list[Any]:
    _, answer = await api.call("GET", f"/api/v1/runs/{run_id}/plan")
    return [(step["script"], step["skip_reason"]) for step in answer["plan"]["tasks"][0]["body"]["children"]]


async def test_every_route_parses_parameter_values_identically(tmp_path: Path) -> None:
    headers = {"Content-Type": "application/json"}
    text = json.dumps(DOCUMENT)
    async with a_master(tmp_path) as api:
        made = []
        for given in (AS_JSON, AS_TEXT):
            body = f'{{"definition": {text}, "with": {given}}}'
            made.append((await api.call("POST", "/api/v1/runs", data=body, headers=headers))[1]["id"])
            body = f'{{"definition": {text}, "runs": [{{"with": {given}}}]}}'
            _, batch = await api.call("POST", "/api/v1/runs/batch", data=body, headers=headers)
            made.append(batch["items"][0]["id"])
            body = f'{{"definition": {text}, "schedule": {{"cron": "* * * * * *", "with": {given}}}}}'
            name = f"tick-{len(made)}"
            assert (await api.call("PUT", f"/api/v1/schedules/{name}", data=body, headers=headers))[0] == 200
            made.append((await until_fired(api, name))[0]["run"]["id"])
            await put(api, definition=DOCUMENT, inputs={}, **{"with": json.loads(AS_TEXT)})
            _, delivered = await send(api, json.dumps({"n": len(made)}).encode())
            made.append(delivered["run"]["id"])
        await put(api, definition=DOCUMENT, inputs={name: name for name in ("version", "publish")}, **{"with": {}})
        made.append((await send(api, AS_JSON.encode()))[1]["run"]["id"])
        found = [await scripts(api, run_id) for run_id in made]
    assert (
        found == [[("echo 3.10 true none [false]", None), ("echo published", "its condition is false: .publish")]] * 9
    )


async def test_bodies_may_have_any_text_encoding_but_no_repeated_key(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        for body in (DOCUMENT.encode("utf-16"), b"\xef\xbb\xbf" + DOCUMENT.replace("\n", "\r\n").encode()):
            status, found = await api.call("POST", "/api/v1/lint", data=body)
            assert (status, found["name"]) == (200, "Release")
        twice = '{"action": "Release", "with": {"a": 1, "a": 2}}'
        status, refused = await api.call("POST", "/api/v1/runs", data=twice)
        assert (status, "the key 'a' appears twice" in refused["detail"]) == (422, True)


async def test_requesting_the_plan_of_a_matrix_job_returns_its_parent_task(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        made = await api.submit("name: A\nimage: a\nuses: {one: {run: x}, many: {matrix: {n: [1, 2]}, run: y}}")
        path = f"/api/v1/runs/{made['id']}/plan?task="

        async def has_legs() -> bool:
            return len((await api.run(made["id"]))["tasks"]) == 4

        await until(has_legs)
        for asked, shown in (("one", "one"), ("many", "many"), ("many:2", "many")):
            assert [task["name"] for task in (await api.call("GET", path + asked))[1]["plan"]["tasks"]] == [shown]
        assert (await api.call("GET", f"{path}none"))[0] == 404
