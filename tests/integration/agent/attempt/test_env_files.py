"""What a step gets of the variables that earlier steps have left."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.attempt.env_files import ExportedVariables
from pistage.agent.attempt.env_vars import step_environment
from pistage.agent.journal.entries import Journal
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.plans.plan import Step
from tests.support.agent.fake_master import an_assign, script, task

SECRET = "correct-horse-battery"


class Left:
    """An executor whose steps have left these files."""

    def __init__(self, files: Mapping[str, Mapping[str, bytes]]) -> None:
        self._files = files

    async def variables(self, step: Step) -> Mapping[str, bytes]:
        return self._files[step.id]


async def handed_by(directory: Path, *steps: tuple[Step, Mapping[str, bytes]]) -> ExportedVariables:
    """The variables after these steps, as the next agent process finds them."""
    executor: Any = Left({step.id: files for step, files in steps})
    journal = Journal(directory)
    try:
        entry = await journal.begin(an_assign(task(*(step for step, _ in steps), names_env=True)))
        variables = ExportedVariables(entry, executor, lambda _: "'key'")
        for step, _ in steps:
            await variables.collect(step, Masks((SECRET,)))
    finally:
        journal.close()
    again = Journal(directory)
    again.close()
    return ExportedVariables(again.load()[0], executor, lambda _: "'key'")


async def test_the_step_that_ended_last_has_the_last_word(tmp_path: Path) -> None:
    handed = await handed_by(tmp_path, (script("", id="2"), {"A": b"2", "B": b"2"}), (script(""), {"A": b"1"}))
    assert handed.for_step(script("", id="3")) == {"A": "1", "B": "2"}


async def test_a_value_replaces_that_of_the_task_but_not_that_of_a_step(tmp_path: Path) -> None:
    handed = await handed_by(tmp_path, (script("", env={"A": "task", "B": "task"}), dict.fromkeys("ABC", b"left")))
    step = script("", id="2", env={"A": "task", "B": "own", "C": "own"})
    env = step_environment(an_assign(task(step)), step, "agent", now_ms=0, handed=handed.for_step(step))
    assert [env[name] for name in "ABC"] == ["left", "own", "own"]


def test_a_plugin_keeps_the_facts_of_its_run() -> None:
    step = script("", is_plugin=True)
    env = step_environment(an_assign(task(step)), step, "agent", now_ms=0, handed={"CI_PIPELINE_NUMBER": "1", "A": "1"})
    assert (env["CI_PIPELINE_NUMBER"], env["A"]) == ("7", "1")


async def test_a_secret_is_refused_before_it_is_written_down(tmp_path: Path) -> None:
    with pytest.raises(ExecutionError, match=r"the variable 'URL' in \$PISTAGE_ENV contains a secret \('key'"):
        await handed_by(tmp_path, (script(""), {"URL": f"https://ci:{SECRET}@example.org".encode()}))
    assert not [file for file in tmp_path.iterdir() if SECRET.encode() in file.read_bytes()]


async def test_the_limit_is_for_all_steps_together(tmp_path: Path) -> None:
    large = b"x" * 60_000
    same = [(script("", id=str(number)), {"A": large}) for number in range(5)]
    await handed_by(tmp_path / "same", *same)
    with pytest.raises(ExecutionError, match="at most 262144 can be passed on"):
        await handed_by(tmp_path / "many", *((step, {f"A{step.id}": large}) for step, _ in same))
