"""Tests of waiting for the state to reach a Raft log index: waiters are woken, and cancelled ones are removed."""

from pistage.master.consensus.pending import PendingRequests


async def test_cancelled_waiters_are_removed() -> None:
    pending = PendingRequests()
    staying = pending.wait_for_index(5)
    for _ in range(10_000):
        pending.wait_for_index(10**18).cancel()
    assert len(pending._waiters) < 200
    pending.installed(5)
    assert staying.done()


async def test_many_waiters_are_all_woken_at_their_index() -> None:
    pending = PendingRequests()
    waiting = [pending.wait_for_index(index) for index in range(1, 1_001)]
    pending.installed(400)
    assert [one.done() for one in waiting] == [True] * 400 + [False] * 600
    pending.installed(1_000)
    assert all(one.done() for one in waiting)
