"""Tests of how real masters identify each other as members of one cluster.

They find each other after their addresses change. A master must stop if it runs on a copy of another master's data
directory, or has a different cluster key (the masters' shared key file).
"""

import asyncio
import shutil
import tarfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from pistage.background import running
from pistage.config.services import MasterConfig
from pistage.errors import PistageError
from pistage.master import recovery
from pistage.master.consensus.handshake import HELLO_PATH
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.service import Master
from pistage.master.web.server import listening
from pistage.wire.peers import PeerHello, pack_hello
from tests.support.master.consensus.replicas import eventually
from tests.support.master.fakes import a_master
from tests.support.paths import RELEASED
from tests.support.ports import free_ports


@asynccontextmanager
async def masters_at(directory: Path, ports: Sequence[int]) -> AsyncIterator[list[Master]]:
    """Start a master on each port, with all of them as peers. Yield the masters once all are serving."""
    urls = tuple(f"http://127.0.0.1:{port}" for port in ports)
    serving: list[Master] = []

    async def serve(number: int, port: int) -> None:
        settings = MasterConfig(
            data_dir=directory / f"m{number}",
            listen=f"127.0.0.1:{port}",
            peers=urls,
            election_timeout=0.3,
            disk_free_min=0,
        )
        async with Master(settings, token=None) as master:
            serving.append(master)
            await asyncio.Event().wait()

    async with running(*(serve(number, port) for number, port in enumerate(ports))):
        await eventually(lambda: len(serving) == len(ports))
        yield serving


async def test_copied_master_starts_only_if_the_original_is_down(tmp_path: Path) -> None:
    original, copy = (f"127.0.0.1:{port}" for port in free_ports(2))
    async with a_master(tmp_path / "original", listen=original) as api:
        first = (await api.call("GET", "/api/v1/cluster"))[1]["node"]
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    async with a_master(tmp_path / "original", listen=original):
        with pytest.raises(PistageError, match=f"the master at http://{original} has the same id"):
            async with a_master(tmp_path / "copy", listen=copy):
                pass
    async with a_master(tmp_path / "copy", listen=copy) as api:  # without the original, this counts as a move
        assert (await api.call("GET", "/api/v1/cluster"))[1]["node"] == first


@asynccontextmanager
async def one_that_says(hello: PeerHello, port: int) -> AsyncIterator[None]:
    """Run a fake master that only responds to the hello request."""

    async def introduce(request: web.Request) -> web.Response:
        return web.Response(body=pack_hello(hello))

    async with listening([("GET", HELLO_PATH, introduce)], [], "127.0.0.1", port):
        yield


async def test_a_master_with_another_cluster_key_stops_before_it_joins(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    hello = PeerHello(
        node_id="m1", group_id="g", url=url, version="1", command_version=1, founders={}, cluster_keys=("theirs",)
    )
    own = make_key_file(tmp_path / "key").fingerprint
    (tmp_path / "m").mkdir()
    recovery.join(tmp_path / "m", recovery.GroupDescription(group_id="g", members={"m1": url}), is_replaced=False)
    async with one_that_says(hello, port), asyncio.timeout(60):
        with pytest.raises(PistageError, match=f"{url} has the cluster key theirs, and cluster_key_file has {own}"):
            async with a_master(tmp_path / "m", peers=(url,), cluster_key_file=tmp_path / "key"):
                await asyncio.Event().wait()


async def test_a_copied_master_started_first_stops_when_the_original_starts(tmp_path: Path) -> None:
    original, copy = free_ports(2)
    async with a_master(tmp_path, listen=f"127.0.0.1:{original}") as api:
        hello = replace(api.master.context.peers.hello(), incarnation="another")  # type: ignore[attr-defined]
    started = False
    with pytest.raises(PistageError, match="has the same id"):
        async with a_master(tmp_path, listen=f"127.0.0.1:{copy}"):
            started = True
            async with one_that_says(hello, original):
                await asyncio.Event().wait()
    assert started
    async with one_that_says(hello, original):
        with pytest.raises(PistageError, match="has the same id"):
            async with a_master(tmp_path, listen=f"127.0.0.1:{copy}"):
                pass


def are_registered_at(masters: Sequence[Master], ports: Sequence[int]) -> bool:
    urls = {f"http://127.0.0.1:{port}" for port in ports}
    return all({one.url for one in master.context.members.registered.values()} == urls for master in masters)


async def test_moved_masters_find_each_other_through_configured_peers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.consensus.members._ASK_EVERY_S", 0.5)
    ports = free_ports(6)
    before, after = ports[:3], ports[3:]
    async with masters_at(tmp_path, before) as masters:
        await eventually(lambda: are_registered_at(masters, before))
    async with masters_at(tmp_path, after) as masters:
        await eventually(lambda: are_registered_at(masters, after))


async def test_second_master_joins_a_cluster_whose_log_began_in_an_earlier_release(tmp_path: Path) -> None:
    """The log has a `CreateToken` of 0.3.0, which gives another result and so another digest if it is replayed."""
    with tarfile.open(RELEASED / "data-a0cac2ee.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    [state] = tmp_path.glob("*/state/*/state.db")
    settings: dict[str, Any] = {"cluster_key_file": next(tmp_path.glob("*key"), None), "election_timeout": 0.5}
    first_at, second_at = (f"127.0.0.1:{port}" for port in free_ports(2))
    async with (
        a_master(state.parents[2], listen=first_at, **settings) as first,
        a_master(tmp_path / "second", listen=second_at, peers=(first.url,), rejoin=True, **settings) as second,
    ):
        old, new = (api.master.context.replica for api in (first, second))  # type: ignore[attr-defined]
        await eventually(lambda: len(new.membership.voters) == 2 and new.node.digests.same_at > 0)
        assert (old.node.log.base.index, new.node.log.base.index > 0) == (0, True)
