"""Contract tests of the variables and the CA bundle that an agent gives to steps, services and installers."""

import hashlib
import json
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
import trustme

from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.step_defaults import AgentDefaults
from pistage.config.services import AgentConfig
from pistage.core.model import State
from pistage.core.plans.languages import Installer
from pistage.core.plans.plan import HealthCheck, Program, Service, Step
from pistage.core.plans.service_steps import service_step
from pistage.wire import Cancel
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.agent.runtimes.oci import ON_OCI, an_oci_agent
from tests.support.agent.shells import read_until
from tests.support.engine import remove_packages
from tests.support.kubernetes.agents import settings_in

PASSWORD = "open-sesame-7"
SHOW = 'echo "$HTTPS_PROXY $no_proxy $SITE"; sha256sum <"$SSL_CERT_FILE"'
#: An interpreter that prints the defaults and fails, so that its output is in the reason.
INSTALLER = ("sh", "-c", f"{SHOW}; exit 1")
CONTAINERS = [
    pytest.param("docker", marks=pytest.mark.engine),
    ON_OCI,
    pytest.param("kubernetes", marks=pytest.mark.kubernetes),
]
on_every_runtime = pytest.mark.parametrize("digest", ["sandbox", "host", *CONTAINERS], indirect=True)


@pytest.fixture
def engine_requests(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the requests that create containers and execs."""
    bodies: list[str] = []

    def recorded(create: Callable[..., Awaitable[str]]) -> Callable[..., Awaitable[str]]:
        return lambda engine, name, body: bodies.append(json.dumps(body)) or create(engine, name, body)

    for method in ("create", "create_exec"):
        monkeypatch.setattr(Engine, method, recorded(getattr(Engine, method)))
    return bodies


@pytest.fixture
async def digest(request: pytest.FixtureRequest, start_agent: StartAgent, tmp_path: Path) -> AsyncIterator[str]:
    """Start an agent behind a proxy, and yield what `sha256sum` prints for its CA bundle."""
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
    env = {"https_proxy": f"http://ann:{PASSWORD}@proxy.test:3128", "SITE": "north"}
    given = {"step_defaults": {"env": env, "ca": tmp_path / "ca.pem", "inherit": False}}
    bundle = AgentDefaults.load(AgentConfig.model_validate(given), {}).ca_bundle
    printed = f"{hashlib.sha256(bundle).hexdigest()}  -\n"
    (tmp_path / "packages").mkdir()
    given["languages"] = {"sh": {"command": list(INSTALLER), "packages": tmp_path / "packages"}}
    if request.param == "oci":
        async with an_oci_agent(start_agent, tmp_path, **given):
            yield printed
    elif request.param == "docker":
        engine = request.getfixturevalue("engine")
        agent = await start_agent("docker", engine=engine, **given)
        requests = request.getfixturevalue("engine_requests")
        yield printed
        assert requests and PASSWORD not in "".join(requests)
        await nothing_left(engine, agent.agent_id)
        await remove_packages(engine, agent.agent_id)
    else:
        is_pod = request.param == "kubernetes"
        await start_agent(
            **given | (settings_in(request.getfixturevalue("restricted")) if is_pod else {"runtime": request.param})
        )
        yield printed


def shown(digest: str, login: str = "***@", hosts: str = "") -> str:
    return f"http://{login}proxy.test:3128 localhost,127.0.0.1,::1{hosts} north\n{digest}"


@on_every_runtime
async def test_steps_get_the_defaults_and_only_trusted_ones_the_password(master: FakeMaster, digest: str) -> None:
    for is_trusted, login in ((True, "***@"), (False, "")):
        end = await master.run(task(script(SHOW)), is_trusted=is_trusted)
        assert master.stdout(end.attempt_id).decode() == shown(digest, login), end.result.reason


@on_every_runtime
async def test_installers_get_the_defaults(master: FakeMaster, digest: str) -> None:
    code = Program(language="sh", text="", command=INSTALLER, installer=Installer.PIP, requirements=("tiny",))
    for is_trusted, login in ((True, "***@"), (False, "")):
        end = await master.run(task(Step(id="1", name="1", context="c1", program=code)), is_trusted=is_trusted)
        assert end.result.reason.endswith(shown(digest, login).strip())


@on_every_runtime
@pytest.mark.by_day("host")
async def test_debug_shells_get_the_defaults(master: FakeMaster, digest: str) -> None:
    assign = await master.assign(task(script("sleep 1000")), is_trusted=True)
    async with master.shell(assign, "sh", "-c", SHOW) as shell:
        await read_until(shell, shown(digest, f"ann:{PASSWORD}@").encode())
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="enough"))
    assert (await master.finished(assign)).result.state is State.CANCELLED


@pytest.mark.parametrize("digest", CONTAINERS, indirect=True)
async def test_services_and_other_users_get_the_defaults(master: FakeMaster, digest: str, tmp_path: Path) -> None:
    command = ("sh", "-c", f"{SHOW}; touch /tmp/up; exec sleep 600")
    health = HealthCheck(command="test -e /tmp/up", interval_s=0.2, retries=600)
    work = task(
        script(SHOW, user="1000"),
        services=(Service(name="db", image="busybox", command=command, health=health, user="1000"),),
    )
    for is_trusted, login in ((True, "***@"), (False, "")):
        end = await master.run(work, is_trusted=is_trusted, keeps_service_logs=True)
        for step in ("1", service_step(0)):
            assert master.stdout(end.attempt_id, step).decode() == shown(digest, login, ",db"), end.result.reason
    # Unlike `rglob`, `os.walk` tolerates that the agent is still removing the directories of the attempt.
    files = [Path(folder, name) for folder, _, names in os.walk(tmp_path / "agent") for name in names]
    journals = [file.read_bytes().decode("latin-1") for file in files if file.suffix == ".journal"]
    assert journals and PASSWORD not in "".join(journals)


@pytest.mark.parametrize("digest", CONTAINERS[:1], indirect=True)
async def test_service_with_a_system_init_stays_pid_1_without_the_password(master: FakeMaster, digest: str) -> None:
    check = 'grep -q ^init /proc/1/cmdline && test "$HTTPS_PROXY" = http://proxy.test:3128'
    health = HealthCheck(command=check, interval_s=0.2, retries=600)
    service = Service(name="db", image="busybox", command=("init",), health=health)
    end = await master.run(task(script("true"), services=(service,)), is_trusted=True)
    assert end.result.state is State.SUCCEEDED, end.result.reason
