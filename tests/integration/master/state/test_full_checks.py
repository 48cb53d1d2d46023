"""The schedule, the pace and the saved position of full checks."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from pistage.master.state import full_checks
from pistage.master.state.full_checks import FullCheck

DAY_S = 86_400.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now_s=1e9)
    monkeypatch.setattr(full_checks, "time", SimpleNamespace(time=lambda: clock.now_s, monotonic=lambda: clock.now_s))
    return clock


async def three_steps(position: str) -> str:
    return {"": "a", "a": "b", "b": ""}[position]


async def test_a_restart_continues_the_pass_and_does_not_repeat_it(tmp_path: Path, clock: SimpleNamespace) -> None:
    file = tmp_path / "checks" / "one"
    await FullCheck(file, interval_s=DAY_S).advance(three_steps)
    restarted = FullCheck(file, interval_s=DAY_S)
    assert (restarted.position, restarted.due_in_s) == ("a", 0)
    await restarted.run(three_steps)
    clock.now_s += 400
    assert FullCheck(file, interval_s=DAY_S).due_in_s == DAY_S - 400


async def test_the_pause_limits_the_work_to_its_share(tmp_path: Path, clock: SimpleNamespace) -> None:
    async def slow(position: str) -> str:
        clock.now_s += 0.5
        return "a"

    assert await FullCheck(tmp_path / "one", interval_s=DAY_S, share=0.01).advance(slow) == pytest.approx(49.5)


async def test_a_check_is_due_after_damage_or_a_wrong_clock(tmp_path: Path, clock: SimpleNamespace) -> None:
    file = tmp_path / "one"
    await FullCheck(file, interval_s=DAY_S).run(three_steps)
    clock.now_s -= 10
    assert FullCheck(file, interval_s=DAY_S).due_in_s == 0
    file.write_bytes(b"\0\xff")
    assert FullCheck(file, interval_s=DAY_S).due_in_s == 0
