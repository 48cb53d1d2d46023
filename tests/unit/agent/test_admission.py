"""Tests of how an agent tells the masters that it temporarily cannot accept tasks, for example for lack of disk space.

A session is the agent's connection to a master.
"""

import asyncio

from pistage.agent.admission import Admission
from pistage.background import running
from pistage.core.wording import LOW_DISK
from pistage.wire import Leaving, ToMaster

TROUBLE = "no engine answers"


async def test_agent_restarts_its_session_if_a_problem_clears_during_the_handshake() -> None:
    admission, sent = Admission(), list[ToMaster]()

    async def send(message: ToMaster) -> None:
        sent.append(message)

    admission.note_trouble(TROUBLE)
    assert admission.refusal_for_hello() == TROUBLE
    admission.note_trouble("")
    async with asyncio.timeout(60):
        await admission.announce(send)
    assert sent == [] and admission.refusal_for_hello() == ""


async def test_each_reason_for_refusing_work_is_sent_once() -> None:
    admission, sent = Admission(), asyncio.Queue[ToMaster]()
    assert admission.refusal_for_hello() == ""
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        announced = group.create_task(admission.announce(sent.put))
        admission.note_trouble(TROUBLE)
        assert await sent.get() == Leaving(reason=TROUBLE)
        admission.suspend("the disk is full")
        assert admission.is_suspended
        admission.note_trouble("")
        assert await sent.get() == Leaving(reason="the disk is full")
        assert not announced.done() and sent.empty()
        announced.cancel()


async def test_low_disk_space_is_reported_once_another_problem_has_cleared() -> None:
    admission, sent = Admission(), asyncio.Queue[ToMaster]()
    async with asyncio.timeout(60), running(admission.announce(sent.put)):
        admission.note_trouble(LOW_DISK, of="disk")
        admission.note_trouble(TROUBLE)
        assert await sent.get() == Leaving(reason=TROUBLE)
        admission.note_trouble("")
        assert await sent.get() == Leaving(reason=LOW_DISK)
