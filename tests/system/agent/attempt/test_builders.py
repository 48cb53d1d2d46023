"""Tests of warm builders with real engines. The runtime's own list of containers shows which builders exist."""

import asyncio
import json
import os
import re
import shlex
import signal
import subprocess
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.attempt.builders import WarmBuilders
from pistage.agent.disk_space import DiskSpace
from pistage.agent.service import AgentService
from pistage.core.limits import GIB
from pistage.core.model import State
from pistage.core.plans.builds import ENGINE_IMAGE, Build, BuildLogin, BuildValue
from pistage.core.plans.plan import PROVIDER_TOKEN, Resources, Service, Step, StepSecret, Task
from pistage.core.plans.secrets import ID_TOKEN
from pistage.core.runtimes import PullPolicy
from pistage.value import replace
from pistage.wire import Assign, Cancel
from tests.support import nightly as by_night
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent, nothing_left
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.agent.runtimes.oci import containers_in, oci_settings
from tests.support.agent.runtimes.registries import PASSWORD, USER, a_registry, with_passwords
from tests.support.engine import remove_packages, require_engine
from tests.support.ports import free_port
from tests.support.waiting import until

nightly = pytest.mark.nightly(__file__)
pytestmark = pytest.mark.engine

COPY = "FROM scratch\nCOPY Dockerfile /"
#: Runs until `BuildingAgent.signal` ends its `sleep`.
WAITS = "FROM busybox\nRUN echo began $((6 * 7)); sleep 3600 || true"
KEY = StepSecret(name="key", variable="KEY")


class BuildingAgent:
    """An in-process agent with a registry that needs a password."""

    service: AgentService

    def __init__(self, master: FakeMaster, start: StartAgent, runtime: str, home: Path, registry: str) -> None:
        self.master, self._start, self.data_dir, self.registry = master, start, home / "agent", registry
        self.engine, self.is_oci = require_engine(ENGINE_IMAGE), runtime == "oci"
        self.secrets = {"key": "the first version", "password": PASSWORD}

    async def start(self, **settings: Any) -> None:
        own = oci_settings(ENGINE_IMAGE) if self.is_oci else {"runtime": "docker", "engine": self.engine}
        own |= dict.fromkeys(("allow_build", "allow_docker", "allow_untrusted_build"), True)
        own |= {"pull": "missing", "registry_mirrors": {"docker.io": f"http://127.0.0.1:{free_port()}"}}
        self.service = await self._start(**own | settings)

    async def fetch_secrets(self, _: Assign) -> dict[str, str]:
        return self.secrets | {f"{kind}a": f"token-{time.time_ns()}" for kind in (PROVIDER_TOKEN, ID_TOKEN)}

    def task(self, dockerfile: str = COPY, *, tag: str = "shop", then: str = "", **options: Any) -> Task:
        login = BuildLogin(registry=BuildValue(text=self.registry), username=BuildValue(text=USER), password="PASSWORD")
        build = Build(tags=(BuildValue(text=f"{self.registry}/{tag}"),), push=BuildValue(text="true"), logins=(login,))
        uses = (StepSecret(name="password", variable="PASSWORD"),)
        return task(
            script(f"printf %s {shlex.quote(dockerfile)} >Dockerfile; {then}", secrets=(KEY,)),
            Step(id="2", name="2", context="c2", build=replace(build, **options), secrets=uses),
            shares_workspace=True,
            names_env=True,
        )

    async def assign(self, work: Task | None = None, owner: str = "a", *, is_trusted: bool = True) -> Assign:
        return await self.master.assign(work or self.task(), layer_cache=owner, is_trusted=is_trusted)

    async def begin(self) -> Assign:
        """Start a build, and wait until its RUN executes."""
        assign = await self.assign(self.task(f"{WAITS} {os.urandom(4).hex()}"))
        await self.master.until(lambda: b"began 42" in self.master.stderr(assign.attempt_id, "2"))
        return assign

    async def end(self, assign: Assign, state: State = State.SUCCEEDED) -> set[str]:
        """Wait until an attempt is removed, and return the remaining builders."""
        result = (await self.master.finished(assign)).result
        self.log = self.master.stderr(assign.attempt_id, "2").decode() + result.reason
        assert result.state is state, self.log
        await until(lambda: not self.service.attempt_count)
        return self.builders()

    async def build(self, work: Task | None = None, owner: str = "a", state: State = State.SUCCEEDED) -> set[str]:
        return await self.end(await self.assign(work, owner), state)

    def docker(self, *words: str, stdin: str = "") -> str:
        return subprocess.check_output(["docker", "-H", self.engine, *words], text=True, input=stdin)

    def builders(self) -> set[str]:
        if self.is_oci:
            return {one.parent.name for one in self.data_dir.glob("oci/attempts/*/engine")}
        labels = (f"--filter=label=pistage.{one}" for one in ("context=engine", f"agent={self.service.agent_id}"))
        return set(self.docker("ps", "-aq", "--no-trunc", *labels).split())

    def pids(self, builder: str, program: str) -> list[int]:
        """Return the processes of a program among the descendants of a builder's first process."""
        if self.is_oci:
            [state] = self.data_dir.glob(f"oci/runc-*/{builder}-engine/stat*")
            known = json.loads(state.read_text())
            family = [str(known.get("init_process_pid") or known["pid"])]
        else:
            family = self.docker("top", builder, "-o", "pid").split()[1:]
        rows = [one.split() for one in subprocess.check_output(["ps", "-eo", "pid,ppid,comm"], text=True).splitlines()]
        while children := [row[0] for row in rows if row[1] in family and row[0] not in family]:
            family += children
        return [int(row[0]) for row in rows if row[0] in family and row[2] == program]

    async def signal(self, builder: str, program: str, number: int = signal.SIGKILL) -> None:
        await until(lambda: bool(self.pids(builder, program)))
        os.kill(self.pids(builder, program)[0], number)


@pytest.fixture(params=["docker", *by_night.only(pytest.param("oci", marks=pytest.mark.root))])
async def agent(
    request: pytest.FixtureRequest, master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, tmp_path: Path
) -> AsyncIterator[BuildingAgent]:
    """Yield a started agent, and check that it leaves nothing when it stops."""
    with a_registry(tmp_path, auth=with_passwords(tmp_path)) as registry, pytest.MonkeyPatch.context() as patch:
        made = BuildingAgent(master, start_agent, request.param, tmp_path, registry)
        patch.setattr("pistage.agent.service.secret_fetcher", lambda *_: made.fetch_secrets)
        await made.start()
        yield made
        await stop_agent(made.service)
    assert not containers_in(made.data_dir)
    await nothing_left(made.engine, made.service.agent_id)
    await remove_packages(made.engine, made.service.agent_id)


async def test_a_builder_serves_only_its_owner_and_secret_versions(agent: BuildingAgent, caplog) -> None:
    caplog.set_level("INFO", "pistage.agent.attempt.builders")
    [of_a] = await agent.build()
    [of_b] = await agent.build(owner="b") - {of_a}
    assert "CACHED" not in agent.log
    assert await agent.build() == {of_a, of_b}
    agent.secrets["key"] = "the second version"
    [second] = await agent.build() - {of_b}
    assert second != of_a and "CACHED" in agent.log, "a new builder takes over the layer cache"
    assert await agent.build() == {second, of_b}
    first, _, _ = re.findall(r"starts (builder=\w+)", caplog.text)
    assert re.findall(r"(builder=\w+) was removed", caplog.text) == [first]


async def test_a_builder_keeps_no_tag_login_workspace_or_gateway(agent: BuildingAgent) -> None:
    derived = agent.task(f"FROM {agent.registry}/base\nRUN echo sees $WORD", pull=PullPolicy.ALWAYS)
    seen = set()
    for word in ("one", "two"):  # another owner moves the tag
        of_base = await agent.build(agent.task(f"FROM busybox\nENV WORD={word}", tag="base"), "b")
        seen |= await agent.build(derived) | of_base
        assert f"sees {word}" in agent.log
    assert len(seen) == 2
    for builder in seen:
        process = Path(f"/proc/{agent.pids(builder, 'dockerd')[0]}")
        images = ["docker", "-H", f"unix://{process}/root/pistage/engine/docker.sock", "images", "-q"]
        assert not await asyncio.to_thread(subprocess.check_output, images)
        assert " /workspace " not in (process / "mountinfo").read_text()
        assert ":03F1 00000000:0000 0A" not in (process / "net/tcp").read_text()
        assert not list(process.glob("root/etc/docker/certs.d/*/hosts.toml"))
    await agent.build(agent.task(f"FROM {agent.registry}/base", pull=PullPolicy.ALWAYS, logins=()), "a", State.FAILED)
    assert "failed to resolve source" in agent.log
    assert not await agent.build(agent.task(tag="base", logins=()), "b", State.FAILED)
    assert "could not be pushed" in agent.log


@nightly
async def test_a_builder_sees_new_contents_with_the_same_size_and_time(agent: BuildingAgent) -> None:
    # BuildKit skips such a file if it knows the client: https://github.com/moby/buildkit/issues/2592
    dockerfile, seen = "FROM busybox\nCOPY f /\nRUN echo sees $(cat /f)", set()
    for word in ("one", "two"):
        seen |= await agent.build(agent.task(dockerfile, then=f"echo {word} >f; touch -t 200101010000 f"))
        assert f"sees {word}" in agent.log
    assert len(seen) == 1


@nightly
async def test_a_builder_that_may_have_cached_a_login_is_removed(agent: BuildingAgent) -> None:
    # The gateway does not find the cache at first, so the engine asks the registry itself.
    work = agent.task(cache=BuildValue(text=f"{agent.registry}/shop:cache"))
    assert not await agent.build(work)
    assert await agent.build(work)


@nightly
async def test_docker_services_and_untrusted_runs_neither_get_nor_leave_a_builder(agent: BuildingAgent) -> None:
    warm, other = await agent.build(), replace(agent.task(), name="other")
    assert await agent.build(replace(other, has_docker=True)) == warm
    assert "CACHED" not in agent.log
    service = Service(name="db", image="busybox", command=("sleep", "3600"))
    assert await agent.build(replace(other, services=(service,)), "b") == warm
    unpushed = replace(agent.task("FROM scratch\nCOPY missing /", push=BuildValue(text="false")), name="other")
    steps = tuple(replace(one, may_fail=True) for one in unpushed.steps())
    for owner in "ab":
        untrusted = await agent.assign(replace(unpushed, body=task(*steps).body), owner, is_trusted=False)
        assert await agent.end(untrusted) == warm
    assert not await agent.build(replace(agent.task(), has_docker=True))


@nightly
async def test_a_debug_shell_ends_the_builder_and_its_layer_cache(agent: BuildingAgent) -> None:
    of_b = await agent.build(owner="b")
    assign = await agent.assign(agent.task(then="echo on; until [ -e go ]; do sleep 0.1; done"))
    await agent.master.until(lambda: bool(agent.master.stdout(assign.attempt_id)))
    async with agent.master.shell(assign, "touch", "go"):
        assert await agent.end(assign) == of_b
    await agent.build()
    assert "CACHED" not in agent.log


@nightly
async def test_other_limits_or_another_pull_policy_get_a_new_builder(agent: BuildingAgent) -> None:
    limited = with_contexts(agent.task(), resources=Resources(memory_bytes=GIB))
    [first], [second], [third] = [
        await agent.build(one) for one in (limited, agent.task(), agent.task(pull=PullPolicy.NEVER))
    ]
    assert first != second != third


@nightly
@pytest.mark.parametrize("agent", ["docker"], indirect=True)
async def test_a_moved_engine_image_gets_a_new_builder(agent: BuildingAgent, stop_agent: StopAgent) -> None:
    await stop_agent(agent.service)
    await agent.start(engine_image="pistage-moving:1")
    for version in "12":
        agent.docker("build", "-q", "--tag=pistage-moving:1", "-", stdin=f"FROM {ENGINE_IMAGE}\nLABEL v={version}")
        [builder] = await agent.build()
        assert agent.docker("inspect", "-f", "{{.Config.Labels.v}}", builder).strip() == version


@nightly
async def test_concurrent_builds_get_two_builders_and_a_cancellation_removes_one(agent: BuildingAgent) -> None:
    [warm] = await agent.build()
    first, second = await agent.begin(), await agent.begin()
    [other] = agent.builders() - {warm}
    await agent.master.send(Cancel(attempt_id=first.attempt_id, reason="a test"))
    assert (await agent.master.finished(first)).result.state is State.CANCELLED
    assert agent.builders() == {other}
    await agent.signal(other, "sleep")
    assert await agent.end(second) == {other}


@nightly
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["dead", "hung"])
async def test_a_builder_that_broke_while_idle_is_replaced(agent: BuildingAgent, number: int) -> None:
    [broken] = await agent.build()
    await agent.signal(broken, "dockerd", number)
    [new] = await agent.build()
    assert new != broken and "CACHED" in agent.log


@nightly
async def test_idle_builders_are_bounded_in_number_and_time(
    agent: BuildingAgent, stop_agent: StopAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.core.limits.IDLE_BUILDERS_MAX", 1)
    oldest = await agent.build()
    [newest] = await agent.build(owner="b") - oldest
    await until(lambda: agent.builders() == {newest})
    await stop_agent(agent.service)
    await agent.start(builder_keep=0.5)
    await agent.build(owner="b")
    assert "CACHED" in agent.log
    await until(lambda: not agent.builders())


@nightly
async def test_a_full_disk_evicts_the_oldest_builder_and_retries_the_job_that_it_crowded_out(
    agent: BuildingAgent, stop_agent: StopAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    await stop_agent(agent.service)
    await agent.start(images_dir=None)  # other tests share the usual one
    oldest = await agent.build()
    [marker] = agent.data_dir.glob("oci/" * agent.is_oci + "layer-caches/*")
    newest = await agent.build(owner="b") - oldest
    began_ns = time.time_ns()
    full = DiskSpace(directory=agent.data_dir, size=100 * GIB, free=0, lacks_inodes=False)
    monkeypatch.setattr(DiskSpace, "measure", lambda _: full if marker.exists() else replace(full, free=full.size))
    assert await agent.service._housekeeper.free_more(began_ns, is_said_by_step=False)
    assert not marker.exists() and agent.builders() == newest
    assert await agent.build(owner="b") == newest


@nightly
async def test_a_failed_build_mixed_pull_policies_and_the_last_use_end_a_builder(
    agent: BuildingAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.core.limits.BUILDER_USES_MAX", 2)
    assert await agent.build()
    assert not await agent.build()
    write, build = (work := agent.task()).steps()
    broken, never = agent.task("FROM scratch\nCOPY missing /", pull=PullPolicy.NEVER).steps()
    for steps in ((broken, replace(build, may_fail=True)), (write, build, replace(never, id="3", name="3"))):
        assert not await agent.build(replace(work, body=task(*steps).body))


@nightly
async def test_fencing_kills_a_builder_before_its_removal(
    agent: BuildingAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    assign = await agent.begin()
    [builder] = agent.builders()
    dockerd, release = Path(f"/proc/{agent.pids(builder, 'dockerd')[0]}"), WarmBuilders.release

    async def release_once_dead(*arguments: Any, may_stay: bool) -> None:
        await until(lambda: not dockerd.exists())
        await release(*arguments, may_stay=may_stay)

    monkeypatch.setattr(WarmBuilders, "release", release_once_dead)
    await agent.service._runners[assign.attempt_id].fence_off("a test", grace_s=0)
    assert not await agent.end(assign, State.LOST)


@nightly
async def test_a_restarted_agent_finishes_a_build_and_removes_all_builders(
    agent: BuildingAgent, running: dict[AgentService, asyncio.Task[None]]
) -> None:
    [busy] = await agent.build()
    [idle] = await agent.build(owner="b") - {busy}
    assign = await agent.begin()
    running[agent.service].cancel()  # like a crash, this removes nothing
    await asyncio.wait([running[agent.service]])
    assert agent.builders() == {busy, idle}
    await agent.start()
    await until(lambda: agent.builders() == {busy})
    tcp = Path(f"/proc/{agent.pids(busy, 'dockerd')[0]}/net/tcp")
    await until(lambda: ":03F1 00000000:0000 0A" in tcp.read_text())
    await agent.signal(busy, "sleep")
    assert not await agent.end(assign)
    assert agent.log.count("began 42") == 1


@nightly
async def test_a_draining_agent_finishes_its_build_and_leaves_no_builder(
    agent: BuildingAgent, running: dict[AgentService, asyncio.Task[None]]
) -> None:
    assign = await agent.begin()
    agent.service.request_leave()
    await agent.signal(*agent.builders(), "sleep")
    await running[agent.service]
    assert not await agent.end(assign)
