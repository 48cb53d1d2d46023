"""Tests of the image gateway with a real private engine and a real registry, on the docker and oci runtimes."""

import asyncio
import json
import secrets
import shlex
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from pistage.core.attempt_events import Finished
from pistage.core.model import State
from pistage.core.plans.builds import BUILT_REPOSITORY, ENGINE_IMAGE, Build, BuildValue
from pistage.core.plans.plan import FailureClass, Step, Task
from pistage.core.runtimes import PullPolicy
from tests.support import nightly as by_night
from tests.support.agent.agent_process import AgentProcess, agent_process
from tests.support.agent.fake_master import FakeMaster, info_of, script, task
from tests.support.agent.fixtures import nothing_left
from tests.support.agent.runtimes.oci import an_oci_process, oci_settings
from tests.support.agent.runtimes.registries import a_registry
from tests.support.engine import remove_packages, require_engine
from tests.support.image_archives import CONFIG, LAYER, Pusher
from tests.support.kubernetes.agents import printed
from tests.support.oci_images import Layer, entry

nightly = pytest.mark.nightly(__file__)
pytestmark = pytest.mark.engine

#: With `missing`, an image that the agent has is never looked up on Docker Hub.
SETTINGS = {"allow_build": True, "allow_docker": True, "allow_untrusted_build": True, "pull": "missing"}
INDEX = "application/vnd.oci.image.index.v1+json"


@pytest.fixture(params=["docker", *by_night.only(pytest.param("oci", marks=pytest.mark.root))])
async def agent(request: pytest.FixtureRequest, master: FakeMaster, tmp_path: Path) -> AsyncIterator[AgentProcess]:
    engine = require_engine(ENGINE_IMAGE)
    if request.param == "oci":
        async with an_oci_process(master, tmp_path, **oci_settings(ENGINE_IMAGE) | SETTINGS) as process:
            yield process
        return
    own = {"runtime": "docker", "engine": engine, "data_dir": tmp_path / "agent", "masters": [master.url]}
    with agent_process(own | SETTINGS) as process:
        process.start()
        await master.until(lambda: bool(master.sockets))
        yield process
        await nothing_left(engine, info_of(master).id)
        await remove_packages(engine, info_of(master).id)


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[str]:
    with a_registry(tmp_path) as address:
        yield address


def with_docker(text: str) -> Task:
    return task(script(text), image=ENGINE_IMAGE, has_docker=True, shares_workspace=True)


def building(dockerfile: str, tag: str, *, push: bool = False) -> Task:
    """Return a task that builds an image, and prints its name in step 3."""
    build = Build(tags=(BuildValue(text=tag),), push=BuildValue(text=str(push).lower()))
    steps = (
        script(f"printf %s {shlex.quote(dockerfile)} >Dockerfile"),
        Step(id="2", name="2", context="c2", build=build),
        script('printf %s "$BUILD_IMAGE"', id="3"),
    )
    return task(*steps, shares_workspace=True, names_env=True)


async def output_of(master: FakeMaster, work: Task, step: str = "1", **fields: Any) -> str:
    end = await master.run(work, is_trusted=True, **fields)
    assert end.result.state is State.SUCCEEDED, (end.result.reason, errors_of(master, end, work))
    return master.stdout(end.attempt_id, step).decode()


def errors_of(master: FakeMaster, end: Finished, work: Task) -> str:
    return "".join(master.stderr(end.attempt_id, step.id).decode() for step in work.steps())


async def test_the_engine_runs_a_local_image_but_not_as_another_platform(
    master: FakeMaster, agent: AgentProcess
) -> None:
    foreign = "docker pull --platform linux/mips64le alpine:3 2>&1 | grep -o 'no match for platform'"
    work = with_docker(f"{foreign}; docker run --network none alpine:3 echo ran")
    assert await output_of(master, work) == "no match for platform\nran\n"


@nightly
async def test_an_unpushed_image_runs_in_later_tasks_and_takes_no_tag(master: FakeMaster, agent: AgentProcess) -> None:
    word, cache = secrets.token_hex(8), {"layer_cache": secrets.token_hex(16), "image_owner": "a"}
    work = building(f"FROM alpine:3\nRUN echo {word} >/built", "alpine:3")
    name = await output_of(master, work, "3", **cache)
    try:
        assert await output_of(master, task(script("cat /built"), image=name), image_owner="a") == f"{word}\n"
        assert await output_of(master, with_docker(f"docker run {name} cat /built"), image_owner="a") == f"{word}\n"
        for other in (task(script("true"), image=name), with_docker(f"docker pull {name}")):
            assert (await master.run(other, is_trusted=True, image_owner="b")).result.state is State.FAILED
        await output_of(master, task(script("test ! -e /built"), image="alpine:3"))
        again = await master.run(work, is_trusted=True, **cache)
        assert master.stdout(again.attempt_id, "3").decode() == name
        assert "extracting" not in errors_of(master, again, work)
    finally:
        await asyncio.to_thread(subprocess.run, ["docker", "rmi", name], capture_output=True)
    elsewhere = (await master.run(task(script("true"), image=f"{BUILT_REPOSITORY}:{'0' * 64}"))).result
    assert (elsewhere.failure, "set `push: true`" in elsewhere.reason) == (FailureClass.PULL, True)


@nightly
async def test_only_trusted_runs_push_to_loopback_and_reach_nothing_else(
    master: FakeMaster, agent: AgentProcess, registry: str
) -> None:
    work = building("FROM alpine:3\nRUN echo pushed >/built", f"{registry}/shop:1", push=True)
    refusal = (await master.run(work)).result
    assert (refusal.failure, "an untrusted run cannot use" in refusal.reason) == (FailureClass.REFUSED, True)
    name = await output_of(master, work, "3")
    assert await output_of(master, with_docker(f"docker run {name} cat /built")) == "pushed\n"
    other = building(f"FROM scratch\nADD http://{registry}/v2/_catalog /", f"{registry}/shop:2", push=True)
    assert "status 403" in errors_of(master, await master.run(other, is_trusted=True), other)


@nightly
async def test_each_platform_of_a_registry_image_has_its_own_content(
    master: FakeMaster, agent: AgentProcess, registry: str
) -> None:
    pusher, entries = Pusher(registry), []
    for architecture in ("amd64", "s390x"):
        layer, platform = Layer.of(entry("name", architecture.encode()), pack=bytes), {"architecture": architecture}
        platform["os"] = "linux"
        content = json.dumps(platform | {"rootfs": {"type": "layers", "diff_ids": [layer.diff_id]}}).encode()
        config, layers = pusher.blob("base", content, CONFIG), [pusher.blob("base", layer.blob, LAYER)]
        entries.append(pusher.manifest("base", architecture, config=config, layers=layers) | {"platform": platform})
    digest = pusher.manifest("base", "1", INDEX, manifests=entries)["digest"]
    text = f"""echo FROM {registry}/base:1 >Dockerfile; docker build --platform linux/amd64,linux/s390x -o out .
        cat out/*/name; docker pull {registry}/base:1 | grep -o ' sha256:.*'"""
    assert await output_of(master, with_docker(text)) == f"amd64s390x {digest}\n"


@nightly
async def test_the_pull_policy_of_a_build_binds_the_engine_until_the_build_ends(
    master: FakeMaster, agent: AgentProcess, registry: str
) -> None:
    await output_of(master, building("FROM scratch\nCOPY Dockerfile /", f"{registry}/base:1", push=True))

    def never_pulling(base: str) -> Task:
        build = Step(id="2", name="2", context="c2", build=Build(pull=PullPolicy.NEVER))
        first = script(f"printf 'FROM {base}\\nCOPY Dockerfile /' >Dockerfile")
        last = script(f"docker pull {registry}/base:1", id="3")
        return task(first, build, last, image=ENGINE_IMAGE, has_docker=True, shares_workspace=True, names_env=True)

    end = await master.run(work := never_pulling(f"{registry}/base:1"), is_trusted=True)
    assert end.result.state is State.FAILED
    assert "not found" in (errors := errors_of(master, end, work)) and "dial tcp" not in errors
    await output_of(master, never_pulling("scratch"))


@nightly
async def test_a_restarted_agent_serves_images_again(master: FakeMaster, agent: AgentProcess) -> None:
    listener = "grep ':03F1 0*:0000 0A' /proc/net/tcp | awk '{print $10}'"  # the inode of the mirror's socket
    text = f"""old=$({listener}); echo on
        until new=$({listener}); [ "$new" ] && [ "$new" != "$old" ]; do sleep 0.1; done
        docker run --network none alpine:3 echo ran"""
    assign = await master.assign(with_docker(text), is_trusted=True)
    await printed(master, assign, b"on")
    agent.kill()
    agent.start()
    assert (await master.finished(assign)).result.state is State.SUCCEEDED
    assert master.stdout(assign.attempt_id) == b"on\nran\n"
