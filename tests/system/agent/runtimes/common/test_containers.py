"""Tests of running steps in containers: images, users, limits, networks, volumes and service containers.

Each test runs on both container runtimes: `docker`, and `oci`, which needs no Docker daemon.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from pistage.agent.service import AgentService
from pistage.core import limits
from pistage.core.model import State
from pistage.core.plans.plan import (
    Attachment,
    Block,
    Context,
    FailureClass,
    HealthCheck,
    Mount,
    Network,
    Resources,
    Service,
    Step,
    Task,
    Volume,
)
from pistage.wire import Cancel, Release
from tests.support import nightly
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.agent.runtimes import volumes
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.agent.runtimes.oci import an_agent_on

pytestmark = [pytest.mark.engine]


@pytest.fixture(params=["docker", "oci"], autouse=True)
async def agent(
    request: pytest.FixtureRequest, start_agent: StartAgent, engine: str, tmp_path: Path
) -> AsyncIterator[AgentService]:
    async with an_agent_on(request.param, start_agent, engine, tmp_path) as agent:
        yield agent


async def test_an_image_runs_its_own_entrypoint_and_command(master: FakeMaster) -> None:
    step = Step(id="1", name="1", context="c1")
    end = await master.run(task(step, image="java-pipeline:1.0.1"))
    assert master.stdout(end.attempt_id) == b"java-pipeline 1.0.1 in /workspace with: --defaults\n"


@pytest.mark.parametrize("is_shared", [False, True], ids=["own", "shared"])
async def test_step_command_overrides_the_image_command(master: FakeMaster, is_shared: bool) -> None:
    step = Step(id="1", name="1", context="c1", command=("--mine",))
    after = [Step(id="2", name="2", context="c1")] if is_shared else []
    end = await master.run(task(step, *after, image="java-pipeline:1.0.1"))
    assert master.stdout(end.attempt_id) == b"java-pipeline 1.0.1 in /workspace with: --mine\n"
    if is_shared:
        assert master.stdout(end.attempt_id, "2").endswith(b"with: --defaults\n")


async def test_steps_and_services_can_open_as_many_files_as_the_hard_limit_allows(master: FakeMaster) -> None:
    """The engine of `scripts/engine` has the soft limit of Docker 29."""
    tell = "echo $(ulimit -Sn) $(ulimit -Hn)"
    serve = ("sh", "-c", f"{tell} >/tmp/index.html; exec httpd -f -h /tmp")
    steps = (
        script(tell),
        Step(id="2", name="2", context="c2", entrypoint=("sh", "-c", tell)),
        script(tell, id="3", context="c3", user="1000"),
        script("until wget -qO- web; do sleep 0.1; done", id="4", context="c3"),
    )
    end = await master.run(task(*steps, services=(Service(name="web", image="busybox", command=serve),)))
    for step in steps:
        soft, hard = map(int, master.stdout(end.attempt_id, step.id).split())
        assert (step.id, soft) == (step.id, min(hard, limits.OPEN_FILES_MAX))


async def test_a_script_does_not_run_through_the_images_entrypoint(master: FakeMaster) -> None:
    end = await master.run(task(script("echo plain; pwd"), image="java-pipeline:1.0.1"))
    assert master.stdout(end.attempt_id) == b"plain\n/workspace\n"


@pytest.mark.parametrize("is_shared", [False, True], ids=["own", "shared"])
async def test_workspace_is_writable_in_a_non_root_image(master: FakeMaster, is_shared: bool) -> None:
    after = [script("cat file; id -u", id="2", user="2000")] if is_shared else []
    end = await master.run(task(script("echo mine > file; id -u"), *after, image="nonroot:1"))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(end.attempt_id) == b"1000\n"
    if is_shared:
        assert master.stdout(end.attempt_id, "2") == b"mine\n2000\n"


async def test_volumes_of_the_run_and_the_workspace_belong_to_the_steps_user(master: FakeMaster) -> None:
    mounts = (Mount(kind="volume", source="data", target="/workspace/data"),)
    writes = Step(id="1", name="1", context="c1", entrypoint=("touch", "here", "data/file"))
    looks = script("stat -c %u . data; echo more >data/file", id="2", context="c2")
    body = with_contexts(task(writes, looks, image="nonroot:1"), mounts=mounts)
    assign = await master.assign(body, volumes=(Volume(name="data"),))
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, master.stderr(end.attempt_id)
    await master.send(Release(run_id=assign.run_id))
    assert master.stdout(end.attempt_id, "2") == b"1000\n1000\n"


async def test_steps_can_share_a_container_even_if_its_image_has_no_shell(master: FakeMaster) -> None:
    """Pistage's helper in the container also neither reacts to the step's environment nor drops any variable."""
    env = {"PATH": "/nowhere", "LD_PRELOAD": "/nowhere.so", "spring.datasource.url": "x y"}
    tried = Step(id="1", name="1", context="c1", entrypoint=("/busybox", "mkdir", "made"), retries=1, env=env)
    shown = Step(id="2", name="2", context="c1", entrypoint=("/busybox", "env"), env=env)
    again = Step(id="3", name="3", context="c1", entrypoint=("/busybox", "rmdir", "made"))
    end = await master.run(task(tried, shown, again, image="noshell:1"))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert {f"{name}={value}" for name, value in env.items()} <= set(
        master.stdout(end.attempt_id, "2").decode().splitlines()
    )


async def test_container_runtime_rejects_a_step_without_an_image(master: FakeMaster) -> None:
    end = await master.run(task(script("true"), image=""))
    assert end.result.failure is FailureClass.REFUSED


EAT = "x=$(head -c 200000000 /dev/zero | tr '\\0' x); echo ${#x}"


EAT_QUOTED = EAT.replace("'", "'\\''")


@pytest.mark.parametrize("is_shared", [False, True], ids=["own", "shared"])
async def test_exceeding_the_memory_limit_is_reported_as_oom(master: FakeMaster, is_shared: bool) -> None:
    steps = [script(EAT), *([script("true", id="2")] if is_shared else [])]
    limited = with_contexts(task(*steps), resources=Resources(memory_bytes=64 * 1024**2))
    end = await master.run(limited)
    assert end.result.failure is FailureClass.OOM, end.result.reason
    assert end.result.reason == "step 1: killed for using more memory than its limit of 64 MiB"


@pytest.mark.parametrize("is_shared", [False, True], ids=["own", "shared"])
async def test_oom_kill_of_a_child_process_is_reported(master: FakeMaster, is_shared: bool) -> None:
    steps = [script(f"sh -c '{EAT_QUOTED}' || exit 2"), *([script("exit 4", id="2")] if is_shared else [])]
    for _ in range(5):  # on a single CPU, the kernel sometimes kills the parent too
        end = await master.run(with_contexts(task(*steps), resources=Resources(memory_bytes=64 * 1024**2)))
        assert end.result.failure is FailureClass.OOM, end.result.reason
        if end.result.exit_code != 137:
            break
    assert end.result.exit_code == 2
    said = "ended with exit code 2 after one of its processes was killed for using more memory than its limit of 64 MiB"
    assert end.result.reason == f"step 1: {said}"


async def test_oom_kill_is_not_attributed_to_the_next_step(master: FakeMaster) -> None:
    steps = [script(f"sh -c '{EAT_QUOTED}' || true"), script("exit 4", id="2")]
    end = await master.run(with_contexts(task(*steps), resources=Resources(memory_bytes=64 * 1024**2)))
    assert (end.result.failure, end.result.exit_code) == (FailureClass.FAILURE, 4)


async def test_task_may_request_more_cores_than_the_machine_has(master: FakeMaster) -> None:
    end = await master.run(with_contexts(task(script("exit 0")), resources=Resources(cpus_milli=10_000_000)))
    assert end.result.state is State.SUCCEEDED, end.result


async def test_containers_of_a_network_find_each_other_by_their_aliases(master: FakeMaster) -> None:
    server = script("echo hello > index.html; httpd -f -p 80", context="server", is_async=True, timeout_s=300)
    client = script("until wget -q -O - http://web/ 2>/dev/null; do sleep 0.1; done", id="2", context="client")
    end_server = script("wget -q -O - http://other/index.html", id="3", context="client")
    body = Block(kind="sequence", children=(Block(kind="parallel", children=(server, client)), end_server))
    contexts = (
        Context(id="server", image="busybox", networks=(Attachment(network="net", aliases=("web", "other")),)),
        Context(id="client", image="busybox", networks=(Attachment(network="net"), Attachment(network="second"))),
    )
    assign = await master.assign(
        Task(name="t", body=body, contexts=contexts), networks=(Network(name="net"), Network(name="second"))
    )
    await master.until(lambda: b"hello" in master.stdout(assign.attempt_id, "2"))
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="the server would serve for ever"))
    end = await master.finished(assign)
    assert end.result.state is State.CANCELLED
    await master.send(Release(run_id=assign.run_id))


async def test_service_is_ready_before_the_first_step(master: FakeMaster) -> None:
    service = Service(
        name="web",
        image="busybox",
        command=("sh", "-c", "mkdir /w; sleep 0.5; echo $WHO > /w/index.html; httpd -f -h /w"),
        env={"WHO": "service"},
        health=HealthCheck(command="wget -q -O - http://localhost/", interval_s=0.2, retries=500),
    )
    end = await master.run(task(script("wget -q -O - http://web/"), services=(service,)))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(end.attempt_id) == b"service\n"


async def test_service_that_exits_while_steps_run_is_reported(master: FakeMaster) -> None:
    # The service exits as soon as a step connects to it.
    ends = ("sh", "-c", "mkdir /w; nc -l -p 80 >/dev/null; echo 'disk is full'; exit 3")
    asks = script("until echo | nc web 80; do sleep 0.1; done; while nc -z web 80; do sleep 0.1; done; sleep 2")
    end = await master.run(task(asks, services=(Service(name="web", image="busybox", command=ends),)))
    assert (end.result.state, end.result.exit_code) == (State.SUCCEEDED, 0), end.result.reason
    assert end.result.reason == "service web ended with exit code 3: disk is full"


async def test_service_that_exits_before_it_is_healthy_fails_the_task(master: FakeMaster) -> None:
    service = Service(name="db", image="busybox", command=("sh", "-c", "exit 4"), health=HealthCheck(command="false"))
    end = await master.run(task(script("echo never"), services=(service,)))
    assert end.result.reason == "service db ended with exit code 4"
    assert master.steps_of(end.attempt_id)["1"].result.state is State.SKIPPED


async def test_health_check_does_not_find_itself_among_the_processes(master: FakeMaster) -> None:
    command = ": crashed-worker; cat /proc/[0-9]*/cmdline 2>/dev/null | grep -q '[c]rashed-worker'"
    check = HealthCheck(command=command, interval_s=0.1, retries=1)
    service = Service(name="db", image="busybox", command=("sleep", "1000"), health=check)
    end = await master.run(task(script("echo never"), services=(service,)))
    assert end.result.reason == "service db is not healthy"


async def test_unread_logs_do_not_block_cancellation(master: FakeMaster) -> None:
    assign = await master.assign(task(script("yes $(printf %01000d 0)")))
    await master.until(lambda: len(master.stdout(assign.attempt_id)) > 100_000)
    master.is_discarding = True
    await asyncio.sleep(1)  # long enough for the outbox to fill up
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="too loud"))
    await asyncio.sleep(0.5)
    master.is_discarding = False
    await master.hang_up()
    end = await master.finished(assign)
    assert end.result.state is State.CANCELLED
    master.check_output(assign.attempt_id)


async def test_zombies_in_a_shared_container_are_reaped(master: FakeMaster) -> None:
    steps = [
        script("for i in 1 2 3 4 5; do (sleep 0.1 &) ; done"),
        script("until ! ps -o stat | grep Z; do sleep 0.1; done; echo none", id="2", timeout_s=60),
    ]
    end = await master.run(task(*steps))
    assert master.stdout(end.attempt_id, "2").endswith(b"none\n"), end.result.reason


async def test_an_image_without_tee_still_shares_its_container(master: FakeMaster) -> None:
    hide = script("rm /usr/bin/tee /usr/bin/mkfifo")
    end = await master.run(task(hide, script("echo out; echo err >&2; exit 6", id="2")))
    assert end.result.exit_code == 6
    assert (master.stdout(end.attempt_id, "2"), master.stderr(end.attempt_id, "2")) == (b"out\n", b"err\n")


async def test_output_that_resembles_the_exit_code_marker_is_logged_unchanged(master: FakeMaster) -> None:
    end = await master.run(task(script("printf '\\001abc:0\\n'; exit 3"), script("true", id="2")))
    assert master.stdout(end.attempt_id) == b"\x01abc:0\n"
    assert end.result.exit_code == 3


async def test_names_from_a_pipeline_file_are_never_interpreted(master: FakeMaster) -> None:
    odd = "../../etc; $(reboot) \u202e\n'\""
    step = Step(id="1", name=odd, context="c1", script='printf %s "$PISTAGE_STEP"')
    base = replace(task(step), name=odd)
    assign = await master.assign(base, run_name=odd)
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(end.attempt_id).decode() == odd


async def test_cancel_at_any_point_during_startup_leaves_nothing_behind(master: FakeMaster) -> None:
    steps = [script("sleep 100"), script("true", id="2")]
    moments = nightly.seeds(6, 16)
    for number in range(moments):
        assign = await master.assign(task(*steps[: 1 + number % 2]))
        await asyncio.sleep(number * 0.32 / moments)  # varies the moment of the cancellation
        await master.send(Cancel(attempt_id=assign.attempt_id, reason="never mind"))
        end = await master.finished(assign)
        assert end.result.state is State.CANCELLED


async def test_volume_of_an_earlier_task_must_exist(master: FakeMaster) -> None:
    await volumes.check_that_used_volumes_must_exist(master)


async def test_new_volume_starts_with_the_files_of_the_image(master: FakeMaster) -> None:
    await volumes.check_that_new_volumes_are_seeded(master)
