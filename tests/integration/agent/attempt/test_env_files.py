"""Tests of the variables that steps export to later steps through `$PISTAGE_ENV`, with a fake executor."""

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
from tests.support.agent.masking import added_masks

SECRET = "correct-horse-battery"


class Left:
    """A fake executor that returns the given variable files for each step."""

    def __init__(self, files: Mapping[str, Mapping[str, bytes]]) -> None:
        self._files = files

    async def variables(self, step: Step) -> Mapping[str, bytes]:
        return self._files[step.id]


async def handed_by(directory: Path, *steps: tuple[Step, Mapping[str, bytes]]) -> ExportedVariables:
    """Collect the variables of these steps, and return them as a restarted agent would load them from the journal."""
    executor: Any = Left({step.id: files for step, files in steps})
    journal = Journal(directory)
    try:
        entry = await journal.begin(an_assign(task(*(step for step, _ in steps), names_env=True)))
        variables = ExportedVariables(entry, executor, lambda _: "'key'", added_masks(entry))
        for step, _ in steps:
            await variables.collect(step, Masks((SECRET,)))
    finally:
        journal.close()
    again = Journal(directory)
    again.close()
    return ExportedVariables(again.load()[0], executor, lambda _: "'key'", added_masks(entry))


async def test_value_from_the_last_finished_step_wins(tmp_path: Path) -> None:
    handed = await handed_by(tmp_path, (script("", id="2"), {"A": b"2", "B": b"2"}), (script(""), {"A": b"1"}))
    assert handed.for_step(script("", id="3")) == {"A": "1", "B": "2"}


async def test_exported_value_overrides_task_env_but_not_step_env(tmp_path: Path) -> None:
    handed = await handed_by(tmp_path, (script("", env={"A": "task", "B": "task"}), dict.fromkeys("ABC", b"left")))
    step = script("", id="2", env={"A": "task", "B": "own", "C": "own"})
    env = step_environment(an_assign(task(step)), step, "agent", now_ms=0, handed=handed.for_step(step))
    assert [env[name] for name in "ABC"] == ["left", "own", "own"]


def test_exported_value_cannot_override_plugin_run_metadata() -> None:
    step = script("", is_plugin=True)
    env = step_environment(an_assign(task(step)), step, "agent", now_ms=0, handed={"CI_PIPELINE_NUMBER": "1", "A": "1"})
    assert (env["CI_PIPELINE_NUMBER"], env["A"]) == ("7", "1")


async def test_exported_secret_is_rejected_before_it_is_journaled(tmp_path: Path) -> None:
    with pytest.raises(ExecutionError, match=r"the variable 'URL' in \$PISTAGE_ENV contains a secret \('key'"):
        await handed_by(tmp_path, (script(""), {"URL": f"https://ci:{SECRET}@example.org".encode()}))
    assert not [file for file in tmp_path.iterdir() if SECRET.encode() in file.read_bytes()]


async def test_size_limit_applies_to_all_steps_together(tmp_path: Path) -> None:
    large = b"x" * 60_000
    same = [(script("", id=str(number)), {"A": large}) for number in range(5)]
    await handed_by(tmp_path / "same", *same)
    with pytest.raises(ExecutionError, match="at most 262144 can be passed on"):
        await handed_by(tmp_path / "many", *((step, {f"A{step.id}": large}) for step, _ in same))
