"""Network links between masters: an unreachable peer, an invalid URL or a malformed message never stops the local
master.
"""

import asyncio
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from pistage import wire
from pistage.background import running
from pistage.client.tls import cluster_tls_context
from pistage.core import codec
from pistage.core.clocks import ClockReading
from pistage.errors import PistageError
from pistage.master.consensus import handshake as hellos
from pistage.master.consensus.handshake import HELLO_PATH
from pistage.master.consensus.peers import SNAPSHOT_PATH, STREAM_PATH, Peers
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.state import snapshots
from pistage.master.tls.certificates import read_authorities
from pistage.raft.messages import Vote
from pistage.wire import clock
from pistage.wire.peers import PeerHello, pack_hello, pack_peer_message, unpack_hello
from tests.support.master.consensus.replicas import eventually
from tests.support.master.fakes import a_master
from tests.support.master.state.manifests import manifest_of

NO_HOSTS = ["http://host..lan:8470", f"http://{'a' * 64}.lan:8470", "http://[::", "http://h:99999", "nothing", ""]


def a_hello(node_id: str = "m1", url: str = "http://127.0.0.1:1") -> PeerHello:
    return PeerHello(node_id=node_id, group_id="g", url=url, version="1", command_version=1, founders={})


@pytest.mark.parametrize("url", NO_HOSTS)
async def test_an_invalid_url_of_one_master_does_not_stop_the_others(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    peers = Peers(a_hello, None)
    async with running(peers.serve()):
        await asyncio.sleep(0)
        peers.learn_urls({"m2": url or "http://"})
        peers.connect(["m2"])
        await eventually(lambda: "no link to master=m2" in caplog.text)
        assert isinstance(await hellos.fetch_hello(peers.http, url), PistageError)
        with pytest.raises(PistageError):
            await peers.fetch_snapshot("m2", 1, Path("nowhere"))


async def test_download_outlasts_a_silent_master_and_fetches_only_missing_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    parts = [bytes([n]) * snapshots.PART_BYTES for n in range(3)]
    (tmp_path / "source").write_bytes(b"".join(parts))
    (tmp_path / "state.db").write_bytes(parts[0] + bytes(snapshots.PART_BYTES) + parts[2] + b"surplus")
    manifest = codec.to_jsonable(snapshots.Manifest, manifest_of(tmp_path / "source", 7))
    answers, fetched = [None, {"done_bytes": 1, "total_bytes": 2}], set()

    async def offer(request: web.Request) -> web.Response:
        if (answer := answers.pop(0) if answers else manifest) is None:  # as earlier releases do while they copy
            monkeypatch.undo()
            await asyncio.Event().wait()
        return web.json_response(answer)

    async def part(request: web.Request) -> web.Response:
        fetched.add(number := int(request.query["part"]))
        return web.Response(body=parts[number])

    monkeypatch.setattr("pistage.master.consensus.peers._OFFER_SILENCE_S", 0.05)
    app = web.Application()
    app.add_routes([web.get(SNAPSHOT_PATH, offer), web.get(SNAPSHOT_PATH + "/7", part)])
    peers = Peers(a_hello, None)
    async with TestServer(app) as server, running(peers.serve()):
        await asyncio.sleep(0)
        peers.learn_urls({"m2": f"http://127.0.0.1:{server.port}"})
        await peers.fetch_snapshot("m2", 1, tmp_path / "state.db")
    assert ((tmp_path / "state.db").read_bytes() == b"".join(parts), fetched) == (True, {1})


async def test_a_snapshot_manifest_that_is_not_text_fails_the_fetch(tmp_path: Path) -> None:
    async def garbage(request: web.Request) -> web.Response:
        return web.Response(body=b"\xff\xfe{")

    app = web.Application()
    app.router.add_get(SNAPSHOT_PATH, garbage)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        peers = Peers(a_hello, None)
        async with running(peers.serve()):
            await asyncio.sleep(0)
            peers.learn_urls({"m2": f"http://127.0.0.1:{runner.addresses[0][1]}"})
            with pytest.raises(PistageError):
                await peers.fetch_snapshot("m2", 1, tmp_path / "state.db")
    finally:
        await runner.cleanup()


async def test_malformed_message_closes_only_its_link(tmp_path: Path) -> None:
    async with a_master(tmp_path, token=None) as api:
        replica = api.master.context.replica  # type: ignore[attr-defined]
        vote = Vote(src="m2", dst=replica.node_id, term=99, last_index=1, last_term=1)
        code, src, dst, _, *rest = wire.unpack_value(pack_peer_message(vote))
        for message in (b"\xc1", wire.pack_value([code, src, dst, "99", *rest]), pack_peer_message(vote)[:-1]):
            async with aiohttp.ClientSession() as session, session.ws_connect(api.url + STREAM_PATH) as stream:
                hello = PeerHello(
                    node_id="m2",
                    group_id=replica.identity.group_id,
                    url="http://127.0.0.1:1",
                    version="1",
                    command_version=1,
                    founders={},
                )
                await stream.send_bytes(pack_hello(hello))
                await stream.receive_bytes()
                await stream.send_bytes(message)
                assert (await stream.receive()).type is not aiohttp.WSMsgType.BINARY
        run = await api.submit()
        assert run["state"] == "queued"
        assert replica.term < 99


async def test_duplicate_member_id_is_reported_with_the_original_url(tmp_path: Path) -> None:
    """The first process responds at its URL.

    The second either has a copy of its data directory or is the first one after a restart.
    """
    living = ["i1"]

    async def introduce(request: web.Request) -> web.Response:
        return web.Response(body=pack_hello(replace(a_hello("m2"), incarnation=living[0])))

    app = web.Application()
    app.router.add_get(HELLO_PATH, introduce)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    try:
        async with a_master(tmp_path, token=None) as api, aiohttp.ClientSession() as session:
            group_id = api.master.context.replica.identity.group_id  # type: ignore[attr-defined]

            async def told(incarnation: str) -> str:
                async with session.ws_connect(api.url + STREAM_PATH) as stream:
                    hello = replace(a_hello("m2", url), group_id=group_id, incarnation=incarnation)
                    await stream.send_bytes(pack_hello(hello))
                    return unpack_hello(await stream.receive_bytes()).taken_by

            assert [await told("i1"), await told("i2"), await told("i1")] == ["", url, ""]
            living[0] = "i2"
            assert await told("i2") == ""
    finally:
        await runner.cleanup()


async def test_clocks_are_read_only_from_peers_that_support_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.consensus.peers._CLOCK_EVERY_S", 0.01)
    heard: list[ClockReading] = []
    async with a_master(tmp_path, token=None) as api:
        replica = api.master.context.replica  # type: ignore[attr-defined]
        peers = Peers(lambda: replace(a_hello(), group_id=replica.identity.group_id), None)
        peers.on_clock(lambda: heard.append(peers.clocks[replica.node_id]))
        async with running(peers.serve()):
            await asyncio.sleep(0)
            peers.learn_urls({replica.node_id: api.url})
            peers.connect([replica.node_id])
            await eventually(lambda: len(heard) > 3)
            assert all(abs(one.base_ms - clock.own_base_ms()) <= one.error_ms + 5 for one in heard)
            # An older master reports no clock, and would close the connection if it were asked for one.
            real = unpack_hello
            monkeypatch.setattr(
                "pistage.master.consensus.peers.unpack_hello", lambda raw: replace(real(raw), clock_ms=None)
            )
            peers.close_links_except(frozenset())
            await eventually(lambda: not peers._links)
            peers.connect([replica.node_id])
            await eventually(lambda: peers._links[replica.node_id]._is_up)
            known = len(heard)
            await asyncio.sleep(0.05)
            assert len(heard) == known


async def test_peer_that_switched_to_tls_is_reached_at_its_old_url(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "m", token=None, tls="on", cluster_key_file=tmp_path / "key") as api:
        replica = api.master.context.replica  # type: ignore[attr-defined]
        hello = replace(a_hello(), group_id=replica.identity.group_id)
        peers = Peers(lambda: hello, None, cluster_tls_context(read_authorities(tmp_path / "key")))
        async with running(peers.serve()):
            await asyncio.sleep(0)
            peers.learn_urls({replica.node_id: api.url.replace("https://", "http://")})
            peers.connect([replica.node_id])
            await eventually(lambda: peers._links[replica.node_id]._is_up)


async def test_link_to_a_peer_with_another_cluster_key_logs_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    theirs = make_key_file(tmp_path / "key").fingerprint
    async with a_master(tmp_path / "m", token=None, cluster_key_file=tmp_path / "key") as api:
        replica = api.master.context.replica  # type: ignore[attr-defined]
        peers = Peers(lambda: replace(a_hello(), group_id=replica.identity.group_id, cluster_keys=("ours",)), None)
        async with running(peers.serve()):
            await asyncio.sleep(0)
            peers.learn_urls({replica.node_id: api.url})
            peers.connect([replica.node_id])
            await eventually(lambda: peers._links[replica.node_id]._is_up)
    assert f"has the cluster key {theirs}, and cluster_key_file has ours" in caplog.text


async def test_idle_link_to_a_removed_member_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    peers = Peers(a_hello, None)
    async with running(peers.serve()):
        await asyncio.sleep(0)
        peers.learn_urls({"m2": "http://127.0.0.1:1", "m3": "http://127.0.0.1:1"})
        peers.connect(["m2", "m3"])
        peers.connect(["m3"])  # m2 was removed, but there may still be messages for it
        assert peers._links.keys() == {"m2", "m3"}
        monkeypatch.setattr("pistage.master.consensus.peers._IDLE_S", 0.0)
        await asyncio.sleep(0.01)
        peers.connect(["m3"])
        assert peers._links.keys() == {"m3"}
