"""Gives each OCI container a network namespace and connects it to its networks.

Every container is connected to the "router", a network namespace of the agent. A network is a routing table in the
router. A container's namespace is identified by a `number`, which is also the offset of its address in the subnet.

A namespace is never reused, and passes through three stages:

1. Spare: a background task has created it in advance, so a container that joins no network waits for no program.
2. Attached: it belongs to a container, whose record is a `NetworkMember`.
3. Detached: its container has stopped. The background task removes such namespaces in batches.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from ipaddress import IPv4Network
from itertools import chain
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.oci.network import name_resolution
from pistage.agent.runtimes.oci.network.endpoints import NetworkMember, NetworkMembers
from pistage.agent.runtimes.oci.network.router import FIRST_NUMBER, RESOLVER, Router
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.agent.runtimes.oci.tools import ToolError
from pistage.background import fail_future, wait_at_most
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import FailureClass
from pistage.errors import Code, PistageError
from pistage.value import Frozen

log = logging.getLogger(__name__)

#: The most spare network namespaces that the agent aims for, and creates in one batch. The agent starts with one spare,
#: and aims for one more after each container that it attaches, up to this limit.
_SPARES_MAX: Final = 8
#: The interval for removing the namespaces of stopped containers in one batch, and for checking outbound access while
#: containers exist.
_MAINTAIN_EVERY_S: Final = 2.0


class ContainerEndpoint(Frozen):
    """The network settings that a container's OCI specification needs."""

    namespace: str  # path of the network namespace, valid under `Privileges.prefix`
    address: str
    files: Mapping[str, Path]  # writable bind mounts, keyed by their path in the container
    sysctls: Mapping[str, str]  # as in Docker: any user may ping and listen on any port


class Networks:
    """Connects the OCI containers of one agent to their networks.

    Networks are not created explicitly: a network is only a name, and exists as long as containers are attached to it.
    `lacks` lists messages about the network features that this machine cannot provide.
    """

    def __init__(self, settings: AgentConfig, directory: Path, privileges: Privileges) -> None:
        self.lacks: tuple[str, ...] = ()
        self._settings = settings
        self._directory = directory.absolute()
        self._privileges = privileges
        self._members = NetworkMembers(self._directory / "members")
        self._router: Router | None = None
        self._is_state_recovered = False  # from before a restart, so `_members` is complete

        self._spares: deque[int] = deque()  # namespace numbers
        # By namespace number, how many networks its container had joined. The router has a rule to delete for each.
        self._detached: dict[int, int] = {}
        self._attached_count = 0  # since the agent started
        # New numbers are derived from this. It starts at random, to avoid the numbers of veth pairs that the kernel is
        # still removing.
        self._number_counter = secrets.randbelow(2**24)

        self._maintenance_task: asyncio.Task[None] | None = None
        self._maintenance_is_due = asyncio.Event()
        self._spare_waiters: list[asyncio.Future[None]] = []  # at most one per starting container

    async def open(self, background: asyncio.TaskGroup) -> None:
        """Recover the state from before an agent restart, and start the router if necessary.

        Raise `PistageError` (`usage`) if container networking does not work on this machine.
        """
        try:
            await self._recover_state()
            self._is_state_recovered = True
            await self._repair()
        except (ToolError, OSError) as error:
            raise PistageError(
                Code.USAGE,
                f"no network can be created for containers ({error})",
                hint="install iproute2 and util-linux; in a container, the agent needs to be privileged",
            ) from None
        self._maintenance_is_due.set()
        self._maintenance_task = background.create_task(self._maintain())

    async def attach(
        self, container: str, *, attempt_id: str, hostname: str, networks: Sequence[tuple[str, Sequence[str]]] = ()
    ) -> ContainerEndpoint:
        """Give a container a network namespace and an IP address, unless it has them, and return its settings.

        `networks` lists the networks to join, as pairs of a name and the container's aliases in that network. Container
        and network names must be unique on the agent. Raise `ExecutionError` on failure.
        """
        aliases = _aliases_by_network(networks)
        _check_host_names([hostname, *chain.from_iterable(aliases.values())])
        try:
            router = await self._wait_for_spare()
            member = self._members.get(container) or await self._join(router, container, attempt_id, hostname, aliases)
        except (ToolError, OSError) as error:
            raise ExecutionError(FailureClass.LOST, f"the container's network could not be created: {error}") from None
        highest_gid = min(self._privileges.gids, 2**31) - 1  # `gids` is a count; the sysctl accepts ids below 2**31
        return ContainerEndpoint(
            namespace=router.namespace_of(member.number),
            address=member.address,
            files=self._members.files_of(member),
            sysctls={"net.ipv4.ping_group_range": f"0 {highest_gid}", "net.ipv4.ip_unprivileged_port_start": "0"},
        )

    def address_of(self, container: str) -> str:
        """Return a container's IP address, or "" if it has none."""
        member = self._members.get(container)
        return member.address if member else ""

    def detach(self, container: str) -> None:
        """Detach a stopped container. Repeated calls are harmless.

        Its host names are removed at once, and its namespace in the background.
        """
        if (member := self._members.get(container)) is not None:
            self._members.remove(member)
            self._detached[member.number] = len(member.tables)

    def detach_attempt(self, attempt_id: str) -> None:
        """Detach all containers of an attempt."""
        for member in self._members:
            if member.attempt_id == attempt_id:
                self.detach(member.container)

    def sweep(self, attempts: Collection[str]) -> None:
        """Disconnect leftover containers from their networks.

        `attempts` contains the ids of the attempts whose containers must stay connected.
        """
        for member in self._members:
            if member.attempt_id not in attempts:
                self.detach(member.container)

    async def close(self) -> None:
        """Shut down container networking, by stopping the network namespace that routes the containers' traffic.

        If containers are still attached, that namespace is left in place for the restarted agent to take over.
        """
        if self._maintenance_task is not None:
            self._maintenance_task.cancel()
            await asyncio.wait([self._maintenance_task])
        self._wake_spare_waiters()
        if self._is_state_recovered and not self._members:
            router = Router.find(self._directory, self._privileges)
            if router:
                await router.stop()

    async def _recover_state(self) -> None:
        """Take over the router of an earlier agent process if containers are still attached to it, or else stop it."""
        router = Router.find(self._directory, self._privileges)
        if router is None:
            self._members.load(addresses={})  # no container is connected, so this deletes all saved members
            return
        network_counts = await router.containers()  # by namespace number
        self._members.load({number: str(router.subnet[number]) for number in network_counts})
        if not self._members:
            await router.stop()  # start a new router, because the settings may have changed
            return
        attached = {member.number for member in self._members}
        self._router = router
        self._detached = {number: count for number, count in network_counts.items() if number not in attached}
        await self._set_outbound_access(router)

    async def _wait_for_spare(self) -> Router:
        """Wait until a spare network namespace is available for a new container, and return the `Router`.

        Spare namespaces are created in advance, and are already connected to that router. The caller must take a
        namespace from `_spares` before the next `await`, or another container may take the namespace first.
        """
        while self._router is None or not self._spares or not self._is_working(self._router):
            if self._maintenance_task is None or self._maintenance_task.done():
                raise ToolError("the agent is stopping")
            waiter = asyncio.get_running_loop().create_future()
            self._spare_waiters.append(waiter)
            self._maintenance_is_due.set()
            await waiter
        return self._router

    async def _join(
        self, router: Router, container: str, attempt_id: str, hostname: str, aliases: Mapping[str, Sequence[str]]
    ) -> NetworkMember:
        """Give a container a spare namespace, and connect it to its networks, which are the keys of `aliases`."""
        number = self._spares.popleft()
        self._attached_count += 1
        self._maintenance_is_due.set()
        member = NetworkMember(
            container=container,
            attempt_id=attempt_id,
            number=number,
            address=str(router.subnet[number]),
            hostname=hostname,
            tables={network: self._members.table_of(network) for network in aliases},
            aliases=aliases,
        )
        try:
            self._members.add(member, name_resolution.container_resolver_settings(str(router.subnet[RESOLVER])))
            if member.tables:
                await router.join(number, member.tables.values())
            self._members.record(member)
        except BaseException:
            self.detach(container)
            raise
        return member

    async def _maintain(self) -> None:
        """Maintain container networking in the background, until cancelled.

        This restarts routing and outbound access if they have stopped, creates network namespaces in advance, and
        removes those of stopped containers. Attempts never do this work themselves, so a cancelled attempt leaves
        nothing half created. The loop sleeps while there are no containers.
        """
        clock = asyncio.get_running_loop().time
        last_removal_at = clock()
        while True:
            is_idle = not self._members and not self._detached
            timeout_s = None if is_idle else _MAINTAIN_EVERY_S
            await wait_at_most(self._maintenance_is_due, timeout_s)
            self._maintenance_is_due.clear()
            try:
                router = await self._repair()
                if len(self._spares) < self._spares_wanted:
                    await self._make_spares(router)
            except (ToolError, OSError) as error:
                log.debug("container network setup failed: %s", error)
                self._wake_spare_waiters(error)
            finally:
                self._wake_spare_waiters()
            if self._router is not None and self._detached and clock() - last_removal_at >= _MAINTAIN_EVERY_S:
                last_removal_at = clock()
                await self._remove_detached(self._router)

    def _wake_spare_waiters(self, error: Exception | None = None) -> None:
        """Wake the containers that wait for a spare namespace, or make them fail with `error`."""
        waiters = self._spare_waiters
        self._spare_waiters = []
        for future in waiters:
            if error is not None:
                fail_future(future, error)
            elif not future.done():
                future.set_result(None)

    @property
    def _spares_wanted(self) -> int:
        return min(_SPARES_MAX, self._attached_count + 1)

    def _is_working(self, router: Router) -> bool:
        """Return whether the router runs, and outbound access is working, known to be impossible, or turned off."""
        if not router.is_alive:
            return False
        return router.has_way_out or bool(self.lacks) or not self._settings.oci_outbound

    async def _repair(self) -> Router:
        """Restart the router and its outbound access (slirp4netns) if they have stopped, and return the router."""
        router = self._router
        if router is None or not router.is_alive:
            router = await self._start_router()
        if not self._is_working(router):
            await self._set_outbound_access(router)
        return router

    async def _start_router(self) -> Router:
        """Start a new router. All namespaces of an earlier one are forgotten."""
        if self._router is not None:
            log.warning("the router for containers has stopped: running containers have lost their network")
            await self._router.stop()
        self._spares.clear()
        self._detached.clear()
        self._members.load(addresses={})  # no container is connected, so this deletes all saved members
        self.lacks = ()
        self._router = await Router.start(self._directory, IPv4Network(self._settings.oci_subnet), self._privileges)
        return self._router

    async def _set_outbound_access(self, router: Router) -> None:
        """Turn outbound access (the router's "way out") on or off, as configured. Record a failure in `lacks`."""
        try:
            await (router.open_way_out() if self._settings.oci_outbound else router.close_way_out())
        except ToolError as error:
            await router.close_way_out()
            self.lacks = (
                f"containers have no outbound network access ({error}): the agent needs slirp4netns and the right "
                "to open /dev/net/tun when it starts, or `oci_outbound: false`",
            )

    def _choose_free_numbers(self, router: Router) -> list[int]:
        """Choose the numbers for a batch of spares, in rotation. Return fewer, or none, if the subnet is full."""
        in_use = {*self._spares, *self._detached, *(member.number for member in self._members)}
        # Containers can use the numbers from `FIRST_NUMBER` on, except for the last one, the broadcast address.
        usable_count = router.subnet.num_addresses - FIRST_NUMBER - 1
        count = min(self._spares_wanted, usable_count - len(in_use))
        numbers: list[int] = []
        while len(numbers) < count:
            self._number_counter += 1
            number = FIRST_NUMBER + self._number_counter % usable_count
            if number not in in_use:
                numbers.append(number)
        return numbers

    async def _make_spares(self, router: Router) -> None:
        """Create a batch of spare namespaces. Raise ToolError if the subnet is full and no spare is left."""
        numbers = self._choose_free_numbers(router)
        if not numbers:
            if self._spares:
                return
            raise ToolError(f"all addresses of oci_subnet {router.subnet} are in use")
        try:
            await router.make(numbers)
        except BaseException:
            # Have the partly created namespaces removed. Each of them has joined 0 networks.
            self._detached |= dict.fromkeys(numbers, 0)
            raise
        self._spares += numbers

    async def _remove_detached(self, router: Router) -> None:
        detached = dict(self._detached)
        try:
            await router.remove(detached)
        except ToolError as error:  # expected for namespaces that were only partly created
            log.debug("network cleanup for stopped containers failed: %s", error)
        for number in detached:
            self._detached.pop(number, None)


def _aliases_by_network(networks: Sequence[tuple[str, Sequence[str]]]) -> dict[str, list[str]]:
    merged: dict[str, list[str]] = {}
    for network, aliases in networks:
        merged.setdefault(network, []).extend(aliases)
    return merged


def _check_host_names(names: Sequence[str]) -> None:
    for name in names:
        if not name_resolution.HOST_NAME.fullmatch(name):
            raise ExecutionError(FailureClass.REFUSED, f"{name!r} is not a valid host name")
