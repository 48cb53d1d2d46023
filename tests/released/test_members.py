"""Tests that classes which were split after 0.5.0 keep their released parameters and members."""

import inspect
from pathlib import Path
from unittest.mock import Mock, create_autospec

from pistage.agent.attempt.step import StepRunner
from pistage.agent.attempt.step_logs import StepOutput
from pistage.agent.logs.masking import Masks
from pistage.agent.logs.outbox import Outbox
from pistage.agent.logs.output_delay import OutputDelay
from pistage.master.consensus.driver import Driver, RaftTiming
from pistage.master.state.progress import ProgressLog


def test_step_runner_accepts_brake() -> None:
    assert "brake" in inspect.signature(StepRunner).parameters


async def test_settings_of_step_output_are_assignable() -> None:
    output = StepOutput(Mock(spec=Outbox), "attempt", "1", is_new=True, masks=Masks(()))
    for name, value in {"masks": Masks(()), "delay": OutputDelay(1), "on_annotation": print}.items():
        setattr(output, name, value)
        assert getattr(output, name) is getattr(output.settings, name) is value
    output.tail_bytes = 4
    await output.say("the end")
    assert (output.tail_bytes, output.last_words()) == (4, "end\n")


async def test_driver_delegates_to_its_parts(tmp_path: Path) -> None:
    log = Mock(generation=0)
    driver = Driver(log, tmp_path, transport=Mock(), observer=Mock(), timing=RaftTiming(), entries_kept=1)
    progress = driver.upkeep.fetch_progress = ProgressLog("fetching")
    assert (driver.apply_s, driver.kept_log, driver.fetch_progress) == (0, driver.retention.kept_log, progress)
    driver.writer, driver.retention = create_autospec(driver.writer), create_autospec(driver.retention)
    driver.call_when_log_idle(call=print)
    driver.writer.call_when_idle.assert_called_once_with(print)
    assert driver.is_waiting_for_snapshot(node_id="b") is driver.retention.is_waiting_for_snapshot.return_value
    assert await driver.load_entries(after=7) is driver.retention.load_entries.return_value
