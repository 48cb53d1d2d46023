"""Tests that a restarted agent never rewrites a completed Git checkout, because a step may be working in it.

The agent continues the task attempt with the existing checkout, unless the whole machine was rebooted.
"""

from pathlib import Path

import pytest

from pistage.agent.journal.entries import Journal
from pistage.core.model import State
from pistage.core.plans.git import Checkout
from tests.support.agent.attempt.scripted import Attempt
from tests.support.agent.fake_master import script, task


@pytest.mark.parametrize(("boot", "state", "ran"), [("first", State.SUCCEEDED, ["make"]), ("second", State.LOST, [])])
async def test_attempt_continues_unless_the_machine_was_rebooted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, boot: str, state: State, ran: list[str]
) -> None:
    """The fake machine has no workspace, so any attempt to write the checkout would fail."""
    attempt = Attempt(tmp_path, task(script("make"), checkout=Checkout()))
    monkeypatch.setattr("pistage.agent.journal.entries.boot_id", lambda: "first")
    journal = Journal(tmp_path)
    (await journal.begin(attempt.assign)).write("checkout", "checkout of 3f2a9c1")
    journal.close()
    monkeypatch.setattr("pistage.agent.journal.entries.boot_id", lambda: boot)
    assert ((await attempt.run()).state, attempt.machine.ran) == (state, ran)
