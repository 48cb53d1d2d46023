"""Tests private engines on the `oci` runtime, as root and as an ordinary user, and on Kubernetes."""

import asyncio
import os
import secrets
import signal
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from pistage.agent.runtimes.kubernetes.checks import examine_cluster
from pistage.agent.runtimes.kubernetes.specs import pod_name
from pistage.agent.runtimes.oci.runtime import OciRuntime
from pistage.background import running
from pistage.config.services import AgentConfig
from pistage.core.model import State, Trait
from pistage.core.plans.builds import ENGINE_IMAGE
from pistage.core.plans.plan import FailureClass, Resources, Service, ServicePort, Step, Task
from pistage.wire import Cancel
from tests.support.agent.agent_process import AgentProcess, agent_process
from tests.support.agent.fake_master import FakeMaster, info_of, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.agent.runtimes.oci import an_oci_agent, an_oci_process, leaving_nothing, oci_settings
from tests.support.kubernetes.agents import all_deleted, printed, settings_in
from tests.support.kubernetes.cluster import Cluster, Namespace, require_cluster
from tests.support.waiting import until

pytestmark = [
    pytest.mark.engine,
    pytest.mark.root,
    pytest.mark.nightly("tests/integration/agent/runtimes/test_privileged_containers.py"),
]
RUNTIMES = ("oci", "rootless", pytest.param("kubernetes", marks=pytest.mark.kubernetes))
#: Creates an image in the engine, so that no registry is involved.
IMPORT = "tar -c -C / bin | docker import - box >/dev/null"


@pytest.fixture(params=RUNTIMES)
async def agent(request: pytest.FixtureRequest, master: FakeMaster, tmp_path: Path) -> AsyncIterator[AgentProcess]:
    """Yield an agent that allows `docker: true`, and assert that it leaves no container or pod."""
    if request.param != "kubernetes":
        settings = oci_settings(ENGINE_IMAGE) | {"allow_docker": True}
        async with an_oci_process(master, tmp_path, is_root=request.param == "oci", **settings) as process:
            yield process
        return
    async with require_cluster().namespace(tmp_path, security="privileged") as namespace:
        own = {"data_dir": tmp_path / "agent", "masters": [master.url], "stop_grace": 5.0}
        with agent_process(settings_in(namespace, kubernetes_security="baseline", allow_docker=True, **own)) as process:
            process.start()
            await master.until(lambda: bool(master.sockets))
            yield process
            await all_deleted(namespace, info_of(master).id)


def with_docker(*steps: Step, **fields: object) -> Task:
    return task(*steps, image=ENGINE_IMAGE, has_docker=True, shares_workspace=True, **fields)


def sleepers(seconds: int) -> list[Path]:
    """Return the processes of this machine that run `sleep SECONDS`."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "cmdline").read_bytes() == b"/bin/sleep\0%d\0" % seconds:
                found.append(process)
    return found


async def test_steps_reach_published_ports_bind_mounts_and_services(master: FakeMaster, agent: AgentProcess) -> None:
    serve = f"""{IMPORT}; mkdir site; echo page >site/file
        docker run -d -p 8080:80 -v /workspace/site:/site box /bin/busybox httpd -f -h /site >/dev/null
        until wget -qO- localhost:8080/file; do sleep 0.1; done
        until wget -qO- localhost:9090/group >/dev/null; do sleep 0.1; done"""
    fetch = (
        "wget -qO- docker:8080/file; wget -qO- web:81/group localhost:9090/group | grep -c root; docker ps -q | wc -l"
    )
    web = Service(
        name="web",
        image="busybox",
        command=("httpd", "-f", "-p81", "-h/etc"),
        ports=(ServicePort(local=9090, target=81),),
    )
    work = with_docker(script(serve), script(fetch, id="2", context="c2", user="1000"), services=(web,))
    end = await master.run(work, is_trusted=True)
    assert end.result.state is State.SUCCEEDED, (end.result.reason, master.stderr(end.attempt_id))
    assert (master.stdout(end.attempt_id), master.stdout(end.attempt_id, "2")) == (b"page\n", b"page\n2\n1\n")


async def test_engine_survives_a_killed_agent_and_ends_with_a_cancellation(
    master: FakeMaster, agent: AgentProcess
) -> None:
    seconds = 10**6 + secrets.randbelow(10**6)
    start = f"{IMPORT}; docker run -d --restart always box /bin/sleep {seconds} >/dev/null; echo on"
    wait = "docker wait $(docker ps -q) >/dev/null"
    steps = (
        script(f"{start}; {wait}"),
        script(f"docker run box /bin/sh -c 'echo again; exec /bin/sleep {seconds}'", id="2"),
    )
    assign = await master.assign(with_docker(*steps), is_trusted=True)
    await printed(master, assign, b"on")
    await until(lambda: sleepers(seconds))
    agent.kill()
    agent.start()
    await master.until(lambda: len(master.hellos) > 1)
    os.kill(int(sleepers(seconds)[0].name), signal.SIGKILL)
    await printed(master, assign, b"again", step="2")
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="seen enough"))
    assert (await master.finished(assign)).result.state is State.CANCELLED
    await until(lambda: not sleepers(seconds))


async def test_engine_of_an_attempt_that_was_lost_with_its_agent_is_removed(
    master: FakeMaster, agent: AgentProcess
) -> None:
    seconds = 10**6 + secrets.randbelow(10**6)
    text = f"{IMPORT}; docker run -d box /bin/sleep {seconds} >/dev/null; echo on; sleep 1000"
    assign = await master.assign(with_docker(script(text)), is_trusted=True)
    await printed(master, assign, b"on")
    await until(lambda: sleepers(seconds))
    agent.kill()
    master.unwanted.add(assign.attempt_id)
    agent.start()
    await until(lambda: not sleepers(seconds))


async def test_oci_engine_limits_its_containers_and_ends_paused_ones(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path
) -> None:
    text = f"""{IMPORT}; docker pause $(docker run -d box /bin/sleep 1000) >/dev/null
        docker run box /bin/busybox dd if=/dev/zero of=/dev/null bs=600M count=1 || echo $?"""
    async with an_oci_agent(start_agent, tmp_path, ENGINE_IMAGE, allow_docker=True):
        work = with_contexts(with_docker(script(text)), resources=Resources(memory_bytes=400 << 20))
        end = await master.run(work, is_trusted=True)
        assert master.stdout(end.attempt_id) == b"137\n", end.result.reason


async def evictions(settings: AgentConfig) -> list[bool]:
    """Try to evict each layer cache with an `oci` runtime that does not know the agent's attempts yet."""
    runtime, opened = OciRuntime(settings), asyncio.Event()

    async def serve() -> None:
        async with asyncio.TaskGroup() as background:
            await runtime.open(background)
            opened.set()
            await asyncio.Event().wait()

    async with running(serve()):
        await opened.wait()
        items = [one for cache in runtime.disk_caches(tuple) for one in await cache.list_unused()]
        evicted = [await one.evict() for one in items if one.name.startswith("layers=")]
    await runtime.close()
    return evicted


async def test_oci_layer_cache_is_evicted_only_when_no_engine_mounts_it(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, tmp_path: Path
) -> None:
    settings, root = oci_settings(ENGINE_IMAGE) | {"allow_docker": True}, tmp_path / "agent/oci"
    async with leaving_nothing(tmp_path / "agent"):
        first = await start_agent(**settings, drain_timeout=0)
        work = with_docker(script("echo on; until [ -e go ]; do sleep 0.1; done; docker ps"))
        assign = await master.assign(work, is_trusted=True, layer_cache="main")
        await printed(master, assign, b"on")
        await stop_agent(first)
        assert await evictions(AgentConfig.model_validate(settings | {"data_dir": root.parent})) == [False]
        second = await start_agent(**settings)
        (root / "attempts" / assign.attempt_id / "workspace/go").touch()
        assert (await master.finished(assign)).result.state is State.SUCCEEDED
    await stop_agent(second)
    assert len(list(root.glob("layers/*"))) == 1
    await start_agent(**settings | {"images_dir": None, "disk_free_min": 2**50})
    await until(lambda: not list(root.glob("layer*/*")))


async def test_user_without_subordinate_ids_offers_no_engine(master: FakeMaster, tmp_path: Path) -> None:
    async with an_oci_process(master, tmp_path, is_root=False, has_subordinate_ids=False, allow_docker=True):
        assert Trait.PRIVATE_ENGINE in info_of(master).refuses


@pytest.mark.kubernetes
async def test_rejected_pod_says_how_to_allow_an_engine(
    master: FakeMaster, start_agent: StartAgent, baseline: Namespace
) -> None:
    await start_agent(**settings_in(baseline, kubernetes_security="baseline", allow_docker=True))
    result = (await master.run(with_docker(script("true")), is_trusted=True)).result
    assert result.failure is FailureClass.REFUSED
    assert "violates PodSecurity" in result.reason and "enforce=privileged" in result.reason


@pytest.mark.kubernetes
@pytest.mark.parametrize(
    ("level", "security", "problems"),
    [
        ("privileged", "baseline", []),
        ("privileged", "restricted", ["kubernetes_security is restricted"]),
        ("baseline", "baseline", ["a pod with a private engine is refused"]),
    ],
)
async def test_doctor_reports_what_prevents_an_engine(
    kubernetes: Cluster, tmp_path: Path, level: str, security: str, problems: list[str]
) -> None:
    async with kubernetes.namespace(tmp_path, security=level) as namespace:
        settings = {"kubeconfig": namespace.kubeconfig, "kubernetes_security": security, "allow_build": True}
        found = [one async for one in examine_cluster(AgentConfig.model_validate(settings))]
    assert [one.text.partition(":")[0] for one in found if one.hint] == problems


@pytest.mark.kubernetes
async def test_engine_in_a_pod_follows_no_link_in_the_shared_lease_directory(
    master: FakeMaster, start_agent: StartAgent, kubernetes: Cluster, tmp_path: Path
) -> None:
    async with kubernetes.namespace(tmp_path, security="privileged") as namespace:
        await start_agent(**settings_in(namespace, kubernetes_security="baseline", allow_docker=True))
        assign = await master.assign(with_docker(script("echo on; sleep 1000")), is_trusted=True)
        await printed(master, assign, b"on")
        mounts = await namespace.kubectl("exec", pod_name(assign), "--container=engine", "--", "cat", "/proc/mounts")
        options = next(line.split()[3] for line in mounts.splitlines() if " /.pistage-pod " in line)
        assert {"rw", "nodev", "nosymfollow"} <= set(options.split(","))
        await master.send(Cancel(attempt_id=assign.attempt_id, reason="seen enough"))
        await master.finished(assign)
