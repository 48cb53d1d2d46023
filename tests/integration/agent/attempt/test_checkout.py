"""A checkout that an earlier agent process has completed is never written again: a step may work in it."""

from pathlib import Path

import pytest

from pistage.agent.journal.entries import Journal
from pistage.core.model import State
from pistage.core.plans.git import Checkout
from tests.support.agent.attempt.scripted import Attempt
from tests.support.agent.fake_master import script, task


@pytest.mark.parametrize(("boot", "state", "ran"), [("first", State.SUCCEEDED, ["make"]), ("second", State.LOST, [])])
async def test_the_attempt_goes_on_unless_the_machine_was_restarted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, boot: str, state: State, ran: list[str]
) -> None:
    """The machine of this attempt has no workspace that a checkout could be written to."""
    attempt = Attempt(tmp_path, task(script("make"), checkout=Checkout()))
    monkeypatch.setattr("pistage.agent.journal.entries.boot_id", lambda: "first")
    journal = Journal(tmp_path)
    (await journal.begin(attempt.assign)).write("checkout", "checkout of 3f2a9c1")
    journal.close()
    monkeypatch.setattr("pistage.agent.journal.entries.boot_id", lambda: boot)
    assert ((await attempt.run()).state, attempt.machine.ran) == (state, ran)
