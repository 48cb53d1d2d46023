"""Tests of the permissions of the `runner` user role, which can start existing pipelines but cannot run its own code.

It can start only registered actions (reusable pipelines stored in the project), with their declared inputs.
"""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.master.fakes import Api, a_master
from tests.support.master.users import a_user

RUNS = "/api/v1/runs"
DEPLOY = "name: Deploy\nimage: busybox\ninputs:\n  to: {default: staging}\nrun: echo {{ .to | q }}\n"
LOOSE = "name: Loose\nimage: busybox\nwith: {command: date}\nrun: '{{ .command }}'\n"
MORE_THAN_A_RUNNER_MAY = {
    "a pipeline file": {"definition": DEPLOY},
    "the predefined action": {"action": "Clone Repository"},
    "not a declared input of 'Loose'": {"action": "Loose", "with": {"command": "id"}},
    "not a declared input of 'Deploy'": {"action": "Deploy", "with": {"image": "mine"}},
    "a stored secret": {"action": "Deploy", "with": {"to": {"from_secret": "key"}}},
    "a start node": {"action": "Deploy", "start_node": "main"},
}


@pytest.fixture
async def runner(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_master(tmp_path) as api:
        for name, text in (("Deploy", DEPLOY), ("Loose", LOOSE)):
            assert (await api.call("PUT", f"/api/v1/actions/{name}", data=text.encode()))[0] in {200, 201}
        yield await a_user(api, "ada", default="runner")


def batch_of(body: dict[str, Any]) -> dict[str, Any]:
    source = {key: value for key, value in body.items() if key in {"action", "definition"}}
    return source | {"runs": [{}, {key: value for key, value in body.items() if key not in source}]}


async def test_runner_can_start_an_action_singly_or_in_a_batch(runner: Api) -> None:
    body = {"action": "Deploy", "with": {"to": "{{ 6 * 7 }}"}}
    status, run = await runner.call("POST", RUNS, json=body)
    assert (status, run["owner"]) == (201, "ada")
    assert "{{ 6 * 7 }}" in str((await runner.call("GET", f"{RUNS}/{run['id']}/plan"))[1])
    assert (await runner.call("POST", f"{RUNS}/batch", json=batch_of(body)))[0] == 201
    assert (await runner.call("POST", RUNS, json={"action": "Loose"}))[0] == 201


async def test_runner_cannot_submit_anything_but_declared_action_inputs(runner: Api) -> None:
    for cause, body in MORE_THAN_A_RUNNER_MAY.items():
        for path, sent in ((RUNS, body), (f"{RUNS}/batch", batch_of(body))):
            status, refusal = await runner.call("POST", path, json=sent)
            assert status == 403 and cause in refusal["detail"], (path, refusal)
    mounted = {"action": "Deploy", "mounts": [{"source": "/srv", "target": "/srv"}]}
    assert (await runner.call("POST", RUNS, json=mounted))[0] == 403
    for text in (DEPLOY, DEPLOY + "schedule: '0 * * * *'\n"):
        assert (await runner.call("POST", RUNS, data=text.encode()))[0] == 403
    for listed in (RUNS, "/api/v1/schedules"):
        assert (await runner.call("GET", listed))[1]["items"] == []
