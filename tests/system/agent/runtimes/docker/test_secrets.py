"""Tests that secrets reach their containers without appearing in any request to the engine, which may store requests.

The oracle is a proxy in front of the engine.
"""

import hashlib
import json
from collections.abc import AsyncIterator, Mapping

import pytest

from pistage.core.model import State
from pistage.core.plans.languages import Installer
from pistage.core.plans.plan import FailureClass, HealthCheck, Program, Service, Step, StepSecret
from pistage.core.plans.service_steps import service_step
from pistage.wire import Assign
from tests.support.agent.fake_master import FakeMaster, program, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent, nothing_left
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.agent.runtimes.recording_engine import RecordingEngine, a_recording_engine
from tests.support.agent.shells import read_until
from tests.support.e2e.leaks import VALUES, secrets_in
from tests.support.engine import remove_packages

pytestmark = [pytest.mark.engine]

#: The last one is larger than a pipe's buffer, and has the keys that detach from a container.
SECRETS = VALUES | {"index": "password-of-an-index", "large": "large\x10\x11" + "0123456789abcdef" * 4000}
USES = (
    StepSecret(variable="PASSWORD", name="password"),
    StepSecret(variable="LARGE", name="large"),
    StepSecret(variable="TOKEN", name="token"),
    StepSecret(variable="KEY", name="ssh-key", is_file=True),
    StepSecret(variable="LARGE_FILE", name="large", is_file=True),
)
PROVE = '{ printf %s "$PASSWORD$LARGE$TOKEN"; cat "$KEY" "$LARGE_FILE"; } | sha256sum'


def proof_of(text: str) -> bytes:
    return f"{hashlib.sha256(text.encode()).hexdigest()}  -\n".encode()


PROOF = proof_of("".join(SECRETS[use.name] for use in USES))


@pytest.fixture
async def proxy(engine: str, master: FakeMaster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RecordingEngine]:
    """Yield the proxy, and assert after the test that no request had a secret."""

    async def fetch(_: Assign) -> Mapping[str, str]:
        return {use.name: SECRETS[use.name] for use in USES}

    monkeypatch.setattr("pistage.agent.service.secret_fetcher", lambda *_: fetch)
    async with a_recording_engine(engine) as proxy:
        yield proxy
    as_json = {f"{name} as JSON": json.dumps(value)[1:-1] for name, value in SECRETS.items()}
    assert any(b"/exec " in request and b'"Cmd"' in request for request in proxy.requests)
    assert secrets_in(proxy.stdin, SECRETS)
    assert not secrets_in(b"\n".join(proxy.requests), SECRETS | as_json)


async def test_steps_scripts_services_and_shells_get_secrets_across_a_restart(
    proxy: RecordingEngine, master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, engine: str
) -> None:
    agent = await start_agent("docker", engine=proxy.address)
    health = HealthCheck(command=f"{PROVE} | grep {PROOF[:64].decode()}", interval_s=0.1, retries=3)
    command = ("sh", "-c", f"{PROVE}; exec sleep 600")
    service = Service(name="db", image="busybox", command=command, health=health, secrets=USES)
    steps = (
        script(f'{PROVE}; until [ -e /tmp/go ]; do sleep 0.05; done; stat -c "%a %u" "$KEY"', secrets=USES, user="7"),
        program(f"{PROVE}; cat", stdin=b"input\n", id="2", secrets=USES),
        script('ls /dev/shm; echo "${TOKEN-none}"', id="3"),
        script(f"{PROVE}; cat", id="4", context="c2", secrets=USES),
    )
    assign = await master.assign(task(*steps, services=(service,)), keeps_service_logs=True)
    await master.until(lambda: bool(master.stdout(assign.attempt_id) or master.end_of(assign)))
    assert master.end_of(assign) is None
    await stop_agent(agent)
    await start_agent("docker", engine=proxy.address)
    async with master.shell(assign, "sh", "-c", f"{PROVE}; touch /tmp/go") as shell:
        assert await read_until(shell, b"-\n") == PROOF
        async for _ in shell.output():
            pass
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    printed = [master.stdout(assign.attempt_id, step) for step in ("1", "2", "4", service_step(0))]
    assert printed == [PROOF + b"600 7\n", PROOF + b"input\n", PROOF, PROOF]
    left = master.stdout(assign.attempt_id, "3").split()
    assert [name for name in left if b"-shell-" not in name] == [b"none"]
    await nothing_left(engine, agent.agent_id)


async def test_installer_gets_the_password_of_its_index(
    proxy: RecordingEngine, master: FakeMaster, start_agent: StartAgent, engine: str
) -> None:
    index = f"https://ada:{SECRETS['index']}@index.invalid/simple"
    pip = 'for word; do case $word in https:*) printf %s "$word" | sha256sum >/pistage/packages/proof;; esac; done'
    command = ("sh", "-c", f'if [ "$1" = -m ]; then {pip}; else cat "$PYTHONPATH/proof"; fi', "sh")
    agent = await start_agent("docker", engine=proxy.address, languages={"fake": {"command": command, "index": index}})
    made = Program(language="fake", text="x", command=command, requirements=("a",), installer=Installer.PIP)
    try:
        end = await master.run(task(Step(id="1", name="1", context="c1", program=made)))
    finally:
        await remove_packages(engine, agent.agent_id)
    assert master.stdout(end.attempt_id) == proof_of(index), end.result.reason


async def test_command_runs_once_if_the_connection_breaks_before_its_secrets_arrive(
    proxy: RecordingEngine, master: FakeMaster, start_agent: StartAgent
) -> None:
    await start_agent("docker", engine=proxy.address)
    proxy.cut_before = SECRETS["token"].encode()
    end = await master.run(task(script(f"{PROVE} >>proofs", secrets=USES), script("cat proofs", id="2")))
    assert not proxy.cut_before
    assert master.stdout(end.attempt_id, "2") == PROOF, end.result.reason


async def test_step_does_not_run_without_its_secret_files(
    proxy: RecordingEngine, master: FakeMaster, start_agent: StartAgent
) -> None:
    await start_agent("docker", engine=proxy.address)
    end = await master.run(with_contexts(task(script("echo ran", secrets=USES)), shm_bytes=8192))
    assert (end.result.failure, master.stdout(end.attempt_id)) == (FailureClass.REFUSED, b"")
    assert "could not be written as files: /dev/shm/pistage-1-LARGE_FILE: No space left" in end.result.reason
