"""Tests of how an agent cancels a running task attempt (`StopController`).

A scope is a block of code that is interrupted by a stop request or by its own deadline. A stop request must cancel
every scope, even if a deadline passes at the same time. Cleanup steps may then still run.
"""

import asyncio

from pistage.agent.attempt.cancellation import NO_CASES, Cases, Stop, StopController, StoppedError
from pistage.core.model import State
from pistage.core.plans.plan import When
from tests.support.virtual_time import CLOCK

ALWAYS = frozenset({When.ALWAYS})
STOP = Stop(state=State.CANCELLED, reason="by somebody", spares=ALWAYS)


async def stopped_in(brake: StopController, deadline: float | None = None, cases: Cases = NO_CASES) -> Stop | None:
    try:
        async with brake.scope(deadline, cases):
            await asyncio.sleep(60)
    except StoppedError as stopped:
        return stopped.stop
    raise AssertionError("nothing stopped it")


async def test_stop_that_coincides_with_a_deadline_cancels_all_scopes() -> None:
    brake, loop = StopController(), asyncio.get_running_loop()
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        timed = group.create_task(stopped_in(brake, loop.time() + 0.02))
        others = [group.create_task(stopped_in(brake)) for _ in range(5)]
        await asyncio.sleep(0)
        loop.call_at(loop.time() + 0.03, brake.request, STOP)
        CLOCK.jump(0.1)  # both become due at once
    assert [other.result() for other in others] == [STOP] * 5
    assert timed.done()


async def test_cleanup_continues_until_a_second_stop_request() -> None:
    brake = StopController()
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        work = group.create_task(stopped_in(brake))
        cleanup = group.create_task(stopped_in(brake, cases=ALWAYS))
        await asyncio.sleep(0)
        brake.request(STOP, cleanup_s=60)
        assert await work == STOP
        assert not cleanup.done()
        assert (brake.is_over(), brake.is_over(ALWAYS)) == (True, False)
        brake.request(Stop(state=State.LOST, reason="its agent leaves"))
        assert await cleanup == STOP, "the first stays"
    assert brake.is_over(ALWAYS)


async def test_cleanup_steps_have_their_own_deadline_too() -> None:
    brake = StopController()
    brake.request(STOP, cleanup_s=60)
    assert await stopped_in(brake, asyncio.get_running_loop().time(), ALWAYS) is None
