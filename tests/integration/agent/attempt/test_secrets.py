"""Tests of how an agent passes secrets to steps and keeps their values out of logs and outputs.

They use a fake runtime. A missing secret fails the task attempt. During a hold (the pause of a failed step for
debugging), a user can open a shell in the task.
"""

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.attempt.secrets import FetchSecrets
from pistage.agent.runtimes.common.contract import ExecutionError, StepCommand
from pistage.background import running
from pistage.cli.process.diagnostics import SafeFormatter
from pistage.core.model import HoldOutcome, State
from pistage.core.plans.plan import Context, FailureClass, RegistryAuth, Step, StepSecret, Task
from pistage.core.plans.runtime_expressions import Output
from pistage.core.plans.secrets import KEPT_PASSWORD
from pistage.errors import Code, PistageError
from pistage.wire import Assign, EndHold, OpenShell, new_id
from tests.support.agent.attempt.scripted import Attempt, Process
from tests.support.agent.fake_master import script, task
from tests.support.live_files import contents_in

USES = (StepSecret(variable="A", name="one"), StepSecret(variable="B", name="two", is_file=True))
VALUES = {"one": "hunter2hunter2", "two": "open sesame"}


class Using(Attempt):
    """An attempt that gets its secrets from `fetch` and records the commands that it starts."""

    def __init__(self, directory: Path, work: Task, fetch: FetchSecrets) -> None:
        super().__init__(directory, work)
        self.fetch = fetch
        self.commands: list[StepCommand] = []
        self.forgotten: list[str] = []
        self.left: dict[str, bytes] = {}
        machine: Any = self.machine
        start = machine.start

        async def started(context: Context, command: StepCommand) -> Process:
            self.commands.append(command)
            return await start(context, command)  # type: ignore[no-any-return]

        async def forget(_: Context, command: StepCommand) -> None:
            self.forgotten.append(command.key)

        async def outputs(_: Context) -> Mapping[str, bytes]:
            return self.left

        machine.start, machine.forget_secrets, machine.outputs = started, forget, outputs

    def taken_up(self) -> Any:
        runner = super().taken_up()
        runner._secrets._fetch = self.fetch
        return runner


def using(run: str, **more: Any) -> Step:
    return replace(script(run, **more), secrets=USES)


async def given(_: Assign) -> Mapping[str, str]:
    return VALUES


async def refused(_: Assign) -> Mapping[str, str]:
    raise PistageError(Code.NOT_FOUND, "there is no secret 'one'")


async def test_secret_files_are_removed_during_a_hold(tmp_path: Path) -> None:
    attempt = Using(tmp_path, task(using("use"), hold_s=600), given)
    attempt.machine.codes["use"] = 1
    await attempt.begin()
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        group.create_task(attempt.taken_up().run())
        while not attempt.runner.is_held:  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(0)
        assert attempt.forgotten == ["1"]
        attempt.machine.codes.clear()
        attempt.runner.holds.take(EndHold(attempt_id=attempt.assign.attempt_id, number=1, outcome=HoldOutcome.RESUMED))
    assert [command.secret_files for command in attempt.commands] == [{"B": "open sesame"}] * 2
    assert attempt.forgotten == ["1", "1-retry1"]


async def test_shell_waits_for_secrets_after_an_agent_restart(tmp_path: Path) -> None:
    async def refuse(_: Context, command: StepCommand) -> None:
        raise ExecutionError(FailureClass.REFUSED, f"it would have had {command.env['A']}")

    attempt = Using(tmp_path, task(using("use"), hold_s=600), given)
    attempt.machine.codes["use"], attempt.machine.shell = 1, refuse
    await attempt.begin()
    async with asyncio.timeout(60):
        async with running(attempt.taken_up().run()):
            while not attempt.runner.is_held:  # noqa: ASYNC110 - no event to wait for
                await asyncio.sleep(0)
        asked = OpenShell(shell_id=new_id(), attempt_id=attempt.assign.attempt_id, step="1", by="ada")
        with pytest.raises(PistageError, match=f"it would have had {VALUES['one']}"):
            async with running(attempt.taken_up().run()):
                await attempt.runner.shells.serve(asked, line=None)


async def test_only_the_requesting_step_receives_its_secrets(tmp_path: Path) -> None:
    attempt = Using(tmp_path, task(using("use"), script("look", id="2")), given)
    await attempt.begin()
    assert (await attempt.run()).state is State.SUCCEEDED
    use, look = attempt.commands
    assert (use.env["A"], use.secret_files, use.has_secrets) == ("hunter2hunter2", {"B": "open sesame"}, True)
    assert ("A" in look.env, look.secret_files, look.has_secrets) == (False, {}, False)
    assert attempt.forgotten == ["1"]
    assert "hunter2" not in repr(use)
    for file, content in contents_in(tmp_path):
        assert b"hunter2" not in content, file


async def test_missing_secret_fails_the_attempt_before_any_step(tmp_path: Path) -> None:
    attempt = Using(tmp_path, task(script("first"), using("use", id="2")), refused)
    await attempt.begin()
    result = await attempt.run()
    assert (result.failure, result.reason) == (FailureClass.REFUSED, "there is no secret 'one'")
    assert attempt.machine.ran == []


@pytest.mark.parametrize(
    ("declared", "written"),
    [
        ("{}", b"it is hunter2hunter2"),
        ("{}", b"hunter2\x1b[0mhunter2"),
        ('{"type": "list"}', b'["\\u0068unter2hunter2"]'),
        ('{"type": "list"}', b'[{"key": "hunter2\\u001b[0mhunter2"}]'),
    ],
)
async def test_output_that_contains_a_secret_is_rejected(tmp_path: Path, declared: str, written: bytes) -> None:
    work = replace(task(using("use")), outputs=(Output(name="told", declared=declared),))
    attempt = Using(tmp_path, work, given)
    attempt.left = {"told": written}
    await attempt.begin()
    result = await attempt.run()
    assert result.state is State.FAILED
    assert "the output 'told' contains a secret ('one', or a part of it)" in result.reason
    for file, content in contents_in(tmp_path):
        assert b"hunter2" not in content, file


async def test_secret_in_an_output_file_name_is_masked(tmp_path: Path) -> None:
    attempt = Using(tmp_path, replace(task(using("use")), outputs=(Output(name="told"),)), given)
    attempt.left = {"x" * 30 + "hunter2hunter2": b""}
    await attempt.begin()
    assert (await attempt.run()).reason.endswith("xxx***")
    for file, content in contents_in(tmp_path):
        assert b"hunter2" not in content, file


async def test_secrets_are_masked_in_the_agent_log(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.handler.setFormatter(SafeFormatter())
    attempt = Using(tmp_path, task(using("use")), given)

    def fail() -> None:
        logging.getLogger("any").warning("%s", "open sesame", exc_info=OSError("no hunter2hunter2"))
        attempt.runner.cancel("enough")

    attempt.machine.does["use"] = fail
    await attempt.begin()
    await attempt.run()
    assert "***\n  OSError: no ***\n" in caplog.text


@pytest.mark.parametrize("reason", ["told: hunter2hunter2"])
async def test_a_reason_that_quotes_a_secret_is_masked(tmp_path: Path, reason: str) -> None:
    attempt = Using(tmp_path, task(using("use")), given)
    attempt.machine.does["use"] = lambda: attempt.runner.cancel(reason)
    await attempt.begin()
    assert (await attempt.run()).reason == "told: ***"


async def test_stored_image_password_is_masked(tmp_path: Path) -> None:
    name = KEPT_PASSWORD + "0"
    work = task(script("pull"))
    image = replace(work.contexts[0], auth=RegistryAuth(username="ada", password=name))

    async def kept(_: Assign) -> Mapping[str, str]:
        return {name: "hunter2hunter2"}

    attempt = Using(tmp_path, replace(work, contexts=(image,)), kept)
    attempt.machine.does["pull"] = lambda: attempt.runner.cancel("told: hunter2hunter2")
    await attempt.begin()
    assert (await attempt.run()).reason == "told: ***"
