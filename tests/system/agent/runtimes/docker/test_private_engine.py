"""Tests of the private engine on the `docker` runtime, with a real `dockerd`, Buildx, Compose and Testcontainers."""

import asyncio
import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from pistage.agent.runtimes.common.private_engine import DOCKER_HOST
from pistage.agent.service import AgentService
from pistage.core.attempt_events import StepStarted
from pistage.core.limits import MIB, OPEN_FILES_MAX
from pistage.core.model import State
from pistage.core.plans.builds import ENGINE_IMAGE, Build
from pistage.core.plans.plan import HealthCheck, Mount, Node, Resources, Service, ServicePort, Step, Task
from pistage.value import replace
from pistage.wire import Assign, Cancel
from tests import support
from tests.support.agent.agent_process import agent_process
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent, nothing_left
from tests.support.agent.runtimes.archives import archive_of
from tests.support.agent.runtimes.contexts import client_of, with_contexts
from tests.support.engine import leftovers, remove_packages, require_engine
from tests.support.suite.needs import require
from tests.support.waiting import until

nightly = pytest.mark.nightly(__file__)
pytestmark = pytest.mark.engine

ALLOWED = {"allow_build": True, "allow_docker": True, "allow_untrusted_build": True, "pull": "never"}
#: Creates the image `box` in the private engine, from the programs of the step's own image.
BOX = """
mkdir -p /tmp/box/tmp /tmp/box/usr/bin /tmp/box/usr/sbin /tmp/box/sbin /tmp/box/bin; cp /bin/busybox /tmp/box/bin/
chroot /tmp/box /bin/busybox --install -s; tar -C /tmp/box -c . | docker import - box >/dev/null
"""
COMPOSE = """
cat >compose.yaml <<END
services:
  files: {image: box, command: httpd -f -h /site, volumes: ['./site:/site'], ports: ['8001:80'], stop_grace_period: 0s}
  relay: {image: box, command: nc -ll -p 80 -e nc files 80, ports: ['8002:80'], stop_grace_period: 0s}
END
mkdir site; echo from the workspace >site/index.html
docker compose up --detach --pull never
"""
#: Prints a new value each time that the layer is built.
DOCKERFILE = """
cp /bin/busybox .
printf 'FROM scratch\\nCOPY busybox /\\nRUN ["/busybox", "cp", "/proc/sys/kernel/random/uuid", "/id"]\\n' >Dockerfile
"""
LAYER = f"{DOCKERFILE}docker images -q; docker build -q -t built . >/dev/null; docker run built /busybox cat /id"
BUILD = Step(id="2", name="2", context="c2", build=Build())


@pytest.fixture(scope="module")
def engine() -> str:
    return require_engine(ENGINE_IMAGE)


@pytest.fixture
async def agent(start_agent: StartAgent, engine: str, tmp_path: Path) -> AsyncIterator[AgentService]:
    (bound := tmp_path / "bound").mkdir()
    started = await start_agent("docker", engine=engine, bind_paths=[str(bound)], **ALLOWED)
    yield started
    await nothing_left(engine, started.agent_id)
    await remove_packages(engine, started.agent_id)


def with_docker(*steps: Node, **fields: object) -> Task:
    return task(*steps, **({"image": ENGINE_IMAGE, "has_docker": True, "shares_workspace": True} | fields))


async def printed(master: FakeMaster, work: Task, step: str = "1", **fields: object) -> str:
    """Run a task that must succeed, and return the stdout of one step."""
    end = await master.run(work, **({"is_trusted": True} | fields))
    errors = [master.stderr(end.attempt_id, one.id).decode() for one in work.steps()]
    assert (end.result.state, end.result.reason) == (State.SUCCEEDED, ""), errors
    return master.stdout(end.attempt_id, step).decode()


async def test_compose_publishes_ports_and_mounts_the_workspace(master: FakeMaster, agent: AgentService) -> None:
    # The first step has only the client that the engine provides. The second has another image and user.
    own_client = "rm -r /usr/local/bin/docker* /usr/local/libexec/docker"
    fetch = "for at in localhost:8001 docker:8002; do until wget -qO- $at; do sleep 0.1; done; done"
    steps = (script(own_client + BOX + COMPOSE), script(fetch, id="2", context="c2", user="1000"))
    assert await printed(master, with_docker(*steps), "2") == "from the workspace\n" * 2


async def test_the_engine_has_the_api_versions_and_open_files_of_docker_28(
    master: FakeMaster, agent: AgentService
) -> None:
    ask = "for minor in 24 32 39 40 51; do DOCKER_API_VERSION=1.$minor docker ps -q; done"
    tell = "docker run box sh -c 'ulimit -Sn; ulimit -Hn'"
    soft, hard = map(int, (await printed(master, with_docker(script(ask + BOX + tell)))).split())
    assert soft >= min(hard, OPEN_FILES_MAX) - 1  # Go programs may keep one below the hard limit


@nightly
async def test_services_are_reachable_from_steps_and_their_containers(master: FakeMaster, agent: AgentService) -> None:
    web = Service(
        name="web",
        image="busybox",
        command=("sh", "-c", "echo served >/tmp/index.html; exec httpd -f -h /tmp"),
        health=HealthCheck(command="wget -qO- 127.0.0.1", interval_s=0.2, retries=10_000),
        ports=(ServicePort(local=8000, target=80),),
    )
    nested = "docker network create own >&2; for n in bridge own host; do docker run --net $n box wget -qO- web; done"
    last = script(f"wget -qO- localhost:8000; wget -qO- web; {nested}", id="2", context="c2", user="1000")
    work = with_docker(script(f"wget -qO- localhost:8000{BOX}"), last, services=(web,))
    assert await printed(master, work, "2") == "served\n" * 5


@nightly
@pytest.mark.testcontainers
async def test_testcontainers_starts_postgresql(master: FakeMaster, agent: AgentService, tmp_path: Path) -> None:
    bound = shutil.copytree(Path(require("testcontainers")).parent, tmp_path / "bound", dirs_exist_ok=True)
    _pack_postgres(bound / "postgres.tar")
    (bound / "check.py").write_text("""
import pg8000.native
from testcontainers.postgres import PostgresContainer

with PostgresContainer("postgres:local", username="ada", password="secret", dbname="shop") as server:
    host, port = server.get_container_host_ip(), int(server.get_exposed_port(5432))
    db = pg8000.native.Connection("ada", host, "shop", port, "secret", ssl_context=False)
    print(host, db.run("SELECT current_database()"))
""")
    changes = """-c 'CMD ["/entrypoint", "postgres"]' -c 'ENV PGDATA=/data PATH=/usr/bin:/bin:/pg'"""
    load = script(f"docker import {changes} /bound/postgres.tar postgres:local")
    check = script("/bound/python /bound/check.py", id="2", context="c2", env={"TESTCONTAINERS_RYUK_DISABLED": "true"})
    mounts = (Mount(kind="bind", source=str(bound), target="/bound", is_read_only=True),)
    work = with_contexts(with_docker(load, check), mounts=mounts)
    work = replace(work, contexts=(work.contexts[0], replace(work.contexts[1], image="python:3.12-slim")))
    assert await printed(master, work, "2") == "localhost [['shop']]\n"


def _pack_postgres(archive: Path) -> None:
    """Pack this machine's PostgreSQL as a root file system that behaves like the official image."""
    pack = r"""
    pg=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1)
    mkdir -p root/{bin,sbin,usr/bin,usr/sbin,etc,run/postgresql,var,docker-entrypoint-initdb.d}; mkdir -m 1777 root/tmp
    cp "$(command -v busybox)" root/bin/; chroot root /bin/busybox --install -s; rm -f root/bin/setpriv
    cp --remove-destination /bin/bash /usr/bin/setpriv root/usr/bin/; cp "$1" root/entrypoint
    tar -c "$pg" "${pg%/bin}"/lib/{plpgsql,dict_snowball}.so /usr/share/{postgresql,zoneinfo} | tar -x -C root
    cp -L --parents $(ldd "$pg"/* /bin/bash /usr/bin/setpriv | grep -oP '\s\K/\S+' | sort -u) root/
    # Without a cache, the loader searches only the standard directories, and a newer GCC keeps its libraries elsewhere.
    cp -r /etc/ld.so.conf* root/etc/; ldconfig -r root
    echo "listen_addresses = '*'" | tee -a root/usr/share/postgresql/*/postgresql.conf.sample
    ln -s "$pg" root/pg; ln -s ../run root/var/run
    printf 'root:x:0:0::/:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n' >root/etc/passwd
    echo postgres:x:999: >root/etc/group
    tar -C root -cf "$2" .; rm -r root
    """
    entrypoint = Path(support.__file__).with_name("postgres-entrypoint")
    subprocess.run(["bash", "-ec", pack, "pack", entrypoint, archive], cwd=archive.parent, check=True)


async def _start_containers(master: FakeMaster, engine: str, then: str) -> tuple[Assign, list[str]]:
    """Start a task with a nested container. Return it, and words that all its processes, mounts or cgroups contain."""
    run = "docker run --detach --restart always -v kept:/kept box sleep 1000"
    assign = await master.assign(with_docker(script(f"{BOX}{run}; {then}")), is_trusted=True)
    await master.until(lambda: master.stdout(assign.attempt_id).endswith(b"\n") or master.end_of(assign))
    assert master.end_of(assign) is None
    async with client_of(engine) as client:
        outer = await client.inspect(f"pistage-{assign.attempt_id}-engine")
    return assign, [master.stdout(assign.attempt_id).decode().strip(), outer["Id"], assign.attempt_id]


def _traces(words: list[str]) -> set[str]:
    """Return the kinds of objects on this machine that have one of `words` in their names."""
    texts = {"cgroups": " ".join(path for path, _, _ in os.walk("/sys/fs/cgroup")), "processes": "", "mounts": ""}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            texts["processes"] += (process / "cgroup").read_text()
            texts["mounts"] += (process / "mountinfo").read_text()
    return {kind for kind, text in texts.items() if any(word in text for word in words)}


@nightly
async def test_cancellation_leaves_nothing(master: FakeMaster, agent: AgentService, engine: str) -> None:
    assign, words = await _start_containers(master, engine, "sleep 1000")
    assert _traces(words) == {"cgroups", "processes", "mounts"}
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="a test"))
    assert (await master.finished(assign)).result.state is State.CANCELLED
    assert await leftovers(engine, agent.agent_id) == {}
    await until(lambda: not _traces(words))


@nightly
@pytest.mark.parametrize("is_kept", [True, False], ids=["resumed", "reassigned"])
async def test_killed_agent_leaves_nothing(master: FakeMaster, engine: str, tmp_path: Path, is_kept: bool) -> None:
    with agent_process({"data_dir": tmp_path, "masters": [master.url], "engine": engine} | ALLOWED) as process:
        process.start()
        then = 'until [ -e /tmp/go ]; do sleep 0.1; done; test "$(docker ps -q)"'
        assign, words = await _start_containers(master, engine, then)
        process.kill()
        if not is_kept:
            master.unwanted.add(assign.attempt_id)
        process.start()
        if is_kept:
            async with client_of(engine) as client:
                await client.unpack(f"pistage-{assign.attempt_id}-c1", archive_of("tmp/go", b""))
            assert (await master.finished(assign)).result.state is State.SUCCEEDED
        await nothing_left(engine, master.hellos[-1].info.id)
    await until(lambda: not _traces(words))


@nightly
async def test_memory_limit_binds_nested_containers(master: FakeMaster, agent: AgentService) -> None:
    fill = "for mib in 50 900; do docker run box dd if=/dev/zero of=/dev/null bs=${mib}M count=1 || echo $mib $?; done"
    work = with_contexts(with_docker(script(BOX + fill)), resources=Resources(memory_bytes=600 * MIB))
    assert await printed(master, work) == "900 137\n"


@nightly
async def test_layer_cache_keeps_only_the_layers_of_its_owner(master: FakeMaster, agent: AgentService) -> None:
    leave = "; docker volume create left >&2; docker run -d --restart always built /busybox sleep 1000 >&2"
    look = "docker ps -aq; docker volume ls -q"
    first = await printed(master, with_docker(script(LAYER + leave)), layer_cache="main")
    of_fork = await printed(master, with_docker(script(f"{LAYER}; docker builder prune -af >&2")), layer_cache="fork")
    assert await printed(master, with_docker(script(look + LAYER)), layer_cache="main") == first != of_fork


@nightly
async def test_damaged_layer_cache_is_discarded(master: FakeMaster, agent: AgentService) -> None:
    damage = "; docker run -v /var/lib/docker:/d built /busybox sh -c 'cd /d; mv buildkit gone; echo >buildkit'"
    first = await printed(master, with_docker(script(LAYER + damage)), layer_cache="main")
    assert await printed(master, with_docker(script(LAYER)), layer_cache="main") != first


@nightly
async def test_stalled_engine_is_lost_before_any_step_and_keeps_its_layer_cache(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, engine: str
) -> None:
    stalled = f"FROM {ENGINE_IMAGE}\nRUN printf '#!/bin/sh\\nexit 1' >/usr/local/bin/dockerd"
    build = ["docker", "-H", engine, "build", "--network=none", "--tag=pistage-stalled:1", "-"]
    await asyncio.to_thread(subprocess.run, build, input=stalled.encode(), check=True, capture_output=True)
    ends = []
    for image in (ENGINE_IMAGE, "pistage-stalled:1", ENGINE_IMAGE):
        agent = await start_agent("docker", engine=engine, engine_image=image, **ALLOWED)
        ends.append(await master.run(with_docker(script(LAYER)), is_trusted=True, layer_cache="main"))
        await nothing_left(engine, agent.agent_id)
        await stop_agent(agent)
    await remove_packages(engine, agent.agent_id)
    assert [one.result.state for one in ends] == [State.SUCCEEDED, State.LOST, State.SUCCEEDED]
    assert master.stdout(ends[0].attempt_id) == master.stdout(ends[2].attempt_id)
    # A lost deployment pauses its environment only if a step has started.
    assert ends[1].attempt_id not in {one.attempt_id for one in master.events if isinstance(one, StepStarted)}


@nightly
async def test_layer_cache_gives_way_on_a_full_disk(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, engine: str, tmp_path: Path
) -> None:
    async def caches() -> int:
        async with client_of(engine) as client:
            return len(await client.listed("volumes", [f"pistage.layers={agent.agent_id}"]))

    agent = await start_agent("docker", engine=engine, **ALLOWED)
    await printed(master, with_docker(script("true")), layer_cache="main")
    await nothing_left(engine, agent.agent_id)
    await stop_agent(agent)
    assert await caches() == 1
    await start_agent("docker", engine=engine, disk_free_min=2**50, **ALLOWED)
    await until(lambda: not any((tmp_path / "agent/layer-caches").iterdir()))
    assert await caches() == 0


@nightly
async def test_other_steps_of_a_build_cannot_reach_the_engine(master: FakeMaster, agent: AgentService) -> None:
    look = f'echo "$DOCKER_HOST"; find / -xdev -type s; grep docker.sock /proc/net/unix; docker -H {DOCKER_HOST} ps'
    steps = (script(DOCKERFILE), BUILD, script(f"set +e; {look}; echo $?", id="3"))
    work = with_docker(*steps, has_docker=False, names_env=True)
    assert await printed(master, work, "3", is_trusted=False) == "\n1\n"


@nightly
async def test_engine_that_does_not_start_fails_the_task_with_its_log(
    master: FakeMaster, start_agent: StartAgent, engine: str
) -> None:
    agent = await start_agent("docker", engine=engine, engine_image="busybox", **ALLOWED)
    result = (await master.run(with_docker(script("true")), is_trusted=True)).result
    assert result.state is State.FAILED
    assert result.reason == "the private engine ended with exit code 1: the agent's engine_image has no dockerd"
    await nothing_left(engine, agent.agent_id)
