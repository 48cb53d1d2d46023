"""Tests of the `docker` runtime on the real Podman at PISTAGE_TEST_PODMAN (scripts/services/podman starts one)."""

import json
from collections import Counter

import pytest

from pistage.background import all_of
from pistage.core.model import State
from pistage.core.plans.builds import ENGINE_IMAGE
from pistage.core.plans.plan import HealthCheck, Service
from pistage.core.plans.runtime_expressions import Output
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent, nothing_left
from tests.support.agent.runtimes.archives import archive_of
from tests.support.agent.runtimes.contexts import client_of

pytestmark = pytest.mark.podman

OUTPUTS = (Output(name="value", declared="{}"),)


@pytest.fixture
def podman(podman_engine: str) -> dict[str, str]:
    """Return the settings of an agent that uses Podman's local images."""
    return {"runtime": "docker", "engine": podman_engine, "pull": "missing"}


async def test_task_with_a_service_and_outputs_survives_an_agent_restart(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, podman: dict[str, str]
) -> None:
    serve = "echo served >/tmp/index.html; exec httpd -f -h /tmp"
    health = HealthCheck(command="wget -qO- 127.0.0.1", interval_s=0.5, retries=10_000)
    service = Service(name="web", image="busybox", command=("sh", "-c", serve), health=health)
    # The first step ends only after the restart, so the new agent must find both containers.
    steps = (
        script("echo once >>runs; echo begun; until [ -e /tmp/go ]; do sleep 0.1; done"),
        script('until wget -qO page web; do sleep 0.1; done; cat runs page >"$PISTAGE_OUTPUTS/value"', id="2"),
    )
    agent = await start_agent(**podman)
    assign = await master.assign(task(*steps, services=(service,), outputs=OUTPUTS))
    await master.until(lambda: master.stdout(assign.attempt_id) or master.end_of(assign))
    assert master.end_of(assign) is None
    await stop_agent(agent)
    await start_agent(**podman)
    async with client_of(podman["engine"]) as client:
        await client.unpack(f"pistage-{assign.attempt_id}-c1", archive_of("tmp/go", b""))
    end = await master.finished(assign)
    assert (end.result.state, end.result.reason) == (State.SUCCEEDED, "")
    assert json.loads(end.outputs) == {"value": "once\nserved"}
    assert master.stdout(assign.attempt_id) == b"begun\n"
    await nothing_left(podman["engine"], agent.agent_id)


async def test_symbolic_links_are_not_followed_to_a_summary_or_outputs(
    master: FakeMaster, start_agent: StartAgent, podman: dict[str, str]
) -> None:
    command = """
    mkdir /tmp/other; echo private >/tmp/other/value
    ln -s /tmp/other/value "$PISTAGE_SUMMARY"; rmdir "$PISTAGE_OUTPUTS"; ln -s /tmp/other "$PISTAGE_OUTPUTS"
    """
    await start_agent(**podman)
    end = await master.run(task(script(command), outputs=OUTPUTS))
    assert (end.summary, end.outputs, end.result.state) == (None, "{}", State.FAILED)
    assert "value" in end.result.reason  # the declared output is missing


@pytest.mark.nightly("tests/integration/agent/runtimes/docker/test_engine_differences.py")
@pytest.mark.timeout(1800)
async def test_200_tasks_with_outputs_lose_no_attempt(
    master: FakeMaster, start_agent: StartAgent, podman: dict[str, str]
) -> None:
    agent = await start_agent(**podman)
    results: Counter[tuple[State, str, bool]] = Counter()

    async def run_each(numbers: range) -> None:
        for number in numbers:
            end = await master.run(task(script(f'echo {number} >"$PISTAGE_OUTPUTS/value"'), outputs=OUTPUTS))
            is_right = json.loads(end.outputs or "{}") == {"value": str(number)}
            results[end.result.state, end.result.reason, is_right] += 1

    await all_of(run_each(range(first, 200, 4)) for first in range(4))
    assert results == {(State.SUCCEEDED, "", True): 200}
    await nothing_left(podman["engine"], agent.agent_id)


@pytest.mark.nightly("tests/system/agent/runtimes/docker/test_private_engine.py")
async def test_private_engine_runs_a_container_and_is_removed_last(
    master: FakeMaster, start_agent: StartAgent, podman: dict[str, str]
) -> None:
    serve = """
    echo served >index.html; tar -c /bin/busybox | docker import - box
    docker run -d -p 8000:80 -v /workspace:/site box /bin/busybox httpd -f -h /site
    """
    fetch = "for at in localhost docker; do until wget -qO- $at:8000; do sleep 0.1; done; done"
    work = task(script(serve), script(fetch, id="2"), image=ENGINE_IMAGE, has_docker=True, shares_workspace=True)
    agent = await start_agent(**podman, allow_docker=True)
    end = await master.run(work, is_trusted=True)
    assert (end.result.reason, master.stdout(end.attempt_id, "2")) == ("", b"served\n" * 2)
    await nothing_left(podman["engine"], agent.agent_id)
