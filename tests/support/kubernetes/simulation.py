"""A simulated Kubernetes API server, for more pods than one machine can run.

It uses TLS, the main cost of a connection.

Pods start at once. Each command prints a line and runs until `finish`, or until a signal for a service. The port
forwarder and health checks exit immediately.
"""

from __future__ import annotations

import asyncio
import base64
import copy
import itertools
import json
import re
import ssl
import struct
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import trustme
from aiohttp import WSMsgType, web

from pistage.agent.runtimes.supervisor.frames import SupervisorAnswer, SupervisorOrder, frame
from tests.support.agent.runtimes import channels

_HEAD = struct.Struct(">cI")
_PODS_A_NODE = 50


class SimulatedCluster:
    """The simulated cluster.

    `requests` counts by API method and resource; `running` has the pods whose command has started.
    """

    def __init__(self) -> None:
        self.requests: Counter[str] = Counter()
        self.pods: dict[str, dict[str, Any]] = {}
        self.running: dict[str, bytes] = {}  # with the nonce of each
        self.orders: list[tuple[str, str, list[bytes]]] = []  # with their containers; excludes pings and leases
        self._nonces: dict[tuple[str, bytes], bytes] = {}  # by pod and key
        self._followers: dict[_Connection, tuple[str, bytes]] = {}  # with the pod and the key of each
        self._is_finished = False
        self._others: dict[str, dict[str, Any]] = {}  # by path
        self._changes: list[bytes] = []  # a change's version is the number of earlier changes
        self._changed = asyncio.Event()
        self._numbers = itertools.count()

    async def finish(self) -> None:
        """Make all commands exit with 0, including those that no client is following."""
        self._is_finished = True
        for link in list(self._followers):
            with suppress(ConnectionError):
                await self._send_end(link)

    async def interrupt(self, printed: bytes, *, ends_pod: bool) -> None:
        """Make followed commands print something, then stop their pods or only break their exec connections."""
        for link in list(self._followers):
            await link.send(frame(SupervisorAnswer.STDOUT, printed))
            if ends_pod:
                await link.send(frame(SupervisorAnswer.OVER, b"killed"))
            else:
                del self._followers[link]
                await link.socket.close()

    async def _send_end(self, link: _Connection) -> None:
        if link in self._followers:
            trailer = b"\x01" + self._nonces[self._followers.pop(link)] + b":0:blank\n"  # no summary
            await link.send(frame(SupervisorAnswer.STDOUT, trailer) + frame(SupervisorAnswer.STDERR, trailer))

    async def answer(self, request: web.BaseRequest) -> web.StreamResponse:
        kind, name, part = [*request.path.split("/namespaces/")[1].split("/")[1:], "", ""][:3]
        verb = {"POST": "create", "GET": "get" if name else "list"}.get(request.method, request.method.lower())
        asked = part or f"{'watch' if 'watch' in request.query else verb} {kind}"
        self.requests[asked] += 1
        if asked == "exec":
            return await self._attend(request)
        if asked == "watch pods":
            return await self._watch(request)
        if "dryRun" in request.query:
            return web.json_response(await request.json())
        found = self._carry_out(asked, request.path, await request.json() if request.can_read_body else {})
        return web.json_response(found or {"reason": "NotFound"}, status=200 if found else 404)

    def _carry_out(self, asked: str, path: str, body: dict[str, Any]) -> dict[str, Any] | None:
        match asked.split():
            case ["create", "pods"]:
                return self._run(self._stored(body))
            case ["delete", "pods"] if pod := self.pods.pop(path.rpartition("/")[2], None):
                self._end(pod)
                return pod
            case ["list", kind]:
                items = list(self.pods.values()) if kind == "pods" else []
                return {"metadata": {"resourceVersion": str(len(self._changes))}, "items": items}
            case ["create", _]:
                return self._others.setdefault(f"{path}/{body['metadata']['name']}", self._stored(body))
        return self._others.get(path)

    def _stored(self, body: dict[str, Any]) -> dict[str, Any]:
        body["metadata"] |= {"uid": f"{next(self._numbers):08}", "creationTimestamp": datetime.now(UTC).isoformat()}
        return body

    def _run(self, pod: dict[str, Any]) -> dict[str, Any]:
        """Start a pod, and return it as it was at creation."""
        self.pods[pod["metadata"]["name"]] = pod
        self._tell("ADDED", pod)
        created = copy.deepcopy(pod)
        pod["spec"]["nodeName"] = f"node{int(pod['metadata']['uid']) // _PODS_A_NODE}"
        self._tell("MODIFIED", _with_state(pod, "Running", {"running": {}}))
        return created

    def _end(self, pod: dict[str, Any]) -> None:
        pod["metadata"]["deletionTimestamp"] = datetime.now(UTC).isoformat()
        self._tell("MODIFIED", pod)
        self._tell("DELETED", _with_state(pod, "Succeeded", {"terminated": {"reason": "Completed"}}))

    def _tell(self, kind: str, pod: dict[str, Any]) -> None:
        pod["metadata"]["resourceVersion"] = str(len(self._changes) + 1)
        self._changes.append(json.dumps({"type": kind, "object": pod}).encode() + b"\n")
        self._changed.set()
        self._changed = asyncio.Event()

    async def _watch(self, request: web.BaseRequest) -> web.StreamResponse:
        response, sent = web.StreamResponse(), int(request.query["resourceVersion"])
        await response.prepare(request)
        with suppress(TimeoutError, ConnectionError):
            async with asyncio.timeout(int(request.query["timeoutSeconds"])):
                while True:
                    if sent == len(self._changes):
                        await self._changed.wait()
                    sent += 1
                    await response.write(self._changes[sent - 1])
        return response

    async def _attend(self, request: web.BaseRequest) -> web.StreamResponse:
        """Play the supervisor's side of an exec, as far as a step without files needs."""
        socket = web.WebSocketResponse(protocols=["v5.channel.k8s.io"])
        await socket.prepare(request)
        unread, slots, direct = b"", dict[int, _Connection](), _Connection(socket, None)
        with suppress(ConnectionError):
            async for message in socket:
                unread += message.data[1:] if message.type is WSMsgType.BINARY else b""
                if request.query.getall("command")[1] == "attend":
                    await self._take(request, direct, unread)
                    unread = b""
                while len(unread) >= channels.HEAD.size and not unread.startswith(b"Q"):
                    kind, slot, value = channels.HEAD.unpack_from(unread)
                    if len(unread) < (end := channels.HEAD.size + (0 if kind == b"A" else value)):
                        break
                    data, unread = unread[channels.HEAD.size : end], unread[end:]
                    if kind == b"0":
                        await socket.send_bytes(b"\x01" + channels.answer(b"A", slot, value))
                        await self._take(request, slots.setdefault(slot, _Connection(socket, slot)), data)
                    elif kind != b"A":
                        if kind == b"C" and slot in slots:
                            self._followers.pop(slots.pop(slot), None)
                        await socket.send_bytes(b"\x01" + channels.answer(kind, slot))
        for link in (direct, *slots.values()):
            self._followers.pop(link, None)
        return socket

    async def _take(self, request: web.BaseRequest, link: _Connection, data: bytes) -> None:
        orders = link.unread + data
        while len(orders) >= _HEAD.size and len(orders) >= (end := _HEAD.size + _HEAD.unpack_from(orders)[1]):
            kind, words, orders = chr(orders[0]), orders[_HEAD.size : end].split(b"\0"), orders[end:]
            if kind == SupervisorOrder.PING:
                await link.send(frame(SupervisorAnswer.CLOCK, b"%d" % (10 * time.monotonic())))
            elif kind != SupervisorOrder.LEASE:
                self.orders.append((request.query["container"], kind, words[:-1]))
                await self._obey(link, request.path.split("/")[-2], kind, words)
        link.unread = orders

    async def _obey(self, link: _Connection, pod: str, kind: str, words: list[bytes]) -> None:
        if kind == SupervisorOrder.START:
            key, nonce = words[int(words[0]) + 1 :][:2]
            self.running[pod] = self._nonces[pod, key] = nonce
        elif kind == SupervisorOrder.FOLLOW:
            printed = frame(SupervisorAnswer.STDOUT, b"at work\n"[int(words[1]) :])
            await link.send(frame(SupervisorAnswer.BEGUN, b"") + printed)
            self._followers[link] = (pod, words[0])
            if words[0].startswith((b"ports", b"check-")) or (self._is_finished and words[0] != b"service"):
                await self._send_end(link)
        elif kind == SupervisorOrder.SIGNAL and words[1] == b"service":
            for follower in [one for one, followed in self._followers.items() if followed == (pod, words[1])]:
                await self._send_end(follower)
        elif kind == SupervisorOrder.VERB:  # an empty list of files
            await link.send(frame(SupervisorAnswer.VERB, b"") + b"\0")


@asynccontextmanager
async def a_simulated_cluster(kubeconfig: Path) -> AsyncIterator[SimulatedCluster]:
    """Start a simulated cluster on loopback, and write `kubeconfig` for it."""
    authority, tls, cluster = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), SimulatedCluster()
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    runner = web.ServerRunner(web.Server(cluster.answer, handler_cancellation=True), shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls, backlog=1024).start()
        server = {
            "server": f"https://127.0.0.1:{runner.addresses[0][1]}",
            "certificate-authority-data": base64.b64encode(authority.cert_pem.bytes()).decode(),
        }
        entries = {"cluster": server, "user": {"token": "any"}, "context": {"cluster": "it", "user": "it"}}
        config = {f"{kind}s": [{"name": "it", kind: entry}] for kind, entry in entries.items()}
        kubeconfig.write_text(json.dumps(config | {"current-context": "it"}))
        yield cluster
    finally:
        await runner.cleanup()


def resident_bytes(pid: int) -> int:
    """Return the peak resident memory of a process."""
    found = re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    assert found is not None
    return 1024 * int(found[1])


class _Connection:
    """The supervisor's end of an exec, or of one slot of its channel."""

    def __init__(self, socket: web.WebSocketResponse, slot: int | None) -> None:
        self.socket, self._slot, self.unread = socket, slot, b""

    async def send(self, data: bytes) -> None:
        await self.socket.send_bytes(
            b"\x01" + (data if self._slot is None else channels.answer(b"1", self._slot, data=data))
        )


def _with_state(pod: dict[str, Any], phase: str, state: dict[str, Any]) -> dict[str, Any]:
    containers = [{"name": one["name"], "state": state} for one in pod["spec"]["containers"]]
    pod["status"] = {"phase": phase, "containerStatuses": containers}
    return pod
