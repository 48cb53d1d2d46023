"""Tests of the webhook inbox, in which a master durably stores incoming webhook requests (deliveries).

It holds those that cannot start a run yet, for example during a leader election, and later forwards them to the leader
in order.
"""

import asyncio
import errno
import os
from pathlib import Path

import pytest

from pistage.background import running
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.api.triggers import webhook_runs
from pistage.master.triggers.webhook_inbox import WebhookInbox
from pistage.wire.deliveries import AcceptedDelivery, pack_accepted, unpack_accepted
from tests.support.master.fakes import a_master
from tests.support.master.triggers.deliveries import PUSH, put, runs, send


def a_delivery(number: int) -> AcceptedDelivery:
    return AcceptedDelivery(
        id=f"{number:026}", at=number, webhook_id="w", event=None, keys=("k",), payload='{"a": "\\ud800"}'
    ).proven("secret")


def test_forwarded_delivery_requires_proof_of_the_secret() -> None:
    accepted = unpack_accepted(pack_accepted(a_delivery(1)))
    assert accepted == a_delivery(1)
    assert accepted.is_proven("secret") and not accepted.is_proven("another")


async def test_the_inbox_forwards_deliveries_in_order_even_after_a_restart(tmp_path: Path) -> None:
    first = WebhookInbox(tmp_path / "inbox")
    assert list(tmp_path.iterdir()) == []  # most masters never need one
    for number in (2, 1, 3):
        await first.keep(a_delivery(number))
    inbox = WebhookInbox(tmp_path / "inbox")
    taken: list[int] = []

    async def hand_on(accepted: AcceptedDelivery) -> None:
        taken.append(accepted.at)

    async with running(inbox.serve(hand_on)):
        await inbox.until_empty(10)
        await inbox.keep(a_delivery(4))
        await inbox.until_empty(10)
    assert (taken, inbox.count, list((tmp_path / "inbox").iterdir())) == ([1, 2, 3, 4], 0, [])


async def test_inbox_drops_rejected_deliveries_but_keeps_those_that_hit_an_internal_error(tmp_path: Path) -> None:
    inbox = WebhookInbox(tmp_path)
    outcomes: list[Exception | None] = [
        PistageError(Code.UNAVAILABLE, "no leader"),
        PistageError(Code.STORAGE, "full"),
        None,
        PistageError(Code.INVALID, "wrong"),
        PistageError(Code.INTERNAL, "a bug"),
        ValueError("another"),
    ]
    taken: list[int] = []

    async def hand_on(accepted: AcceptedDelivery) -> None:
        taken.append(accepted.at)
        if (outcome := outcomes.pop(0)) is not None:
            raise outcome

    for number in range(1, 5):
        await inbox.keep(a_delivery(number))
    (tmp_path / f"{5:026}").write_bytes(b"{")
    inbox = WebhookInbox(tmp_path)
    async with running(inbox.serve(hand_on)):
        await inbox.until_empty(10)
    assert taken == [1, 1, 1, 2, 3, 4]
    assert sorted(path.name for path in tmp_path.iterdir()) == [f"{number:026}.failed" for number in (3, 4, 5)]


async def test_inbox_rejects_deliveries_that_it_cannot_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    inbox = WebhookInbox(tmp_path)

    def full(fd: int) -> None:
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    with monkeypatch.context() as patched, pytest.raises(PistageError, match="cannot be stored: Disk quota exceeded"):
        patched.setattr(os, "fsync", full)
        await inbox.keep(a_delivery(1))
    await inbox.keep(a_delivery(2))
    monkeypatch.setattr(limits, "DELIVERIES_KEPT_BYTES_MAX", 300)
    with pytest.raises(PistageError, match="1 deliveries are waiting") as refused:
        await inbox.keep(a_delivery(3))
    assert refused.value.code is Code.STORAGE
    assert WebhookInbox(tmp_path).count == 1


async def test_one_project_cannot_fill_the_whole_inbox(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DELIVERIES_KEPT_BYTES_MAX", 8 * len(pack_accepted(a_delivery(1))))
    inbox = WebhookInbox(tmp_path)
    for number in range(6):
        await inbox.keep(a_delivery(number), "busy")
    with pytest.raises(PistageError, match="the inbox is full"):
        await inbox.keep(a_delivery(6), "busy")
    await inbox.keep(a_delivery(7), "quiet")
    async with running(inbox.serve(lambda _: asyncio.sleep(0))):
        await inbox.until_empty(60)
    await inbox.keep(a_delivery(6), "busy")
    assert inbox.count == 1


async def test_lone_project_can_fill_the_whole_inbox(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DELIVERIES_KEPT_BYTES_MAX", 8 * len(pack_accepted(a_delivery(1))))
    inbox = WebhookInbox(tmp_path, is_lone=lambda project: project == "shop")
    for number in range(8):
        await inbox.keep(a_delivery(number), "shop")
    with pytest.raises(PistageError, match="the inbox is full"):
        await inbox.keep(a_delivery(8), "shop")


async def test_delivery_received_while_there_is_no_leader_starts_its_run_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This also holds if the master restarts first, or if the sender disconnects or repeats the delivery."""
    leader_url, has_leader, asked = webhook_runs.leader_url, asyncio.Event(), asyncio.Event()

    async def found(context: object) -> str | None:
        asked.set()
        if not has_leader.is_set():
            raise PistageError(Code.UNAVAILABLE, "the masters have no leader now")
        return await leader_url(context)  # type: ignore[arg-type]

    monkeypatch.setattr(webhook_runs, "leader_url", found)
    async with a_master(tmp_path) as api:
        await put(api)
        monkeypatch.setattr(limits, "WEBHOOK_ANSWER_S", 0.01)
        for _ in range(2):
            status, said = await send(api, **{"X-GitHub-Delivery": "d-1"})
            assert (status, list(said)) == (202, ["kept"])
        monkeypatch.setattr(limits, "WEBHOOK_ANSWER_S", 60.0)
        asked.clear()
        async with asyncio.TaskGroup() as group:
            sending = group.create_task(send(api, PUSH | {"n": 1}))
            await asked.wait()
            sending.cancel()
        while "pistage_deliveries_waiting 3" not in (await api.call("GET", "/metrics"))[1]:
            pass
        assert await runs(api) == 0
    has_leader.set()
    async with a_master(tmp_path) as api:
        await api.master.context.inbox.until_empty(10)  # type: ignore[attr-defined]
        assert await runs(api) == 2
        assert (await send(api, **{"X-GitHub-Delivery": "d-1"}))[0] == 200
