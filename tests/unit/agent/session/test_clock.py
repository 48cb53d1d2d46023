"""Tests that an agent with a wrong clock reports times according to the masters' clock."""

from collections.abc import Iterator

import pytest

from pistage.agent.session.clock import AgentClock
from pistage.wire import clock, now_ms

HOUR = 3_600_000


@pytest.fixture
def off(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """Yield a list with the machine clock's offset in milliseconds, which a test may change."""
    ahead, right_ms = [0], clock.machine_ms
    monkeypatch.setattr(clock, "machine_ms", lambda: right_ms() + ahead[0])
    yield ahead
    clock.follow(None)


@pytest.mark.parametrize("ahead", [3 * HOUR, -3 * HOUR])
def test_wrong_clock_is_corrected_by_the_first_response(off: list[int], ahead: int) -> None:
    right = clock.machine_ms()
    off[0] = ahead
    agents = AgentClock()
    assert agents.offset_ms is None
    agents.observe(clock.boottime_ms() / 1000, right, right)
    assert abs(agents.offset_ms - ahead) < 500 and abs(now_ms() - right) < 500  # type: ignore[operator]
    off[0] = 0  # the machine's clock is fixed
    assert abs(now_ms() - right) < 500
    agents.close()


def test_agent_uses_its_own_correct_clock_but_ignores_sudden_jumps(off: list[int]) -> None:
    agents, right = AgentClock(), clock.machine_ms()
    agents.observe(clock.boottime_ms() / 1000, right + 300, right + 300)
    assert abs(now_ms() - right) < 200, "a little is no reason to go by another's"
    off[0] = HOUR
    assert abs(now_ms() - right) < 500


def test_a_master_that_does_not_report_its_time_changes_nothing(off: list[int]) -> None:
    off[0] = HOUR
    agents = AgentClock()
    agents.observe(clock.boottime_ms() / 1000, None, None)
    assert (agents.offset_ms, abs(now_ms() - clock.machine_ms()) < 500) == (None, True)
