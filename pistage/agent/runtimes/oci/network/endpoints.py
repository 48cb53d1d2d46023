"""The containers that have an endpoint: a directory for each, with its files and what a later agent process needs."""

from __future__ import annotations

import contextlib
import json
import secrets
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.oci.network import name_resolution
from pistage.agent.runtimes.oci.network.router import TABLE_OUT
from pistage.value import Frozen, asdict

_FILES: Final = ("hosts", "resolv.conf", "hostname")
_RECORD: Final = "member.json"


class NetworkMember(Frozen):
    """A container at the router. `tables` and `aliases` are by the names of its networks."""

    container: str
    attempt_id: str
    number: int
    address: str
    hostname: str
    tables: Mapping[str, int]
    aliases: Mapping[str, Sequence[str]]

    def line_for(self, reader: NetworkMember) -> str:
        """Its line in the /etc/hosts of `reader`, with its aliases in the networks that both have joined."""
        aliases = [alias for network, own in self.aliases.items() if network in reader.tables for alias in own]
        return name_resolution.host_line(self.address, [self.hostname, *aliases])


class NetworkMembers:
    """The members by their containers. Keeps the /etc/hosts of each one true."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._members: dict[str, NetworkMember] = {}

    def __iter__(self) -> Iterator[NetworkMember]:
        return iter(list(self._members.values()))

    def __len__(self) -> int:
        return len(self._members)

    def get(self, container: str) -> NetworkMember | None:
        """The member that a container is, if any."""
        return self._members.get(container)

    def files_of(self, member: NetworkMember) -> dict[str, Path]:
        """Its files, by their paths in the container."""
        return {f"/etc/{name}": self._home(member) / name for name in _FILES}

    def table_of(self, network: str) -> int:
        """The routing table of a network. A new one is random: that of an ended network may still have routes."""
        for member in self._members.values():
            if network in member.tables:
                return member.tables[network]
        taken = {table for member in self._members.values() for table in member.tables.values()}
        while (table := TABLE_OUT + 1 + secrets.randbelow(2**30)) in taken:
            pass
        return table

    def load(self, addresses: Mapping[int, str]) -> None:
        """Begin with the recorded members among those whose addresses the router has, and remove all others."""
        self._members.clear()
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for home in self._directory.iterdir():
            with contextlib.suppress(OSError, ValueError, TypeError):
                member = NetworkMember(**json.loads((home / _RECORD).read_bytes()))
                if addresses.get(member.number) == member.address:
                    self._members[member.container] = member
                    continue
            shutil.rmtree(home, ignore_errors=True)
        for address in set(addresses.values()) - {member.address for member in self}:
            for member in self:
                if member.tables:
                    name_resolution.remove_host(self._home(member) / "hosts", address)

    def add(self, member: NetworkMember, resolver_settings: str) -> None:
        """Write the files of a new member, and tell its neighbours. OSError if the disk is full."""
        neighbours = self._neighbours_of(member)
        self._members[member.container] = member
        hosts = name_resolution.LOCAL_HOSTS + "".join(other.line_for(member) for other in [member, *neighbours])
        self._home(member).mkdir(exist_ok=True)
        for name, text in zip(_FILES, (hosts, resolver_settings, f"{member.hostname}\n"), strict=True):
            (self._home(member) / name).write_text(text, encoding="utf-8")
            (self._home(member) / name).chmod(0o644)  # for every user of the container, whatever the agent's umask
        for other in neighbours:
            name_resolution.add_host(self._home(other) / "hosts", member.line_for(other))

    def record(self, member: NetworkMember) -> None:
        """Note that a member is complete. It need not survive a reboot, as its namespace does not."""
        (self._home(member) / _RECORD).write_text(json.dumps(asdict(member)), encoding="ascii")

    def remove(self, member: NetworkMember) -> None:
        """Forget a member, and take its names from its neighbours."""
        del self._members[member.container]
        shutil.rmtree(self._home(member), ignore_errors=True)
        for other in self._neighbours_of(member):
            name_resolution.remove_host(self._home(other) / "hosts", member.address)

    def _neighbours_of(self, member: NetworkMember) -> list[NetworkMember]:
        if not member.tables:
            return []
        return [other for other in self._members.values() if not member.tables.keys().isdisjoint(other.tables)]

    def _home(self, member: NetworkMember) -> Path:
        return self._directory / str(member.number)
