"""Which optional secrets the plan of a run requests."""

import pytest

from pistage.core.commands import versions
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.chaos.cluster import until
from tests.support.master.fakes import a_master

SECRETS = "secrets: {A: {name: one, optional: true}, B: {name: two, optional: true, as: file}}"
PIPELINE = f"image: alpine\nrun: x\n{SECRETS}\nservices: {{db: {{image: db, {SECRETS}}}}}\n"


@pytest.mark.parametrize("version", [6, versions.NEWEST])
async def test_only_trusted_runs_request_those_that_exist_in_their_project(tmp_path, monkeypatch, version) -> None:
    monkeypatch.setattr(versions, "NEWEST", version)
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "master", cluster_key_file=tmp_path / "key", projects=("default", "lab")) as api:

        async def later_runs():
            found = (await api.call("GET", "/api/v1/runs?name=later"))[1]["items"]
            return len(found) == 2 and found[::-1]

        for path in ("one", "two?project=lab"):
            assert (await api.call("PUT", f"/api/v1/secrets/{path}", json={"value": "long enough"}))[0] == 200
        later = f"name: later\nafter: {{pipeline: first, state: ended}}\n{PIPELINE}"
        status, answer = await api.call("POST", "/api/v1/runs", data=later)
        assert status < 300, answer["detail"]
        runs = []
        for is_untrusted in (False, True):
            body = {"definition": f"name: first\n{PIPELINE}", "untrusted": is_untrusted}
            runs.append((await api.call("POST", "/api/v1/runs", json=body))[1])
            await api.call("POST", f"/api/v1/runs/{runs[-1]['id']}/cancel")
        runs += await until(later_runs, 30)
        for run, expected in zip(runs, [(["one"], {"B": ""}), ([], {"A": "", "B": ""})] * 2, strict=True):
            (task,) = (await api.call("GET", f"/api/v1/runs/{run['id']}/plan"))[1]["plan"]["tasks"]
            for user in (task["body"]["children"][0], task["services"][0]):
                assert ([one["name"] for one in user["secrets"]], user["env"]) == expected
