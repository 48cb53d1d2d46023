"""Tests that the connections to a supervisor can be used as in 0.5.0."""

import sys
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from aiohttp import WSMsgType

from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError
from pistage.agent.runtimes.kubernetes.exec_connection import ContainerLink
from pistage.agent.runtimes.kubernetes.executor import ShellLink
from pistage.agent.runtimes.kubernetes.pod import AttemptPod
from pistage.agent.runtimes.oci.supervisor_connection import SocketLink, listen
from pistage.agent.runtimes.supervisor.file_requests import SupervisorFileTree
from pistage.agent.runtimes.supervisor.frames import SupervisorAnswer, frame


async def test_pod_connects_and_retries() -> None:
    socket, site = AsyncMock(), MagicMock(begin=lambda work: work.close(), execs_on=nullcontext)
    socket.receive.return_value = Mock(type=WSMsgType.BINARY, data=b"\1" + frame(SupervisorAnswer.CLOCK, b"1"))
    site.api.execute = AsyncMock(side_effect=[KubernetesGoneError("broken"), socket, socket])
    site.watch.follow().state = Mock(uid="uid", end="", containers={})
    pod = AttemptPod(site, "pod", "uid", ["c"], lease_s=60, outlasts_agents_lease=True)
    await pod.carry_out("c", b"first")
    async with pod.linked("c") as link:
        assert isinstance(link, ContainerLink)
        await link.send(b"a", b"b")
        await ShellLink(pod, link).write(b"c")
        await pod.persist(link.quit)
    assert [call.args[0] for call in socket.send_bytes.call_args_list[-3:]] == [b"\0ab", b"\0c", b"\0Q\0\0\0\0"]


@pytest.mark.skipif(sys.platform != "linux", reason="the runtime oci needs Linux")
async def test_tree_uses_the_socket_link_of_its_subclass(tmp_path: Path) -> None:
    class Tree(SupervisorFileTree):
        broken = write = Mock()

        def linked(self) -> object:
            return nullcontext(link)

    with listen(tmp_path) as listener:
        link = SocketLink(tmp_path)
        with listener.accept()[0] as peer:
            peer.send(frame(SupervisorAnswer.VERB, b"") + frame(SupervisorAnswer.STDOUT, b"0 0 /root\0") + b"x")
            assert (await Tree("/", spools="/s").home(), link.take_unread()) == ("/root", b"x")
        assert not await link.has_rung()
        link.close()
        assert link.socket.fileno() == -1
