"""Tests of who may use a private engine, and of what a pipeline cannot change about it."""

from pathlib import Path

import pytest

from pistage.agent.attempt.builders import WarmBuilders
from pistage.agent.runtimes.common.private_engine import engine_of, reaches_engine, with_engine
from pistage.agent.runtimes.docker.runtime import DockerRuntime
from pistage.agent.runtimes.docker.workspace import can_serve_workspace
from pistage.config.services import AgentConfig
from pistage.core.model import State
from pistage.core.plans.builds import Build, BuildValue
from pistage.core.plans.plan import Attachment, Context, Mount, RegistryAuth, Resources, Step
from pistage.value import replace
from tests.support.agent.fake_master import FakeMaster, an_assign, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.agent.runtimes.contexts import with_contexts

BUILD = Step(id="2", name="2", context="c2", build=Build())
MOUNTS = tuple(Mount(kind="volume", source="v", target=at) for at in ("/usr/local/bin", "/workspace/cache"))
HOSTILE = {
    "image": "evil",
    "mounts": MOUNTS,
    "auth": RegistryAuth(username="eve"),
    "networks": (Attachment(network="n"),),
}


@pytest.mark.parametrize("key", ["build", "docker"])
async def test_agent_refuses_what_its_operator_has_not_allowed(
    master: FakeMaster, start_agent: StartAgent, key: str
) -> None:
    other = "docker" if key == "build" else "build"
    await start_agent("host", **{f"allow_{key}": True, f"allow_untrusted_{other}": True})
    tasks = {"build": task(BUILD), "docker": task(script("true"), has_docker=True)}
    untrusted, unrelated = await master.run(tasks[key]), await master.run(tasks[other], is_trusted=True)
    assert untrusted.result.reason.endswith(f"has `allow_untrusted_{key}: false`")
    assert unrelated.result.reason.endswith(f"has `allow_{other}: false`")
    allowed = (await master.run(tasks[key], is_trusted=True)).result
    assert allowed.state is State.FAILED
    assert "runtime cannot start a private engine" in allowed.reason


def test_pipeline_cannot_change_the_containers_of_a_build() -> None:
    limits = Resources(cpus_milli=500, memory_bytes=2**30)
    given = with_contexts(task(script("x"), BUILD), resources=limits, **HOSTILE)
    made = with_engine(an_assign(given), "the-agents").task
    assert made.contexts[1:] == (
        Context(id="c2", image="the-agents", resources=limits),
        Context(id="engine", image="the-agents", resources=limits),
    )
    assert [reaches_engine(made, one) for one in made.contexts] == [False, True, False]


@pytest.mark.parametrize(("memory", "has_docker", "limit"), [(3, False, 2), (3, True, 3), (None, True, None)])
def test_engine_has_the_largest_limit_of_its_users(memory: int | None, has_docker: bool, limit: int | None) -> None:
    contexts = tuple(
        Context(id=name, image="a", resources=Resources(memory_bytes=most))
        for name, most in (("c1", memory), ("c2", 2))
    )
    made = with_engine(an_assign(task(script("x"), BUILD, contexts=contexts, has_docker=has_docker)), "a").task
    assert made.contexts[-1].resources.memory_bytes == limit


def test_container_with_a_build_and_a_script_does_not_reach_the_engine() -> None:
    made = with_engine(an_assign(task(script("x", context="c2"), BUILD)), "the-agents").task
    assert not any(reaches_engine(made, one) for one in made.contexts)


def test_engine_of_steps_has_their_networks_and_workspace_mounts() -> None:
    given = with_contexts(task(script("x"), script("x", id="2", context="c2"), has_docker=True), **HOSTILE)
    made = with_engine(an_assign(given), "the-agents").task
    networks = (Attachment(network="n"),)
    assert engine_of(made) == Context(id="engine", image="the-agents", mounts=MOUNTS[1:], networks=networks)
    assert [reaches_engine(made, one) for one in made.contexts] == [True, True, False]


@pytest.mark.parametrize(("keep_s", "owner", "is_warm"), [(60, "a", True), (0, "a", False), (60, "", False)])
async def test_a_push_with_a_warm_builder_needs_one_container(
    tmp_path: Path, keep_s: int, owner: str, is_warm: bool
) -> None:
    settings = AgentConfig(data_dir=tmp_path, engine=f"unix://{tmp_path}/none", allow_build=True, builder_keep=keep_s)
    builders = WarmBuilders(DockerRuntime(settings, str), settings, lambda job: job.close())
    work = task(replace(BUILD, build=Build(push=BuildValue(text="true"))), shares_workspace=True)
    made = builders.without_engine(with_engine(an_assign(work, layer_cache=owner, is_trusted=True), "a")).task
    assert (engine_of(made) is None, can_serve_workspace(made)) == (is_warm, is_warm)
