"""Tests of service containers (sidecars such as databases) on the `docker` and `oci` runtimes.

They cover localhost ports, logs, users, volumes, limits, health checks and agent restarts.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest

from pistage.agent.service import AgentService
from pistage.core import limits
from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import ReportPaths
from pistage.core.plans.plan import HealthCheck, Mount, Service, ServicePort, Volume
from pistage.core.plans.service_steps import service_step
from pistage.wire import Release
from tests.support import nightly
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.agent.runtimes.oci import an_agent_on, oci_settings

pytestmark = [pytest.mark.engine]

LOG = service_step(0)
PORT = 18_461


@pytest.fixture(params=["docker", "oci"])
def runtime(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(autouse=True)
async def agent(runtime: str, start_agent: StartAgent, engine: str, tmp_path: Path) -> AsyncIterator[AgentService]:
    async with an_agent_on(runtime, start_agent, engine, tmp_path) as agent:
        yield agent


def web(name: str, word: str, local: int = PORT) -> Service:
    serve = f"echo {word} >/tmp/index.html; echo serves {word}; exec httpd -vv -f -p {PORT} -h /tmp"
    health = HealthCheck(command=f"wget -qO- 127.0.0.1:{PORT}", interval_s=0.2, retries=200)
    ports = (ServicePort(local=local, target=PORT),)
    return Service(name=name, image="busybox", command=("sh", "-c", serve), health=health, ports=ports)


async def test_localhost_service_ports_are_private_to_each_task(
    master: FakeMaster,
) -> None:
    ask = f"wget -qO- localhost:{PORT} 127.0.0.1:80"
    steps = script(ask, user="1000"), script(ask, id="2", context="c2")
    assigns = {
        word: await master.assign(task(*steps, services=(web("a", f"{word}-a"), web("b", f"{word}-b", local=80))))
        for word in ("one", "two")
    }
    await master.until(lambda: any(master.stdout(one.attempt_id) or master.end_of(one) for one in assigns.values()))
    assert f":{PORT:04X} 00000000:0000 0A" not in Path("/proc/net/tcp").read_text(encoding="ascii")
    for word, assign in assigns.items():
        end = await master.finished(assign)
        assert end.result.state is State.SUCCEEDED, (end.result.reason, master.stderr(end.attempt_id))
        assert [master.stdout(end.attempt_id, step) for step in "12"] == [f"{word}-a\n{word}-b\n".encode()] * 2
        assert list(master.steps_of(end.attempt_id)) == ["1", "2"], "masters of an earlier release take no such log"


@pytest.fixture
def restart(
    runtime: str, agent: AgentService, start_agent: StartAgent, stop_agent: StopAgent, engine: str
) -> Callable[[], Awaitable[None]]:
    async def restart() -> None:
        await stop_agent(agent)
        await start_agent(**(oci_settings() if runtime == "oci" else {"runtime": "docker", "engine": engine}))

    return restart


@pytest.mark.by_day("oci")
@pytest.mark.parametrize("user", [None, *nightly.only("1000")], ids=lambda user: "kept" if user else "main")
async def test_service_port_and_log_survive_an_agent_restart(
    master: FakeMaster, restart: Callable[[], Awaitable[None]], user: str | None
) -> None:
    ask = f"wget -qO- localhost:{PORT}"
    service = replace(web("a", "up"), user=user, mounts=(Mount(kind="volume", source="data", target="/data"),))
    steps = script(f"{ask}; test -e again || ! touch again"), script(ask, id="2", context="c2")
    work = task(*steps, services=(service,), hold_s=600)
    assign = await master.assign(work, keeps_service_logs=True, volumes=(Volume(name="data"),))
    held = await master.held(assign)
    await master.until(lambda: master.stdout(assign.attempt_id, LOG) == b"serves up\n")
    await restart()
    await master.end_hold(held)
    end = await master.finished(assign)
    await master.send(Release(run_id=assign.run_id))
    assert (end.result.state, end.result.reason) == (State.SUCCEEDED, "")
    assert (master.stdout(end.attempt_id, "2"), master.stdout(end.attempt_id, LOG)) == (b"up\n", b"serves up\n")
    assert master.stderr(end.attempt_id, LOG).endswith(b"response:200\n")
    told = master.steps_of(end.attempt_id)[LOG]
    assert (told.result.state, told.stdout and told.stdout.sha256) == (
        State.SUCCEEDED,
        sha256(b"serves up\n").hexdigest(),
    )


@pytest.mark.by_day("docker")
async def test_service_that_has_exited_does_not_run_again_after_an_agent_restart(
    master: FakeMaster, restart: Callable[[], Awaitable[None]]
) -> None:
    mounts = (Mount(kind="volume", source="data", target="/data"),)
    seed = "until [ -e /data/go ]; do sleep 0.1; done; echo row >>/data/rows"
    service = Service(name="seed", image="busybox", command=("sh", "-c", seed), mounts=mounts)
    wait = "touch /data/go; until [ -e /data/rows ]; do sleep 0.1; done"
    steps = script(f"{wait}; test -e again || ! touch again"), script("cat /data/rows", id="2")
    work = with_contexts(task(*steps, services=(service,), hold_s=600), mounts=mounts)
    assign = await master.assign(work, volumes=(Volume(name="data"),))
    held = await master.held(assign)
    await restart()
    await master.end_hold(held)
    end = await master.finished(assign)
    await master.send(Release(run_id=assign.run_id))
    assert (end.result.state, end.result.reason) == (State.SUCCEEDED, "")
    assert master.stdout(end.attempt_id, "2") == b"row\n"


async def test_failed_service_does_not_excuse_failed_tests(master: FakeMaster) -> None:
    mounts = (Mount(kind="volume", source="data", target="/data"),)
    crash = "until [ -e /data/go ]; do sleep 0.1; done; touch /data/gone; exit 1"
    service = Service(name="db", image="busybox", command=("sh", "-c", crash), mounts=mounts)
    steps = (
        script("touch /data/go; until [ -e /data/gone ]; do sleep 0.1; done; sleep 2"),  # the agent sees the exit
        script("""echo '<testsuite><testcase name="a"><failure/></testcase></testsuite>' >junit.xml""", id="2"),
    )
    reports = ReportPaths(junit=("junit.xml",), decides=True)
    work = with_contexts(task(*steps, services=(service,), reports=reports, shares_workspace=True), mounts=mounts)
    assign = await master.assign(work, volumes=(Volume(name="data"),), keeps_service_logs=True)
    end = await master.finished(assign)
    await master.send(Release(run_id=assign.run_id))
    assert (end.result.state, "1 test (a) failed" in end.result.reason) == (State.FAILED, True), end.result.reason


async def test_service_runs_with_its_user_volume_and_limits(master: FakeMaster) -> None:
    size = "df -k /dev/shm | awk 'NR == 2 {print $2}'"
    limit = "cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null"
    mounts = (Mount(kind="volume", source="data", target="/data"),)
    service = Service(
        name="db",
        image="busybox",
        command=("sh", "-c", f"(id -u; {size}; {limit}) >/data/draft; mv /data/draft /data/facts; exec sleep 300"),
        health=HealthCheck(command="test -e /data/facts -a $(id -u) = 1000", interval_s=0.2, retries=100),
        user="1000",
        mounts=mounts,
        memory_bytes=128 * limits.MIB,
        shm_bytes=100 * limits.MIB,
    )
    work = task(script(f"cat /data/facts; {size}"), services=(service,))
    assign = await master.assign(
        with_contexts(work, mounts=mounts, shm_bytes=limits.GIB), volumes=(Volume(name="data"),)
    )
    end = await master.finished(assign)
    await master.send(Release(run_id=assign.run_id))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert list(map(int, master.stdout(end.attempt_id).split())) == [1000, 100 * 1024, 128 * limits.MIB, 1024**2]


async def test_non_root_service_image_can_write_to_its_volume(master: FakeMaster) -> None:
    service = Service(
        name="db",
        image="nonroot:1",
        command=("sh", "-c", "touch /data/file && echo written by $(id -u); exit 3"),
        health=HealthCheck(command="false", interval_s=0.2, retries=200),
        mounts=(Mount(kind="volume", source="data", target="/data"),),
    )
    assign = await master.assign(task(script("true"), services=(service,)), volumes=(Volume(name="data"),))
    end = await master.finished(assign)
    await master.send(Release(run_id=assign.run_id))
    assert end.result.reason == "service db ended with exit code 3: written by 1000"


async def test_unhealthy_service_reports_its_log_and_health_check_output(
    master: FakeMaster,
) -> None:
    health = HealthCheck(command="echo refused; false", interval_s=0.3, retries=3)
    service = Service(name="db", image="busybox", command=("sh", "-c", "echo locked; sleep 300"), health=health)
    end = await master.run(task(script("true"), services=(service,)), keeps_service_logs=True)
    assert end.result.reason == "service db is not healthy: locked; its health check printed: refused"
    assert master.stdout(end.attempt_id, LOG) == b"locked\n"
    assert master.steps_of(end.attempt_id)[LOG].result == end.result
