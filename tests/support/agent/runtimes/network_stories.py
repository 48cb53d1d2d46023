"""Network scenarios for the `oci` runtime, run on an isolated machine with `python -m … STORY DIRECTORY`.

A process in an endpoint's namespace represents a container. A failed scenario ends with an AssertionError.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from pistage.agent.runtimes.oci.namespace_holders import NamespaceHolder
from pistage.agent.runtimes.oci.network.networks import ContainerEndpoint, Networks
from pistage.agent.runtimes.oci.network.router import OUTBOUND_TABLE, Router
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.agent.runtimes.oci.tools import ToolError, call_tool
from pistage.config.services import AgentConfig
from tests.support.own_machine import OUTSIDE, RESOLVER

PORT = 8000


class Site:
    """An agent's networks, and programs in them."""

    def __init__(self, networks: Networks, root: Privileges, stack: contextlib.AsyncExitStack) -> None:
        self.networks, self.root, self._stack = networks, root, stack

    async def attach(self, name: str, *networks: tuple[str, Sequence[str]]) -> ContainerEndpoint:
        return await self.networks.attach(name, attempt_id=name, hostname=name, networks=networks)

    async def serve(self, endpoint: ContainerEndpoint) -> None:
        words = [*self.root.prefix, "nsenter", f"--net={endpoint.namespace}", "busybox", "nc", "-ll", "-p", str(PORT)]
        server = await asyncio.create_subprocess_exec(*words, "-e", "echo", "hello")
        self._stack.push_async_callback(server.wait)
        self._stack.callback(server.kill)
        while not await self.reaches(endpoint, "127.0.0.1"):
            pass

    async def run(self, endpoint: ContainerEndpoint, *words: str) -> str:
        return (await self.root.call("nsenter", f"--net={endpoint.namespace}", "busybox", *words)).decode()

    async def reaches(self, endpoint: ContainerEndpoint, address: str) -> bool:
        try:
            return await self.run(endpoint, "nc", "-w", "20", address, str(PORT)) == "hello\n"
        except ToolError:
            return False


@contextlib.asynccontextmanager
async def agent(directory: Path, **settings: object) -> AsyncIterator[Site]:
    root = await Privileges.open(directory)
    networks = Networks(AgentConfig.model_validate(settings), directory / "network", root)
    async with asyncio.TaskGroup() as background, contextlib.AsyncExitStack() as stack:
        await networks.open(background)
        stack.push_async_callback(networks.close)
        yield Site(networks, root, stack)


class Resolver(asyncio.DatagramProtocol):
    """A DNS server that resolves every IPv4 query to `OUTSIDE`."""

    def connection_made(self, transport: asyncio.DatagramTransport) -> None:  # type: ignore[override]  # as documented
        self._transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        question = data[12 : data.index(b"\0", 12) + 5]
        record = b"\xc0\x0c\0\1\0\1\0\0\0\1\0\4" + socket.inet_aton(OUTSIDE) if question.endswith(b"\0\1\0\1") else b""
        counts = bytes([0, 1, 0, bool(record), 0, 0, 0, 0])
        self._transport.sendto(data[:2] + b"\x81\x80" + counts + question + record, addr)


async def serve_machine() -> None:
    """Send a greeting on each address of the machine, and serve DNS on loopback."""

    def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"hello\n")
        writer.close()

    await asyncio.start_server(greet, [OUTSIDE, "127.0.0.1", RESOLVER], PORT)
    await asyncio.get_running_loop().create_datagram_endpoint(Resolver, (RESOLVER, 53))


def forwarder_of(endpoint: ContainerEndpoint) -> str:
    return endpoint.files["/etc/resolv.conf"].read_text().split()[1]


async def reach(directory: Path) -> None:
    async with agent(directory / "a") as site, agent(directory / "b") as other:
        web, db = await site.attach("web", ("front", ()), ("back", ())), await site.attach("db", ("back", ()))
        client, alone = await site.attach("client", ("front", ())), await site.attach("alone")
        for server in (web, db, alone):
            await site.serve(server)
        for source, target in ((client, web), (db, web), (web, db)):
            assert await site.reaches(source, target.address)
        for source, target in ((client, db), (alone, web), (web, alone)):
            assert not await site.reaches(source, target.address)
        stranger = await other.attach("stranger", ("front", ()))
        assert not await other.reaches(stranger, web.address)
        assert await other.reaches(stranger, OUTSIDE)

        assert await site.reaches(alone, OUTSIDE)
        assert await site.reaches(web, OUTSIDE)
        # slirp4netns has two addresses that can map to the machine's loopback.
        for address in ("127.0.0.1", "10.213.0.2", forwarder_of(client)):
            assert not await site.reaches(client, address)
        assert OUTSIDE in await site.run(client, "nslookup", "-type=a", "server.example.test", forwarder_of(client))
        router = NamespaceHolder.find(directory / "a/network/router.pid")
        assert router is not None
        inside = ("nsenter", f"--net=/proc/{router.pid}/ns/net")
        routes = await site.root.call(*inside, "ip", "route", "show", "table", "all")
        assert f"unreachable 169.254.0.0/16 table {OUTBOUND_TABLE}" in routes.decode()
        assert [name for _, name in socket.if_nameindex() if name.startswith(("v", "tap"))] == []


async def restart(directory: Path) -> None:
    async with agent(directory) as site:
        web, gone = await site.attach("web", ("net", ["www"])), await site.attach("gone", ("net", ["old"]))
    async with agent(directory, oci_subnet="10.99.0.0/23") as site:
        assert await site.attach("web", ("net", ["www"])) == web
        site.networks.sweep({"web"})
        late = await site.attach("late", ("net", ["new"]))
        await site.serve(web)
        assert await site.reaches(late, web.address)
        assert f"{late.address}\tlate new\n" in web.files["/etc/hosts"].read_text()
        assert gone.address not in web.files["/etc/hosts"].read_text().split()
        router = Router.find(directory / "network", site.root)
        assert router is not None
        while sum((await router.containers()).values()) != 2 or Path(gone.namespace).exists():  # noqa: ASYNC110 - nothing tells
            await asyncio.sleep(0.3)

        for name in ("slirp4netns", "router"):
            holder = NamespaceHolder.find(directory / "network" / f"{name}.pid")
            assert holder is not None
            holder.stop()
            assert await site.reaches(await site.attach(f"after-{name}"), OUTSIDE)
        site.networks.sweep(())
    assert not list(directory.glob("network/*.pid"))


async def closed(directory: Path) -> None:
    """Check containers without outbound access, whether it is disabled in the settings or /dev/net/tun is
    unavailable.
    """
    for is_wanted in (True, False):
        async with agent(directory, oci_outbound=is_wanted) as site:
            web, client = await site.attach("web", ("net", ())), await site.attach("client", ("net", ()))
            await site.serve(web)
            assert await site.reaches(client, web.address)
            assert not await site.reaches(client, OUTSIDE)
            assert ["/dev/net/tun" in lack for lack in site.networks.lacks] == [True] * is_wanted
            site.networks.sweep(())


async def crowd(directory: Path) -> None:
    """Attach more containers than slirp4netns tracks at once."""
    async with agent(directory) as site:
        endpoints = await asyncio.gather(*(site.attach(f"c{number}") for number in range(24)))
        assert len({endpoint.address for endpoint in endpoints}) == len(endpoints)
        assert all(await asyncio.gather(*(site.reaches(endpoint, OUTSIDE) for endpoint in endpoints)))


async def mounts(directory: Path) -> None:
    """Check that mounts survive the slirp4netns sandbox, which unmounts everything that it inherits."""
    outer = directory / "outer"
    for point in (outer, outer / "inner"):
        point.mkdir(parents=True)
        await call_tool(["mount", "-t", "tmpfs", "disk", str(point)])
    async with agent(directory) as site:
        assert await site.reaches(await site.attach("web"), OUTSIDE)
    assert (outer / "inner").is_mount()


async def main(story: str, directory: Path) -> None:
    await serve_machine()
    async with asyncio.timeout(100):
        await {one.__name__: one for one in (reach, restart, closed, crowd, mounts)}[story](directory)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], Path(sys.argv[2])))
