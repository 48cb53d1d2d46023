"""Tests of DNS and host name resolution for containers in the OCI runtime, which runs them without Docker.

`/etc/hosts` lists the containers that share a network (its members). `/etc/resolv.conf` points to a DNS forwarder,
which relays queries to the host's nameserver.
"""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.oci.network.endpoints import NetworkMember, NetworkMembers
from pistage.agent.runtimes.oci.network.name_resolution import container_resolver_settings, resolver_settings
from pistage.agent.runtimes.oci.network.networks import Networks
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.config.services import AgentConfig
from pistage.validation import InvalidValueError


def added(members: NetworkMembers, number: int, **aliases: list[str]) -> NetworkMember:
    member = NetworkMember(
        container=f"c{number}",
        attempt_id="a",
        number=number,
        address=f"10.0.0.{number}",
        hostname=f"c{number}",
        tables={network: members.table_of(network) for network in aliases},
        aliases=aliases,
    )
    members.add(member, "")
    return member


def names_in(members: NetworkMembers, member: NetworkMember) -> set[str]:
    lines = members.files_of(member)["/etc/hosts"].read_text().splitlines()
    return {name for line in lines if line.startswith("10.") for name in line.split()[1:]}


def test_hosts_file_lists_exactly_the_members_of_shared_networks(tmp_path: Path) -> None:
    rng, members = Random(29), NetworkMembers(tmp_path)
    for number in range(1, 80):
        networks = rng.sample("xyz", rng.randrange(3))
        added(members, number, **{network: [f"{network}{number}"] for network in networks})
        if len(members) > 5:
            members.remove(rng.choice(list(members)))
        for reader in members:
            shared = [(other, network) for other in members for network in other.tables if network in reader.tables]
            expected = {name for other, network in shared for name in (other.hostname, f"{network}{other.number}")}
            assert names_in(members, reader) == {reader.hostname, *expected}


def test_hosts_entries_added_by_a_container_are_preserved(tmp_path: Path) -> None:
    members = NetworkMembers(tmp_path)
    first = added(members, 1, net=[])
    second = added(members, 2, net=["db"])
    with members.files_of(first)["/etc/hosts"].open("a") as hosts:
        hosts.write("10.0.0.22\tmine\n")
    members.remove(second)
    assert names_in(members, first) == {"c1", "mine"}


def test_half_created_network_member_is_removed_after_an_agent_restart(tmp_path: Path) -> None:
    members = NetworkMembers(tmp_path)
    whole = added(members, 1, net=["web"])
    members.record(whole)
    added(members, 2, net=["half"])
    later = NetworkMembers(tmp_path)
    later.load({1: "10.0.0.1", 2: "10.0.0.2"})
    assert list(later) == [whole]
    assert names_in(later, whole) == {"c1", "web"}
    assert [home.name for home in tmp_path.iterdir()] == ["1"]


async def test_alias_cannot_inject_a_hosts_line(tmp_path: Path) -> None:
    networks = Networks(AgentConfig(), tmp_path, Privileges())
    with pytest.raises(ExecutionError, match="is not a valid host name"):
        await networks.attach("c", attempt_id="a", hostname="c", networks=[("net", ["db\n10.0.0.9 web"])])


def test_forwarder_replaces_the_first_nameserver() -> None:
    servers = "".join(f"nameserver {one}\n" for one in ("::1", "127.0.0.53", "127.0.0.1", "169.254.7.7", "192.0.2.7"))
    made = resolver_settings(f"# text\n{servers}search a.test  b.test\noptions ndots:2\nsortlist x\n", "10.0.0.3")
    assert made == "nameserver 10.0.0.3\nnameserver 192.0.2.7\nsearch a.test b.test\noptions ndots:2\n"


@pytest.mark.parametrize(("place", "server"), [("run/resolve", "10.0.0.3"), ("mnt/wsl", "192.0.2.7")])
def test_nameserver_unknown_to_the_forwarder_is_used_directly(tmp_path: Path, place: str, server: str) -> None:
    for directory in ("etc", place):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / place / "resolv.conf").write_text("nameserver 192.0.2.7\n")
    (tmp_path / "etc/resolv.conf").symlink_to(f"../{place}/resolv.conf")
    assert container_resolver_settings("10.0.0.3", tmp_path) == f"nameserver {server}\n"


def test_resolv_conf_lists_the_forwarder_first_and_no_loopback() -> None:
    rng = Random(29)
    words = ["nameserver"] * 4 + ["search", "127.0.0.1", "192.0.2.1", "::1", "1.2", "#", "\n", "\n", "\0", "é"]
    for _ in range(500):
        lines = resolver_settings(" ".join(rng.choices(words, k=40)), "10.0.0.3").splitlines()
        servers = [line.split()[1] for line in lines if line.startswith("nameserver")]
        assert servers in (["10.0.0.3", *["192.0.2.1"] * count] for count in range(3))


@pytest.mark.parametrize("subnet", ["10.0.0.0/24", "10.0.0.1/20", "127.0.0.0/16", "224.0.0.0/16", "fd00::/64", "x"])
def test_a_subnet_that_cannot_hold_containers_is_refused(subnet: str) -> None:
    with pytest.raises(InvalidValueError):
        AgentConfig(oci_subnet=subnet)
