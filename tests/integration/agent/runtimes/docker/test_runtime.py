"""Tests that the docker runtime follows its engine's version, size and limits, also when the engine is replaced."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from pistage.agent.gpus import GpuPool
from pistage.agent.journal.entries import Journal
from pistage.agent.runtimes.docker.engine import client
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.agent.runtimes.docker.runtime import DockerRuntime
from pistage.background import running
from pistage.cli.local.probes import probe_engine
from pistage.config.services import AgentConfig
from pistage.core.limits import GIB
from pistage.core.model import Trait
from pistage.core.plans.plan import Resources
from tests.support.agent.fake_master import FakeMaster, an_assign, info_of, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.agent.runtimes.fake_engine import PODMAN, VersionedEngine, versioned_engine
from tests.support.waiting import until


@pytest.fixture
async def fake(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[VersionedEngine]:
    async with versioned_engine(tmp_path_factory.mktemp("e") / "e.sock") as engine:
        yield engine


@pytest.fixture
async def runtime(fake: VersionedEngine, tmp_path: Path) -> AsyncIterator[DockerRuntime]:
    """Yield a connected runtime that does not watch its engine."""
    made = DockerRuntime(AgentConfig(data_dir=tmp_path, engine=fake.address), str)
    await made.engine.connect()
    await made.engine.describe()
    yield made
    await made.close()


@pytest.mark.parametrize(("oldest", "newest", "chosen"), [(12, 41, 41), (44, 52, 51), (53, 60, 53)])
async def test_api_version_is_capped_unless_the_engine_needs_a_newer_one(
    fake: VersionedEngine, runtime: DockerRuntime, oldest: int, newest: int, chosen: int
) -> None:
    fake.oldest, fake.newest = oldest, newest
    await runtime.engine.describe()
    assert runtime.engine.api_version == (1, chosen)


async def test_first_call_after_an_absence_uses_the_new_engine(fake: VersionedEngine, runtime: DockerRuntime) -> None:
    for oldest, newest, components, driver in ((44, 52, PODMAN, "json-file"), (12, 41, [], "local")):
        fake.oldest, fake.newest, fake.version["Components"] = oldest, newest, components
        runtime.has_init = runtime.engine.is_away = False
        runtime.engine.note_absence()
        assert await runtime.engine.listed("containers", []) == []
        assert (runtime.log_driver, runtime.image_source.is_podman) == (driver, bool(components))
        assert runtime.has_init
    assert runtime.loses_newlines


async def test_refused_api_version_counts_as_an_outage_and_is_renegotiated(
    fake: VersionedEngine, runtime: DockerRuntime
) -> None:
    fake.oldest, fake.newest = 44, 52
    with pytest.raises(EngineGoneError, match="replaced by another version"):
        await runtime.engine.remove("c1")
    await runtime.engine.remove("c1")


async def test_hidden_restart_is_noticed_without_any_call(
    fake: VersionedEngine, runtime: DockerRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "_DESCRIBE_EVERY_S", 0.01)
    fake.info["MemoryLimit"] = False
    async with running(runtime.engine.keep_described()):
        await until(lambda: runtime.offer.refuses == (Trait.LIMITS,))


async def test_masters_learn_the_engines_size_and_its_changes(
    fake: VersionedEngine, master: FakeMaster, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "_WATCH_AGAIN_S", 0.01)
    monkeypatch.setattr(DockerRuntime, "trouble", "")  # the outage falls between two heartbeats
    master.lease_s = 12.0
    await start_agent("docker", engine=fake.address, reserve_cpus=0, labels={"os": "mine"})
    await master.until(lambda: info_of(master).labels["arch"] == "riscv64")
    info = info_of(master)
    assert (info.capacity.cpus_milli, info.capacity.memory_bytes) == (7000, 9 * GIB)
    assert (info.labels["os"], info.refuses) == ("mine", ())
    await fake.is_watched.wait()
    fake.oldest, fake.newest = 44, 52
    fake.info |= {"NCPU": 3, "MemoryLimit": False}
    fake.restart()
    await master.until(lambda: info_of(master).refuses == (Trait.LIMITS,))
    assert info_of(master).capacity.cpus_milli == 3000


async def test_podman_on_cgroup_v2_is_asked_for_its_controllers(fake: VersionedEngine, runtime: DockerRuntime) -> None:
    fake.version["Components"] = PODMAN
    fake.info |= {"CgroupVersion": "2", "CpuCfsQuota": False}
    for controllers, refuses in ((["cpu", "memory", "pids"], ()), (["memory", "pids"], (Trait.LIMITS,))):
        fake.controllers = controllers
        await runtime.engine.describe()
        assert runtime.offer.refuses == refuses


async def test_unenforced_limits_are_named_in_notes_and_by_doctor(
    fake: VersionedEngine, runtime: DockerRuntime
) -> None:
    plain = task(script("true"))
    limited = with_contexts(plain, resources=Resources(memory_bytes=GIB))
    assert runtime.notes(an_assign(limited)) == ()
    fake.info |= {"SwapLimit": False, "PidsLimit": False}
    await runtime.engine.describe()
    assert runtime.offer.refuses == ()
    assert "NOT enforced by this agent's engine: pids;" in runtime.notes(an_assign(plain))[0]
    assert "NOT enforced by this agent's engine: swap, pids;" in runtime.notes(an_assign(limited))[0]
    assert "cannot limit swap, pids:" in (await probe_engine(fake.address, checks_limits=True)).lacks[0]


async def test_warnings_of_create_reach_only_their_attempt(
    fake: VersionedEngine, runtime: DockerRuntime, tmp_path: Path
) -> None:
    fake.warnings, journal, heard = ["Limitation discarded."], Journal(tmp_path / "journal"), []
    entry = await journal.begin(an_assign(task(script("true"))))
    executor = runtime.executor(entry.assign, entry, GpuPool())
    executor.pulls.remark = heard.append
    for attempt_id in ("another", entry.attempt_id):
        await runtime.engine.create("c", {"Labels": {"pistage.attempt": attempt_id}})
    journal.close()
    assert heard == ["the engine warns: Limitation discarded."]


@pytest.mark.parametrize("line", [{"error": "no luck"}, {"errorDetail": {"message": "no luck"}}])
async def test_failed_pull_is_reported_from_either_field(
    fake: VersionedEngine, runtime: DockerRuntime, line: dict[str, object]
) -> None:
    fake.pull_lines = [{"status": "Pulling"}, line]
    with pytest.raises(EngineError, match=r"^no luck$"):
        await runtime.engine.pull("x", None, timeout_s=120)
