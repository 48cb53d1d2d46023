"""The request queue of a credential: pauses, the share of polls, and requests that a push does not wait for."""

import asyncio
import time

import pytest

from pistage.errors import PistageError
from pistage.master.repositories.forges.request_queue import Requester, RequestPriority, RequestQueue


async def poll_times(queue: RequestQueue, count: int) -> list[float]:
    """Run polls that cost one request each, and return the seconds after which each started."""
    began_s, times = time.monotonic(), []
    for _ in range(count):
        async with queue.polling():
            times.append(time.monotonic() - began_s)
    return times


async def request(requester: Requester, seconds: float) -> None:
    async with requester.waiting():
        await asyncio.sleep(seconds)


@pytest.mark.parametrize(("remaining", "burst", "apart_s"), [(4800, 600, 3), (960, 120, 15)])
async def test_polls_get_a_quarter_of_the_remaining_requests(remaining: int, burst: int, apart_s: int) -> None:
    queue = RequestQueue()
    queue.note_limit(5000, remaining, 3600)
    times = await poll_times(queue, burst + 11)
    assert (times[burst], times[-1]) == pytest.approx((0, 10 * apart_s), abs=0.5)


async def test_polls_do_not_wait_without_a_reported_limit() -> None:
    assert (await poll_times(RequestQueue(), 100))[-1] < 0.5


async def test_polls_renew_at_most_60_tokens_a_minute() -> None:
    queue, began_s, minutes = RequestQueue(), time.monotonic(), []
    for _ in range(130):
        async with queue.polling():
            queue.poll_writes_s.append(time.monotonic())
            minutes.append(round((time.monotonic() - began_s) / 60))
    assert minutes == [0] * 60 + [1] * 60 + [2] * 10


async def test_polls_still_list_refs_while_they_may_send_no_request() -> None:
    queue = RequestQueue()
    queue.note_limit(5000, 500, 3600)
    assert (await poll_times(queue, 100))[-1] < 0.5
    assert queue.wait_s(RequestPriority.POLL) == pytest.approx(3600, abs=1)


async def test_the_whole_limit_is_available_after_its_reset() -> None:
    queue = RequestQueue()
    queue.note_limit(5000, 0, 60)
    await asyncio.sleep(61)
    assert queue.rate_limit is not None
    assert (queue.rate_limit.remaining, queue.wait_s(RequestPriority.POLL)) == (5000, 0)


@pytest.mark.parametrize(("limited", "paused"), [(RequestPriority.COMMENT, 1), (RequestPriority.POLL, 4)])
def test_a_rate_limit_pauses_all_requests_unless_a_comment_hit_it(limited: RequestPriority, paused: int) -> None:
    queue = RequestQueue(lambda: 100.0)
    queue.pause(limited, 60)
    assert (queue.wait_s(limited), sum(map(queue.wait_s, RequestPriority))) == (60, 60 * paused)


async def test_hurry_abandons_a_request_that_is_under_way_and_all_later_ones() -> None:
    requester, began_s = Requester(), time.monotonic()
    await request(requester, 3)
    asyncio.get_running_loop().call_later(0.5, requester.hurry, 2)
    for seconds in (10, 0):
        with pytest.raises(PistageError, match="slower than usual"):
            await request(requester, seconds)
    assert (time.monotonic() - began_s, requester.slowest_s) == pytest.approx((5, 3), abs=0.1)


async def test_the_timeout_of_a_request_does_not_cut_its_requester_short() -> None:
    requester = Requester()
    with pytest.raises(TimeoutError):
        async with requester.waiting(), asyncio.timeout(1):
            await asyncio.sleep(2)
    assert not requester.is_cut_short
