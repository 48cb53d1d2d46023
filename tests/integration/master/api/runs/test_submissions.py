"""Tests that submitting a pipeline file returns a correct run, unaffected by earlier or concurrent submissions.

The master turns each file into a plan by filling in its parameters and actions (reusable pipelines). It caches only the
parsed file, and that cache must never affect a plan.
"""

import asyncio
import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core.definition import build_plan
from pistage.core.values.documents import read_tree
from pistage.errors import PistageError
from pistage.master.planning.planner import predefined_action
from tests.support.master.fakes import HELLO_YAML, Api
from tests.support.master.users import a_project, a_user, propose
from tests.support.paths import ROOT

STEP = {"run": "true", "image": "busybox"}
DEFINITIONS: list[dict[str, Any]] = [
    STEP,
    STEP | {"priority": 3, "queue": "q", "queue_timeout": "1h", "retry": 2, "concurrency": {"group": "g", "limit": 1}},
    {"uses": {"a": [STEP, STEP], "b": {"needs": "a", "steps": [STEP]}, "c": {"needs": [], "steps": [STEP]}}},
    {"uses": {"a": {"when": "1 == 2", "steps": [STEP]}, "b": {"needs": [], "may_fail": True, "steps": [STEP]}}},
    {"uses": {"a": [STEP], "b": {"needs": "a", "matrix": {"n": [1, 2]}, "steps": [STEP]}}},
    {"uses": {"a": [STEP], "b": {"needs": "a", "approve": True, "steps": [STEP]}}},
]
USER_YAML = "name: User\nuses: {main: [{dep: Inner}]}\n"
ECHO_YAML = "name: Echo\nimage: busybox\ninputs: {x: {}}\nrun: echo {{ .x }}\n"


@pytest.fixture
def parsed(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Return a list that collects each pipeline file that the planner parses."""
    made: list[object] = []
    monkeypatch.setattr("pistage.master.planning.planner.read_tree", lambda text: made.append(text) or read_tree(text))
    return made


async def script_of(api: Api, body: str, project: str = "default") -> str:
    run = await api.submit(body, params={"project": project})
    _, shown = await api.call("GET", f"/api/v1/runs/{run['id']}/plan", params={"project": project})
    node = shown["plan"]["tasks"][0]["body"]
    while "children" in node:
        node = node["children"][0]
    return str(node["script"])


async def register(api: Api, name: str, script: str, project: str = "default") -> None:
    text = f"name: {name}\nimage: busybox\nrun: {script}\n"
    status, answer = await api.call("PUT", f"/api/v1/actions/{name}", data=text, params={"project": project})
    assert status in {200, 201}, answer


async def test_submission_response_equals_the_fetched_run(api: Api) -> None:
    for n, definition in enumerate(DEFINITIONS):
        body = json.dumps({"definition": json.dumps({"name": f"d{n}"} | definition), "untrusted": n == 2})
        answer = await api.submit(body)
        shown = await api.run(answer["id"])
        assert 0 < answer["applied_index"] <= shown["applied_index"]
        shown |= {"applied_index": answer["applied_index"], "warnings": answer["warnings"]}
        assert json.dumps(answer, indent=1) == json.dumps(shown, indent=1)


async def test_run_that_finishes_immediately_is_returned_as_finished(api: Api) -> None:
    answer = await api.submit(json.dumps({"name": "d", "uses": {"a": {"when": "1 == 2", "steps": [STEP]}}}))
    assert answer["finished_at"] == answer["created_at"] == answer["tasks"][0]["finished_at"]


async def test_pipeline_file_is_parsed_once_for_different_parameters(api: Api, parsed: list[object]) -> None:
    def body(value: str) -> str:
        return f'{{"definition": {json.dumps(ECHO_YAML)}, "with": {{"x": {value}}}}}'

    values = ["1", "1.0", "1.00", "true", '"one"']
    for _ in range(2):
        assert [await script_of(api, body(one)) for one in values] == ["echo " + one.strip('"') for one in values]
    assert parsed == [ECHO_YAML]


async def test_plan_reflects_changes_to_its_actions(api: Api, parsed: list[object]) -> None:
    await register(api, "Inner", "echo first")
    assert [await script_of(api, USER_YAML) for _ in range(2)] == ["echo first"] * 2
    assert len(parsed) == 2
    await register(api, "Inner", "echo second")
    assert await script_of(api, USER_YAML) == "echo second"
    text = "name: Inner\nimage: busybox\nrun: echo replaced\n"
    stored = c.StoredText(of=c.TextOf.ACTION, key=("default", "Inner", "2"), text=text)
    await propose(api, c.ReplaceTexts(texts=(stored,)))
    assert await script_of(api, USER_YAML) == "echo replaced"
    await propose(api, c.DeleteAction(project="default", name="Inner"))
    assert (await api.call("POST", "/api/v1/runs", data=USER_YAML))[0] == 422


async def test_plans_are_not_shared_between_projects_or_roles(api: Api) -> None:
    await a_project(api, "other")
    for project in ("default", "other"):
        await register(api, "Inner", f"echo {project} {{{{ .x }}}}", project)
    body = '{"action": "Inner", "with": {"x": "x"}}'
    assert [await script_of(api, body, one) for one in ("default", "other")] == ["echo default x", "echo other x"]
    runner = await a_user(api, "runner", default="runner")
    assert (await runner.call("POST", "/api/v1/runs", data=body))[0] == 403  # x is no declared input


async def test_missing_channel_warning_is_not_cached(api: Api, parsed: list[object]) -> None:
    text = HELLO_YAML + "notify: [{to: ops}]\n"
    assert [one["code"] for one in (await api.submit(text))["warnings"]] == ["no-receiver"]
    status, answer = await api.call("PUT", "/api/v1/notices/ops", json={"url": "https://example.com/hook"})
    assert status in {200, 201}, answer
    assert (await api.submit(text))["warnings"] == []
    assert parsed == [text]


async def test_concurrent_submissions_get_their_own_plans_and_errors(api: Api) -> None:
    bodies = [json.dumps({"definition": ECHO_YAML, "with": {"x": n}}) for n in range(20)]
    assert await asyncio.gather(*(script_of(api, body) for body in bodies)) == [f"echo {n}" for n in range(20)]
    wrong = [api.call("POST", "/api/v1/runs", data=HELLO_YAML + "needs: nobody\n") for _ in range(5)]
    assert [status for status, _ in await asyncio.gather(*wrong)] == [422] * 5


@pytest.mark.parametrize("example", sorted(ROOT.glob("conf/examples/*.yaml")), ids=lambda path: path.stem)
def test_planning_does_not_modify_the_parsed_tree(example: Path) -> None:
    text = example.read_text(encoding="utf-8")
    tree = read_tree(text)
    before = repr(tree)
    with suppress(PistageError):  # some examples need a parameter
        build_plan(text, actions=predefined_action, parse=lambda one: tree if one == text else read_tree(one))
    assert repr(tree) == before
