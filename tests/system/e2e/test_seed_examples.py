"""End-to-end tests that the example pipelines from the project's original specification run as described.

These "seed examples" are in tests/support/seeds. They run on Docker, and are checked against the engine's own records.
The `dep` key calls an action (a reusable pipeline).
"""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from pistage.core.definition import checked_pipeline_name
from tests.support.e2e.engine_events import Engine, Watch, watching
from tests.support.e2e.processes import Processes, an_api, ended, has_agent, until
from tests.support.engine import require_engine
from tests.support.master.fakes import Api
from tests.support.paths import SEEDS

pytestmark = [pytest.mark.engine]

CLONE = "git clone git@github.com:projecteru2/pistages.git"


Seeded = tuple[Processes, Api, Watch]


@pytest.fixture(scope="module")
def serving(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    """Start a master and an agent once for the module."""
    require_engine()
    owned = Processes(tmp_path_factory.mktemp("seeds"))
    try:
        owned.start_master()
        owned.start_agent()
        yield owned
    finally:
        owned.stop_all()


@pytest.fixture
async def seeded(serving: Processes, engine: Engine) -> AsyncIterator[Seeded]:
    """Yield the cluster with the seed actions registered again, replacing any versions from earlier tests."""
    async with an_api(serving) as api, watching(Engine(engine.socket, serving.directory)) as watch:
        await until(lambda: has_agent(api))
        for name in ("clone-repo-fixed", "clone-pistages", "clone-repo-or-pistages"):
            text = (SEEDS / f"{name}.yaml").read_bytes()
            status, put = await api.call("PUT", f"/api/v1/actions/{checked_pipeline_name(text)}", data=text)
            assert status in {200, 201}, put
        yield serving, api, watch


async def run(api: Api, name: str) -> dict[str, Any]:
    made = await api.submit((SEEDS / name).read_text())
    done = await ended(api, made["id"])
    assert done["state"] == "succeeded", json.dumps(done, indent=1)
    return done


async def test_seed_example_runs_unchanged_in_one_container(seeded: Seeded) -> None:
    images = {
        "clone-repo-fixed.yaml": "alpine/git",
        "clone-pistages.yaml": "alpine/git",
        "build-with-image.yaml": "bitnami/git",
        "clone-repo-or-pistages.yaml": "alpine/git",
        "build-with-default.yaml": "bitnami/git",
        "build-inherits-image.yaml": "alpine/git",
    }
    _, api, watch = seeded
    for document, done in zip(images, await asyncio.gather(*(run(api, one) for one in images)), strict=True):
        (container,) = await until(lambda: watch.containers_of(done["id"]))  # noqa: B023 - awaited here
        config = container["Config"]
        assert (document, config["Image"]) == (document, images[document])
        assert config["Entrypoint"][0] == "/bin/sh"
        assert any(CLONE in variable for variable in config["Env"]), document
        assert config["WorkingDir"] == "/workspace"
        assert watch.execs_of(container) == []


async def test_parameter_passed_with_dep_selects_the_cloned_repository(seeded: Seeded) -> None:
    _, api, watch = seeded
    text = (SEEDS / "clone-repo.yaml").read_bytes()
    assert (await api.call("PUT", "/api/v1/actions/Clone Repo", data=text))[0] == 201
    done = await run(api, "build-with-repo.yaml")
    (container,) = await until(lambda: watch.containers_of(done["id"]))
    assert container["Config"]["Image"] == "bitnami/git"
    assert "git clone git@github.com:anrs/aa.git" in json.dumps(container["Config"])


async def test_action_with_a_required_parameter_runs_only_if_it_is_given(seeded: Seeded) -> None:
    _, api, watch = seeded
    text = (SEEDS / "clone-repo.yaml").read_text()
    status, refused = await api.call("POST", "/api/v1/runs", data=text)
    assert status == 422 and "repo" in refused["detail"]
    body = json.dumps({"definition": text, "with": {"repo": "git@github.com:anrs/aa.git"}})
    done = await ended(api, (await api.submit(body))["id"])
    assert done["state"] == "succeeded"
    await until(lambda: len(watch.containers_of(done["id"])) == 1)


async def test_build_and_lint_runs_two_containers_in_parallel(seeded: Seeded) -> None:
    _, api, watch = seeded
    done = await run(api, "build-and-lint.yaml")
    await watch.until_clean()  # by then the events of all commands have arrived
    await until(lambda: len(watch.containers_of(done["id"])) == 2)
    containers = watch.containers_of(done["id"])
    assert [container["Config"]["Image"] for container in containers] == ["alpine/git"] * 2
    assert [[text.split()[-1] for text in watch.execs_of(each)] for each in containers] == [["channel"]] * 2
    attempts = [task["attempts"][0] for task in done["tasks"]]
    assert max(one["assigned_at"] for one in attempts) < min(one["finished_at"] for one in attempts)
    async with api.session.get(f"{api.url}/api/v1/runs/{done['id']}/logs") as response:
        text = await response.text()
    assert "make: build" in text and "make: lint" in text


async def test_json_pipeline_example_runs_with_its_image_and_network(seeded: Seeded) -> None:
    owned, api, watch = seeded
    done = await run(api, "test.json")
    (container,) = await until(lambda: watch.containers_of(done["id"]))
    assert container["Config"]["Image"] == "java-pipeline:1.0.1"
    assert container["Config"]["Cmd"] == ["feed", "/dev/null", "/usr/bin/java-pipeline", "--defaults"]
    (network,) = await until(lambda: watch.networks_of(done["id"]))
    assert (network["Driver"], network["Name"] != "pipeline_default") == ("bridge", True)
    assert container["HostConfig"]["NetworkMode"] == network["Name"]
    assert "default" in container["NetworkSettings"]["Networks"][network["Name"]]["Aliases"]
    code, out, _ = await owned.cli("logs", done["id"])
    assert (code, out) == (0, b"java-pipeline 1.0.1 in /workspace with: --defaults\n")
    await watch.until_clean()


async def test_a_volume_is_shared_by_the_tasks_that_name_it_and_removed_after_the_run(seeded: Seeded) -> None:
    document = json.loads((SEEDS / "test.json").read_text())
    (task,) = document["pipelineTasks"]
    (step,) = task["steps"]
    step |= {
        "image": "busybox",
        "volumes": ["pipeline_default:/data"],
        "command": ["sh", "-c", "echo kept > /data/file"],
    }
    reading = step | {
        "volumes": ["pipeline_default:/data:ro"],
        "command": ["sh", "-c", "cat /data/file; echo x > /data/file"],
    }
    after = {"name": "after", "dependencies": [task["name"]], "steps": [reading]}
    document["pipelineTasks"].append(after)
    _, api, watch = seeded
    done = await ended(api, (await api.submit(json.dumps(document)))["id"])
    assert done["state"] == "failed"
    async with api.session.get(f"{api.url}/api/v1/runs/{done['id']}/logs?task=after&attempt=1") as response:
        text = await response.text()
    assert "kept\n" in text and "Read-only" in text  # the order of the two streams is random
    (volume,) = await until(lambda: watch.volumes_of(done["id"]))
    assert (volume["Driver"], volume["Name"] != "pipeline_default") == ("local", True)
    await watch.until_clean()


async def test_an_alias_is_resolved_from_another_task_of_the_run(seeded: Seeded) -> None:
    document = json.loads((SEEDS / "test.json").read_text())
    (task,) = document["pipelineTasks"]
    (step,) = task["steps"]
    step |= {"image": "busybox", "command": ["nc", "-l", "-p", "7777", "-e", "echo", "heard"]}
    ask = "for i in $(seq 500); do nc default 7777 </dev/null && exit 0; sleep 0.2; done; exit 1"
    asking = step | {"name": "ask", "networks": [{"name": "pipeline_default"}], "command": ["sh", "-c", ask]}
    document["pipelineTasks"].append({"name": "asking", "steps": [asking]})
    _, api, watch = seeded
    done = await ended(api, (await api.submit(json.dumps(document)))["id"])
    assert done["state"] == "succeeded", done
    async with api.session.get(f"{api.url}/api/v1/runs/{done['id']}/logs?task=asking&stream=stdout") as response:
        assert await response.text() == "heard\n"
    await until(lambda: len(watch.networks_of(done["id"])) == 1)
    await watch.until_clean()


async def test_step_starts_while_an_async_step_still_runs_in_the_same_container(seeded: Seeded) -> None:
    sleep = (
        "name: Sleep\nimage: alpine\nasync: true\nwith: {duration: 16}\n"
        "run: sleep {{ .duration }}; until [ -e over ]; do sleep 0.1; done\n"
    )
    # A third step releases Sleep, so the second step's finish is recorded first, however fast either process exits.
    ping = (
        "name: Ping\nuses:\n"
        "  one: [{dep: Sleep, with: {duration: 0.1}}, {run: echo ping one}, {run: touch over}]\n"
        "  two: [{dep: Sleep, with: {duration: 0.1}}, {run: echo ping two}, {run: touch over}]\n"
    )
    _, api, watch = seeded
    assert (await api.call("PUT", "/api/v1/actions/Sleep", data=sleep))[0] == 201
    done = await ended(api, (await api.submit(ping))["id"])
    assert done["state"] == "succeeded"
    await until(lambda: len(watch.containers_of(done["id"])) == 2)
    for task in done["tasks"]:
        slept, pinged, _ = task["attempts"][0]["steps"]
        assert slept["container"] == pinged["container"]
        assert pinged["finished_at"] < slept["finished_at"]


async def test_many_runs_at_once_leave_nothing_behind(seeded: Seeded) -> None:
    _, api, watch = seeded
    text = json.dumps(json.loads((SEEDS / "test.json").read_text()) | {"name": "many"})
    runs = await asyncio.gather(*(api.submit(text) for _ in range(6)))
    done = await asyncio.gather(*(ended(api, each["id"]) for each in runs))
    assert {each["state"] for each in done} == {"succeeded"}
    assert sorted(each["number"] for each in done) == [1, 2, 3, 4, 5, 6]
    await watch.until_clean()
