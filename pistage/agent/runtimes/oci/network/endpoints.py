"""Tracks the containers that have a network endpoint.

Each has a directory with its hosts, resolv.conf and hostname files, and a record for recovery after an agent restart.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.oci.network import name_resolution
from pistage.agent.runtimes.oci.network.router import OUTBOUND_TABLE
from pistage.value import Frozen, asdict

_FILES: Final = ("hosts", "resolv.conf", "hostname")
_RECORD: Final = "member.json"


class NetworkMember(Frozen):
    """The network settings of one OCI container.

    `number` is its offset in the subnet. For each network that it has joined, by name, `tables` gives that network's
    routing table id and `aliases` gives the container's host names there.
    """

    container: str
    attempt_id: str
    number: int
    address: str
    hostname: str
    tables: Mapping[str, int]
    aliases: Mapping[str, Sequence[str]]

    def line_for(self, reader: NetworkMember) -> str:
        """Return the /etc/hosts line through which another container, `reader`, can reach this one by name.

        It includes this container's aliases only for the networks that both have joined.
        """
        names = [self.hostname]
        for network, aliases in self.aliases.items():
            if network in reader.tables:
                names += aliases
        return name_resolution.host_line(self.address, names)


class NetworkMembers:
    """The agent's list of OCI containers that have networking ("members").

    It updates each container's /etc/hosts as other containers join and leave its networks.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._members: dict[str, NetworkMember] = {}

    def __iter__(self) -> Iterator[NetworkMember]:
        return iter(list(self._members.values()))

    def __len__(self) -> int:
        return len(self._members)

    def get(self, container: str) -> NetworkMember | None:
        """Return the network settings of a container, or None if it is not connected."""
        return self._members.get(container)

    def files_of(self, member: NetworkMember) -> dict[str, Path]:
        """Return where a container's /etc/hosts, /etc/resolv.conf and /etc/hostname are stored on the host, keyed by
        those paths.
        """
        return {f"/etc/{name}": self._home(member) / name for name in _FILES}

    def table_of(self, network: str) -> int:
        """Return the id of a network's routing table.

        A new network gets a random id, because the table of a removed network may still have routes.
        """
        for member in self._members.values():
            if network in member.tables:
                return member.tables[network]
        taken = {table for member in self._members.values() for table in member.tables.values()}
        while True:
            table = OUTBOUND_TABLE + 1 + secrets.randbelow(2**30)
            if table not in taken:
                return table

    def load(self, addresses: Mapping[int, str]) -> None:
        """Load the containers' saved network settings from disk, for example after an agent restart.

        `addresses` has the IP address of each container that is still connected, keyed by the container's offset in the
        subnet. Saved settings that do not match `addresses` are stale, and are deleted.
        """
        self._members.clear()
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for home in self._directory.iterdir():
            with contextlib.suppress(OSError, ValueError, TypeError):
                member = NetworkMember(**json.loads((home / _RECORD).read_bytes()))
                if addresses.get(member.number) == member.address:
                    self._members[member.container] = member
                    continue
            shutil.rmtree(home, ignore_errors=True)
        # A container without valid settings may still be listed in the hosts files of others.
        stale_addresses = set(addresses.values()) - {member.address for member in self}
        for address in stale_addresses:
            for member in self:
                if member.tables:
                    name_resolution.remove_host(self._home(member) / "hosts", address)

    def add(self, member: NetworkMember, resolver_settings: str) -> None:
        """Set up name resolution for a container that joins its networks.

        The container's hosts, resolv.conf and hostname files are written. The container's host names are also added to
        /etc/hosts of every other container on the same networks. Raise `OSError` if the disk is full.
        """
        neighbours = self._neighbours_of(member)
        self._members[member.container] = member
        hosts = name_resolution.LOCAL_HOSTS + "".join(other.line_for(member) for other in [member, *neighbours])
        self._home(member).mkdir(exist_ok=True)
        for name, text in zip(_FILES, (hosts, resolver_settings, f"{member.hostname}\n"), strict=True):
            (self._home(member) / name).write_text(text, encoding="utf-8")
            # Readable by every container user, regardless of the agent's umask.
            (self._home(member) / name).chmod(0o644)
        for other in neighbours:
            name_resolution.add_host(self._home(other) / "hosts", member.line_for(other))

    def record(self, member: NetworkMember) -> None:
        """Save a container's network settings to disk once they are complete, so that a restarted agent can recover
        them.

        The file is not synced, because the container's network namespace cannot survive a reboot anyway.
        """
        (self._home(member) / _RECORD).write_text(json.dumps(asdict(member)), encoding="ascii")

    def remove(self, member: NetworkMember) -> None:
        """Remove a container's network record and files, and delete its names from /etc/hosts of the containers that
        share a network with it.
        """
        del self._members[member.container]
        shutil.rmtree(self._home(member), ignore_errors=True)
        for other in self._neighbours_of(member):
            name_resolution.remove_host(self._home(other) / "hosts", member.address)

    def _neighbours_of(self, member: NetworkMember) -> list[NetworkMember]:
        """Return the members that share a network with `member`."""
        if not member.tables:
            return []
        return [other for other in self._members.values() if any(network in other.tables for network in member.tables)]

    def _home(self, member: NetworkMember) -> Path:
        return self._directory / str(member.number)
