"""Tests the deadlines and errors of connections to a pod."""

import asyncio
import math
import time
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import WSMsgType

from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError
from pistage.agent.runtimes.kubernetes.exec_connection import PodExec, PodLink
from pistage.agent.runtimes.kubernetes.pod_lease import PodLease
from pistage.agent.runtimes.supervisor.channel import ChannelProcess, SupervisorChannel
from pistage.background import running
from tests.support.agent.runtimes.channels import QueuedPipes, answer
from tests.support.waiting import until


def link_to(streams: PodExec | ChannelProcess, lease: PodLease | None = None) -> PodLink:
    return PodLink(streams, lease or PodLease(60, lambda: math.inf, time.monotonic), Mock(), Mock())


@pytest.mark.parametrize("is_silent", [True, False])
async def test_timeout_blames_only_a_silent_channel(is_silent: bool) -> None:
    lease = PodLease(60, lambda: math.inf, time.monotonic)
    channel = SupervisorChannel(pipes := QueuedPipes(), KubernetesGoneError)
    link, other = link_to(channel.start(["a"]), lease), channel.start(["b"])

    async def expire() -> None:
        if not is_silent:
            pipes.put(answer(b"O", 1))
            await other.started()
        lease.give_up()

    async with running(channel.run()):
        error, _ = await asyncio.gather(link.receive(), expire(), return_exceptions=True)
    assert (type(error), link.is_channel_silent) == (KubernetesGoneError, is_silent)


async def test_progress_restarts_the_deadline_of_a_write() -> None:
    lease = Mock(patience=Mock(return_value=nullcontext(Mock(expired=bool))))
    channel = SupervisorChannel(pipes := QueuedPipes(), KubernetesGoneError)
    async with running(link_to(channel.start(["a"]), lease).write(b"ab"), channel.run()):
        await pipes.was_written.wait()
        assert lease.patience.call_count == 1
        pipes.put(answer(b"A", 0, 1))
        await until(lambda: lease.patience.call_count == 2)


async def test_failed_start_names_its_error() -> None:
    channel = SupervisorChannel(QueuedPipes(answer(b"O", 0, 11)), KubernetesGoneError)
    link = link_to(channel.start(["a"]))
    async with running(channel.run()):
        with pytest.raises(KubernetesGoneError, match="error 11"):
            await link.carry_out()


async def test_stderr_ends_a_shell_and_explains_a_break() -> None:
    messages = [Mock(type=WSMsgType.BINARY, data=data) for data in (b"\2no memory\n", b"\1more")]
    streams = PodExec(Mock(), Mock(receive=AsyncMock(side_effect=[*messages, Mock(type=WSMsgType.CLOSED)])))
    link = link_to(streams)
    assert [await link.read(), await link.read(), await streams.read()] == [b"no memory\n", b"", b"more"]
    with pytest.raises(KubernetesGoneError, match="broke: no memory"):
        await streams.read()
