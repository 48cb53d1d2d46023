"""Tests of the clock from which a master takes its timestamps.

The clock also reports a lower bound for the current time, which must never be ahead of the timestamps that it issues.
"""

from dataclasses import dataclass
from pathlib import Path

import pytest

from pistage import wire
from pistage.master.consensus.clock import MasterClock
from tests.support.master.backup.clusters import context_of
from tests.support.master.fakes import a_master


@dataclass
class PreciseMachine:
    """A fake machine whose two clocks tick over to the next millisecond at different moments, as real clocks do."""

    started_us: int
    up_us: int = 0

    def machine_ms(self) -> int:
        return (self.started_us + self.up_us) // 1000

    def boottime_ms(self) -> int:
        return self.up_us // 1000

    def own_base_ms(self) -> int:
        return self.machine_ms() - self.boottime_ms()

    def boot_id(self) -> str:
        return ""

    def go_by(self, base_ms: int | None) -> None:
        pass


@pytest.mark.parametrize("read_at_us", [100, 700])
async def test_rounding_never_puts_the_lower_time_bound_ahead_of_the_clock(tmp_path: Path, read_at_us: int) -> None:
    async with a_master(tmp_path / "master") as api:
        machine = PreciseMachine(started_us=wire.now_ms() * 1000 + 500, up_us=read_at_us)
        clock = MasterClock(context_of(api).replica, dict, tmp_path / "clock", machine=machine)
        for machine.up_us in range(1000, 3000, 100):
            assert 0 <= machine.machine_ms() - clock.earliest_ms() <= 2
