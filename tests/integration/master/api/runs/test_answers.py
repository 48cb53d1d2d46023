"""The short way of a submission gives what the long one does: the answer without a read, and a plan that was kept."""

import asyncio
import json
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core.definition import make_plan
from pistage.master.api.views import runs
from tests.support.master.fakes import HELLO_YAML, Api
from tests.support.master.people import a_project, a_user, propose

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
def planned(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Has an item for each plan that was made."""
    made: list[object] = []
    monkeypatch.setattr(
        "pistage.master.planning.planner.make_plan", lambda text, **given: made.append(text) or make_plan(text, **given)
    )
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


async def test_the_answer_to_a_submission_is_the_run_as_it_is_shown(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    for n, definition in enumerate(DEFINITIONS):
        body = json.dumps({"definition": json.dumps({"name": f"d{n}"} | definition), "untrusted": n == 2})
        with monkeypatch.context() as patch:
            patch.delattr(runs, "show_run")
            answer = await api.submit(body)
        shown = await api.run(answer["id"])
        assert 0 < answer["applied_index"] <= shown["applied_index"]
        shown |= {"applied_index": answer["applied_index"], "warnings": answer["warnings"]}
        assert json.dumps(answer, indent=1) == json.dumps(shown, indent=1)


async def test_a_run_that_ends_at_once_is_answered_as_ended(api: Api) -> None:
    answer = await api.submit(json.dumps({"name": "d", "uses": {"a": {"when": "1 == 2", "steps": [STEP]}}}))
    assert answer["finished_at"] == answer["created_at"] == answer["tasks"][0]["finished_at"]


async def test_the_same_is_planned_once_and_other_parameters_anew(api: Api, planned: list[object]) -> None:
    def body(value: str) -> str:
        return f'{{"definition": {json.dumps(ECHO_YAML)}, "with": {{"x": {value}}}}}'

    values = ["1", "1.0", "1.00", "true", '"one"']
    for _ in range(2):
        assert [await script_of(api, body(one)) for one in values] == ["echo " + one.strip('"') for one in values]
    assert len(planned) == len(values)


async def test_a_kept_plan_follows_its_actions(api: Api, planned: list[object]) -> None:
    await register(api, "Inner", "echo first")
    assert [await script_of(api, USER_YAML) for _ in range(2)] == ["echo first"] * 2
    assert len(planned) == 1
    await register(api, "Inner", "echo second")
    assert await script_of(api, USER_YAML) == "echo second"
    text = "name: Inner\nimage: busybox\nrun: echo replaced\n"
    stored = c.StoredText(of=c.TextOf.ACTION, key=("default", "Inner", "2"), text=text)
    await propose(api, c.ReplaceTexts(texts=(stored,)))
    assert await script_of(api, USER_YAML) == "echo replaced"
    await propose(api, c.DeleteAction(project="default", name="Inner"))
    assert (await api.call("POST", "/api/v1/runs", data=USER_YAML))[0] == 422


async def test_projects_and_roles_share_no_plan(api: Api) -> None:
    await a_project(api, "other")
    for project in ("default", "other"):
        await register(api, "Inner", f"echo {project} {{{{ .x }}}}", project)
    body = '{"action": "Inner", "with": {"x": "x"}}'
    assert [await script_of(api, body, one) for one in ("default", "other")] == ["echo default x", "echo other x"]
    runner = await a_user(api, "runner", default="runner")
    assert (await runner.call("POST", "/api/v1/runs", data=body))[0] == 403  # x is no declared input


async def test_warnings_of_what_is_missing_are_not_kept_with_a_plan(api: Api, planned: list[object]) -> None:
    text = HELLO_YAML + "notify: [{to: ops}]\n"
    assert [one["code"] for one in (await api.submit(text))["warnings"]] == ["no-receiver"]
    status, answer = await api.call("PUT", "/api/v1/notices/ops", json={"url": "https://example.com/hook"})
    assert status in {200, 201}, answer
    assert (await api.submit(text))["warnings"] == []
    assert len(planned) == 1


async def test_a_text_that_many_submit_at_once_is_planned_once(api: Api, planned: list[object]) -> None:
    made = await asyncio.gather(*(api.submit() for _ in range(20)))
    assert (len({run["id"] for run in made}), len(planned)) == (20, 1)
    wrong = [api.call("POST", "/api/v1/runs", data=HELLO_YAML + "needs: nobody\n") for _ in range(5)]
    assert [status for status, _ in await asyncio.gather(*wrong)] == [422] * 5
