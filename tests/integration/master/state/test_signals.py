"""Tests of the master's internal change notifications for asyncio tasks, called signals (not Unix signals).

A signal wakes its current waiters once, and uses no memory when no task waits for it.
"""

import asyncio

from pistage.master.state.signals import Signals


async def test_a_signal_wakes_current_waiters_but_not_later_ones() -> None:
    signals = Signals()
    first, second, other = signals.changed("a"), signals.changed("a"), signals.changed("b")
    signals.wake("a")
    assert (first.is_set(), second.is_set(), other.is_set()) == (True, True, False)
    assert not signals.changed("a").is_set()


async def test_abandoned_signal_is_discarded() -> None:
    signals = Signals()
    for run in range(1_000):
        signals.changed(str(run))
    assert len(signals._events) == 0
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        group.create_task(signals.changed("a").wait())
        await asyncio.sleep(0)
        signals.wake("a")
