"""Tests of the image gateway with a real private engine and a real registry, on the docker and oci runtimes."""

import asyncio
import json
import secrets
import shlex
import subprocess
import tomllib
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.runtimes.common.private_engine import SHARED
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
from tests.support.agent.runtimes.registries import BASIC, RegistryFront, a_registry, with_passwords
from tests.support.engine import remove_packages, require_engine
from tests.support.image_archives import CONFIG, LAYER, Pusher
from tests.support.kubernetes.agents import printed
from tests.support.oci_images import Layer, entry
from tests.support.ports import free_port
from tests.support.suite.needs import require

nightly = pytest.mark.nightly(__file__)
pytestmark = pytest.mark.engine

SETTINGS: dict[str, Any] = {"allow_build": True, "allow_docker": True, "allow_untrusted_build": True, "pull": "missing"}
SETTINGS["registry_mirrors"] = {"docker.io": f"http://127.0.0.1:{free_port()}"}  # the agent never asks Docker Hub
SETTINGS["builder_keep"] = "0s"  # test_builders.py tests the gateway with warm builders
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


@contextmanager
def registry_in_container(home: Path) -> Iterator[str]:
    """Yield the address of a registry with a password and relative upload URLs, on the engine's default bridge."""

    def docker(*words: str) -> str:
        return subprocess.check_output(["docker", "-H", require_engine("alpine/git:latest"), *words], text=True).strip()

    http, storage = {"addr": ":5000", "relativeurls": True}, {"filesystem": {"rootdirectory": "/images"}}
    (home / "lan.yml").write_text(
        json.dumps({"version": 0.1, "http": http, "storage": storage, "auth": with_passwords(home)})
    )
    options = ("--pull=never", f"-v={home}:{home}:ro", f"-v={require('registry')}:/r:ro", "--entrypoint=/r")
    container = docker("run", "-d", *options, "alpine/git", "serve", f"{home}/lan.yml")
    try:
        yield docker("inspect", "-f", "{{.NetworkSettings.Networks.bridge.IPAddress}}:5000", container)
    finally:
        docker("rm", "-f", container)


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


async def test_steps_start_only_once_the_engine_is_ready(master: FakeMaster, agent: AgentProcess) -> None:
    """The engine prunes its images before it is ready, which would break a pull that a step has begun."""
    assert await output_of(master, with_docker(f"ls {SHARED}/ready")) == f"{SHARED}/ready\n"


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
    assert "connection refused" in errors_of(master, await master.run(other, is_trusted=True), other)


@nightly
async def test_an_outage_is_retried_and_then_has_the_class_pull(
    master: FakeMaster, agent: AgentProcess, registry: str
) -> None:
    async with RegistryFront.serving(registry) as front:
        base, front.faults = f"{front.address}/base:1", {"PUT": [503]}
        await output_of(master, building("FROM scratch\nCOPY Dockerfile /", base, push=True))
        work = building(f"FROM {base}\nCOPY Dockerfile /", f"{front.address}/shop:1", push=True)
        for failing, method, status in (
            (work, "GET", 503),
            (with_docker(f"docker pull {base}"), "GET", 429),
            (work, "PUT", 503),
        ):
            front.faults = {method: [status] * 100}
            result = (await master.run(failing, is_trusted=True)).result
            assert (result.failure, f"answered {status}" in result.reason) == (FailureClass.PULL, True), result
        front.faults = {"HEAD": [503], "GET": [503]}
        broken = building(f"FROM {base}\nRUN missing", "shop")
        assert (await master.run(broken, is_trusted=True)).result.failure is FailureClass.FAILURE


@nightly
@pytest.mark.root
async def test_a_step_pushes_with_its_own_login_to_a_registry_in_dockers_default_range(
    master: FakeMaster, tmp_path: Path
) -> None:
    with registry_in_container(tmp_path) as registry:
        own = {"oci_outbound": True, "registry_mirrors": dict.fromkeys((registry, "docker.io"), f"http://{registry}")}
        login = {"auths": {registry: {"auth": BASIC.split()[1]}}}
        text = f"""export DOCKER_CONFIG=$PWD; echo '{json.dumps(login)}' >config.json; name={registry}/shop
            printf 'FROM alpine:3\\nRUN head -c 20000000 /dev/urandom >/large' >Dockerfile
            {{ docker build -t $name:1 .; docker push $name:1
            # During a build, the engine sends all pushes for the build's registries to the gateway.
            printf '[host."http://127.0.0.1:1009/push/{registry}"]\\ncapabilities = ["push"]' |
                docker run --rm -i -v /etc/docker/certs.d:/c $name:1 tee -a /c/{registry}/hosts.toml
            docker build --no-cache --push -t $name:2 .
            docker rmi $name:1 $name:2; docker pull $name:1; }} >&2
            docker version -f '{{{{.Server.Version}}}}'
            docker run -v /etc/docker/certs.d:/c $name:2 cat /c/_default/hosts.toml"""
        async with an_oci_process(master, tmp_path, **oci_settings(ENGINE_IMAGE) | SETTINGS | own):
            version, hosts = (await output_of(master, with_docker(text))).split("\n", 1)
    needed = ["pull", "resolve", *(["referrers"] if int(version.partition(".")[0]) >= 29 else [])]
    assert tomllib.loads(hosts)["host"] == {"http://127.0.0.1:1009": {"capabilities": needed}}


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
