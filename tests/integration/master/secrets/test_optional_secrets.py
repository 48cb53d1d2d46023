"""Which optional secrets the plan of a run requests."""

import pytest

from pistage.core.commands import versions
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.chaos.cluster import until
from tests.support.git.watched import a_watched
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


async def test_a_schedule_follows_a_secret_that_is_set_or_removed(tmp_path) -> None:
    async def newest_requests(*names: str) -> bool:
        for run in (await api.call("GET", "/api/v1/runs?limit=1"))[1]["items"]:
            await api.call("POST", f"/api/v1/runs/{run['id']}/cancel")
            (task,) = (await api.call("GET", f"/api/v1/runs/{run['id']}/plan"))[1]["plan"]["tasks"]
            return tuple(one["name"] for one in task["services"][0]["secrets"]) == names
        return False

    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "master", cluster_key_file=tmp_path / "key") as api:
        await api.call("POST", "/api/v1/runs", data=f"name: tick\nschedule: '* * * * * *'\n{PIPELINE}")
        await until(newest_requests, 10)
        await api.call("PUT", "/api/v1/secrets/one", json={"value": "long enough"})
        await until(lambda: newest_requests("one"), 10)
        await api.call("DELETE", "/api/v1/secrets/one")
        await until(newest_requests, 10)


async def test_the_pull_request_of_a_fork_requests_none(tmp_path) -> None:
    make_key_file(tmp_path / "key")
    async with a_watched(tmp_path, f"on: pull_request\n{PIPELINE}", cluster_key_file=tmp_path / "key") as watched:
        assert (await watched.api.call("PUT", "/api/v1/secrets/one", json={"value": "long enough"}))[0] == 200
        for number, is_fork, expected in ((7, False, ["one"]), (8, True, [])):
            watched.tree.git("switch", *(("--detach",) if is_fork else ("-c", "topic")))
            watched.tree.git("update-ref", f"refs/pull/{number}/head", commit := watched.tree.commit())
            watched.forge.open(number, "topic", commit, is_fork=is_fork)
            assert len(await watched.look()) == 1
            (run_id,) = (await watched.rows("SELECT id FROM run ORDER BY rowid"))[-1]
            tasks = (await watched.api.call("GET", f"/api/v1/runs/{run_id}/plan"))[1]["plan"]["tasks"]
            for user in (tasks[-1]["body"]["children"][0], tasks[-1]["services"][0]):
                assert ([one["name"] for one in user["secrets"]], "A" in user["env"]) == (expected, is_fork)
