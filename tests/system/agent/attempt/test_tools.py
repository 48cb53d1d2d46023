"""The key `tools` with the real micromamba and a tiny channel, on every container runtime."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from pistage.core.attempt_events import Finished
from pistage.core.model import State
from pistage.core.plans.plan import FailureClass, Step, When
from pistage.core.plans.reuse import Reuse
from pistage.core.plans.transforms import without_caches
from pistage.value import replace
from tests.support import nightly
from tests.support.agent.conda_channel import CHANNEL, PASSWORD, channel_service, put_micromamba_on_path
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.agent.runtimes.oci import an_oci_agent
from tests.support.core.definition.documents import plan_of
from tests.support.kubernetes.agents import settings_in

pytestmark = [pytest.mark.engine, pytest.mark.micromamba]

ONE, NEWEST = (("hello", "1.1"),), (("hello", "*"),)


@pytest.fixture(
    params=["docker", "oci", *nightly.only(pytest.param("kubernetes", marks=pytest.mark.kubernetes))], autouse=True
)
async def agent(
    request: pytest.FixtureRequest,
    start_agent: StartAgent,
    engine: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[None]:
    put_micromamba_on_path(monkeypatch)
    defaults = {"env": {"CONDA_CHANNELS": CHANNEL}}
    if request.param == "oci":
        async with an_oci_agent(start_agent, tmp_path, "glibc:1", step_defaults=defaults):
            yield
    elif request.param == "kubernetes":
        await start_agent(**settings_in(request.getfixturevalue("restricted")), step_defaults=defaults)
        yield
    else:
        started = await start_agent("docker", engine=engine, pull="never", step_defaults=defaults)
        yield
        await nothing_left(engine, started.agent_id)


async def run(
    master: FakeMaster, *steps: Step, offered: str = "", image: str = "glibc:1", is_trusted: bool = True
) -> Finished:
    services = (channel_service(*offered.split()),) if offered else ()
    return await master.run(task(*steps, image=image, services=services, reuse=Reuse()), is_trusted=is_trusted)


async def test_tools_are_installed_before_any_step_and_then_need_no_channel(master: FakeMaster) -> None:
    spoil = "hello; for one in /pistage/tools-*/env; do echo spoiled >$one/linked; done"
    steps = (
        script("! command -v hello", user="1000"),
        Step(id="2", name="2", context="c1", command=("hello", "$a  b"), tools=ONE, user="1000", env={"OF_STEP": "!"}),
        script(f'test -s "$SSL_CERT_FILE"; {spoil}', id="3", tools=NEWEST, user="1000"),
    )
    for offered in ("1.1.1 1.1.2 1.10", ""):
        end = await run(master, *steps, offered=offered)
        assert end.result.state is State.SUCCEEDED, end.result.reason
        assert master.stdout(end.attempt_id, "2") == b"1.1.2 active linked $a  b\n"
        assert master.stdout(end.attempt_id, "3") == b"1.10 active linked\n"
        assert master.stderr(end.attempt_id, "2") == b"tools: hello-1.1.2-0\n"
        cached = {files_hash: bundle for (_, files_hash), bundle in master.files.caches.items()}
        assert len(cached) == 2 and cached.items() <= end.observed.images.items()
    search = script(f"hello; ! grep -rl {PASSWORD} /pistage/tools-*", tools=ONE)
    assert (await run(master, search, is_trusted=False)).result.state is State.SUCCEEDED


@pytest.mark.by_day("docker")
async def test_lost_cache_is_installed_again_with_the_same_digest(master: FakeMaster) -> None:
    first = await run(master, script("hello", tools=ONE), offered="1.1")
    master.files.caches.update(dict.fromkeys(master.files.caches, "0" * 64))
    second = await run(master, script("hello", tools=ONE), offered="1.1")
    assert first.observed == second.observed and "was not restored" in second.notes[0]


@pytest.mark.by_day("docker")
@pytest.mark.parametrize(
    ("name", "version", "offered", "image", "expected"),
    [
        ("hello", "2", "1", "glibc:1", "hello =2 * does not exist"),
        ("hello", "1", "", "busybox", "the image busybox cannot run them: they need /bin/sh and glibc"),
        *nightly.only(
            ("helo", "1", "1", "glibc:1", "helo =1 * does not exist"),
            ("future", "1", "1", "glibc:1", "__glibc >=9"),
            ("hello", "1", "", "glibc:1", "Could not connect"),
        ),
    ],
)
async def test_step_without_its_tools_fails_with_the_cause(
    master: FakeMaster, *, name: str, version: str, offered: str, image: str, expected: str
) -> None:
    steps = script("echo ran", tools=((name, version),)), script("echo cleanup", id="2", when=When.ALWAYS)
    end = await run(master, *steps, offered=offered, image=image)
    assert f"cannot provide `tools: {{{name}: '{version}'}}`" in end.result.reason
    assert expected in end.result.reason and PASSWORD not in end.result.reason, end.result.reason
    assert [master.stdout(end.attempt_id, one.id) for one in steps] == [b"", b"cleanup\n"]
    assert not master.files.caches
    assert end.result.failure is (FailureClass.PULL if "connect" in expected else FailureClass.FAILURE)


@pytest.mark.by_day("docker")
async def test_missing_command_gets_the_line_to_add(master: FakeMaster) -> None:
    assert (await run(master, script("hello"))).result.reason.endswith("write `tools: {hello: '*'}`")


@pytest.mark.by_day("docker")
async def test_debug_shell_has_the_tools_of_its_step(master: FakeMaster) -> None:
    step = script("until [ -e done ]; do sleep 0.1; done", tools=ONE)
    assign = await master.assign(task(step, image="glibc:1", services=(channel_service("1.1"),)), is_trusted=True)
    async with master.shell(assign) as shell:
        assert await shell.communicate(b"hello\n") == (b"1.1 active linked\n", b"")
    async with master.shell(assign, "sh", "-c", "hello; touch done"):
        assert (await master.finished(assign)).result.state is State.SUCCEEDED


async def test_users_of_one_container_share_its_tools(master: FakeMaster, request: pytest.FixtureRequest) -> None:
    users = ("1000",) * 3 if request.node.get_closest_marker("kubernetes") else ("1000", "2000", "0")
    steps = [script("hello", id=str(at), tools=ONE, user=user) for at, user in enumerate(users, 1)]
    end = await run(master, *steps, offered="1.1")
    assert {master.stdout(end.attempt_id, one.id) for one in steps} == {b"1.1 active linked\n"}, end.result.reason


@pytest.mark.by_day("docker")
async def test_exported_path_and_skipped_step_hide_no_version(master: FakeMaster) -> None:
    text = 'hello; printf %s "$PATH" >"$PISTAGE_ENV/PATH"'
    steps = [script(text, id=str(at), tools=tools) for at, tools in enumerate((ONE, NEWEST, ONE), 2)]
    fields = {"image": "glibc:1", "names_env": True, "services": (channel_service("1.1", "2"),)}
    end = await master.run(task(script("x", tools=ONE, when=When.FAILURE), *steps, **fields), is_trusted=True)
    assert [master.stdout(end.attempt_id, one.id).split()[0] for one in steps] == [b"1.1", b"2", b"1.1"]
    assert [master.stderr(end.attempt_id, one) for one in "24"] == [b"tools: hello-1.1-0\n", b""]


@pytest.mark.by_day("docker")
async def test_run_without_caches_stores_no_tools(master: FakeMaster) -> None:
    (work,) = without_caches(plan_of("name: a\nimage: glibc:1\ntools: {hello: 1}\nrun: hello")).tasks
    end = await master.run(replace(work, services=(channel_service("1"),)), is_trusted=True)
    assert end.result.state is State.SUCCEEDED and not master.files.caches
