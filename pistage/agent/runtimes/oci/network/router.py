"""The router: a network namespace of the agent whose routes decide which containers can reach each other.

Each container is connected to it by a veth pair. The machine's own interfaces, routes and firewall are not changed.

A container is identified by a number, which is its offset in the subnet and names its namespace and the router's end of
its veth pair. For example, container 300 has the namespace `300` and the interface `v300`.

A network is a routing table that lists the addresses of its members. A packet from a container is first looked up in
the tables of that container's networks. All other packets use the outbound table ("way out" in identifiers), in which
the subnet is unreachable.

Link-local addresses are unreachable in the outbound table too, to protect a cloud's metadata service. That service
normally blocks containers with a hop limit. But outbound connections are made by slirp4netns, a process on the machine
itself, so the hop limit would not stop them.
"""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.oci.namespace_holders import NamespaceHolder, holder_command
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.agent.runtimes.oci.tools import ToolError, call_tool, find_tool
from pistage.agent.shell_programs import load_shell_program, with_shell_variables
from pistage.background import run_in_thread
from pistage.file_status import is_dir

# Address offsets in the subnet.
_WAY_OUT = 2  # the outbound gateway, as slirp4netns determines
RESOLVER = 3  # the DNS forwarder, as slirp4netns determines
_ROUTER = 100
FIRST_NUMBER = 256  # the first container
#: The id of the outbound routing table. The tables of networks have higher ids.
OUTBOUND_TABLE: Final = 1000
#: The largest MTU that slirp4netns accepts. Its overhead is per packet.
_MTU: Final = 65_520
_SETUP: Final = load_shell_program("runtimes/oci/network/router.sh")
#: The script that starts slirp4netns. Descriptor 4 is the router's stdout, so that slirp4netns exits with the router.
#: slirp4netns sandboxes itself with its own root directory and a seccomp filter, and unmounts everything else to set up
#: that root. `unshare` keeps those unmounts from propagating to the machine.
_SLIRP: Final = """
ulimit -n "$(ulimit -Hn)"
exec unshare --mount --propagation slave \
  slirp4netns --mtu={mtu} --cidr={subnet} --disable-host-loopback --enable-sandbox --enable-seccomp \
  --ready-fd=3 --exit-fd=4 --netns-type=path /proc/{pid}/ns/net tap0 3>&1 4</proc/{pid}/fd/1 >/dev/null
"""
#: Runs in the router. It routes DNS and outbound traffic to tap0, the interface of slirp4netns. With proxy ARP, the
#: router answers there for the containers' addresses.
_TAP: Final = """
cd /proc/sys/net/ipv4
echo 0 >conf/tap0/rp_filter
echo 1 >conf/tap0/proxy_arp
echo 0 >neigh/tap0/proxy_delay
ip -batch - <<END
link set tap0 mtu {mtu} up
route replace {resolver}/32 dev tap0 table {out}
route replace default via {way_out} dev tap0 onlink table {out}
END
"""
#: `ip` commands for the router, which create a container's namespace and veth pair.
_OUTER: Final = """\
netns add {number}
link add name v{number} mtu {mtu} up type veth peer name eth0 mtu {mtu} netns {number}
route add {address}/32 dev v{number}
"""
#: Configures the container's end of the veth pair, inside its namespace.
_INNER: Final = """\
nsenter --net=/run/netns/{number} ip -batch - <<END
link set lo up
{no_ipv6}
address add {address}/32 dev eth0
link set eth0 up
route add default via {router} dev eth0 onlink
END
"""


class Router:
    """Controls the network namespace that routes traffic between OCI containers, and slirp4netns, which gives them
    outbound access.

    Both outlive the agent. Methods raise `ToolError` on failure.
    """

    def __init__(self, holder: NamespaceHolder, subnet: IPv4Network, privileges: Privileges) -> None:
        self.subnet = subnet
        self._holder = holder
        self._privileges = privileges
        self._slirp_file = holder.file.with_name("slirp4netns.pid")
        self._slirp = NamespaceHolder.find(self._slirp_file)
        user = ("--user", "--preserve-credentials") if privileges.holder else ()
        self._inside = ("nsenter", f"--target={holder.pid}", *user, "--mount", "--net", "--")

    @classmethod
    def find(cls, directory: Path, privileges: Privileges) -> Router | None:
        """Find the routing namespace that this agent created before it restarted. Return None if no usable one exists.

        The returned `Router` continues to use the subnet with which it was created.
        """
        if (holder := NamespaceHolder.find(directory / "router.pid")) is None:
            return None
        with contextlib.suppress(OSError, ValueError):
            owner = privileges.holder.pid if privileges.holder else "self"
            is_in_current_user_namespace = Path(f"/proc/{holder.pid}/ns/user").samefile(f"/proc/{owner}/ns/user")
            if is_in_current_user_namespace:
                return cls(holder, IPv4Network((directory / "subnet").read_text(encoding="ascii")), privileges)
        holder.stop()  # the old router is unusable, because new containers could not enter its namespaces
        return None

    @classmethod
    async def start(cls, directory: Path, subnet: IPv4Network, privileges: Privileges) -> Router:
        """Create the network namespace that routes traffic between containers in `subnet`.

        Containers cannot reach the outside until `open_way_out` is called.
        """
        file = directory / "router.pid"
        setup = with_shell_variables(_SETUP, router=subnet[_ROUTER], subnet=subnet, out=OUTBOUND_TABLE)
        argv = [
            *privileges.prefix,
            "unshare",
            "--net",
            "--mount",
            "--propagation",
            "slave",
            *holder_command(file, setup),
        ]
        holder = await run_in_thread(NamespaceHolder.start, file, argv)
        (directory / "subnet").write_text(str(subnet), encoding="ascii")
        return cls(holder, subnet, privileges)

    @property
    def is_alive(self) -> bool:
        return self._holder.is_alive

    @property
    def has_way_out(self) -> bool:
        return self._slirp is not None and self._slirp.is_alive

    def namespace_of(self, number: int) -> str:
        """Return the path of a container's network namespace."""
        return f"/proc/{self._holder.pid}/root/run/netns/{number}"

    async def open_way_out(self) -> None:
        """Enable outbound access by starting slirp4netns, unless it is running.

        It opens the containers' outbound connections as an ordinary process on the machine.
        """
        if not self.has_way_out:
            if find_tool("slirp4netns") is None:
                raise ToolError("slirp4netns is not installed")
            script = _SLIRP.format(mtu=_MTU, subnet=self.subnet, pid=self._holder.pid)
            argv = [*self._privileges.prefix, "/bin/sh", "-c", script]
            self._slirp = await run_in_thread(NamespaceHolder.start, self._slirp_file, argv)
        resolver = self.subnet[RESOLVER]
        gateway = self.subnet[_WAY_OUT]
        await self._shell(_TAP.format(mtu=_MTU, resolver=resolver, way_out=gateway, out=OUTBOUND_TABLE))

    async def close_way_out(self) -> None:
        """Disable outbound access by stopping slirp4netns, if it is running."""
        if self._slirp is not None:
            await run_in_thread(self._slirp.stop)

    async def stop(self) -> None:
        """Shut down routing and outbound access for all containers.

        This also destroys every container network namespace in which no container is running.
        """
        await self.close_way_out()
        await run_in_thread(self._holder.stop)

    async def make(self, numbers: Sequence[int]) -> None:
        """Create network namespaces for containers, each with its address and a default route."""
        no_ipv6 = "link set eth0 addrgenmode none" if _has_ipv6() else ""
        outer = "".join(_OUTER.format(number=n, address=self.subnet[n], mtu=_MTU) for n in numbers)
        router = self.subnet[_ROUTER]
        inner = "".join(
            _INNER.format(number=n, address=self.subnet[n], router=router, no_ipv6=no_ipv6) for n in numbers
        )
        await self._shell(f"ip -batch - <<END\n{outer}END\n{inner}")

    async def join(self, number: int, tables: Collection[int]) -> None:
        """Add a container to networks, so that the members of each network can reach each other.

        `number` identifies the container by the offset of its IP address in the subnet. `tables` lists the routing
        table id of each network to join.
        """
        lines = [f"route replace {self.subnet[number]}/32 dev v{number} table {table}" for table in tables]
        await self._ip([*lines, *(f"rule add priority 100 iif v{number} lookup {table}" for table in tables)])

    async def remove(self, joined: Mapping[int, int]) -> None:
        """Delete the network namespaces and routing rules of containers.

        `joined` maps each container's offset in the subnet to the number of networks that it had joined. The kernel
        then removes their veth pairs and routes asynchronously.
        """
        # A container has one rule for each network, and each `rule delete` removes one of them.
        lines = [f"rule delete iif v{number}" for number, count in joined.items() for _ in range(count)]
        await self._ip([*lines, *(f"netns delete {number}" for number in joined)], "-force")

    async def containers(self) -> dict[int, int]:
        """Return how many networks each connected container has joined, keyed by the container's offset in the
        subnet.
        """
        rules = json.loads(await call_tool([*self._inside, "ip", "-json", "rule", "show"]))
        counts = Counter(rule.get("iif") for rule in rules)
        names = await call_tool([*self._inside, "ls", "/run/netns"])
        return {int(name): counts[f"v{int(name)}"] for name in names.split()}

    async def _ip(self, lines: Sequence[str], *options: str) -> None:
        await call_tool([*self._inside, "ip", *options, "-batch", "-"], stdin="\n".join([*lines, ""]).encode())

    async def _shell(self, script: str) -> None:
        await call_tool([*self._inside, "/bin/sh", "-ec", script])


def _has_ipv6() -> bool:
    return is_dir(Path("/proc/sys/net/ipv6"))
