"""Bootstraps a Raft cluster: the initial masters ("founders") exchange ids and start with the same membership.

A master with an empty data directory is a founder only if none of its configured peers belongs to a cluster yet. A
voter that lost its data could vote twice in a term (§4.4 of Ongaro's dissertation), so it must join under a new id
instead.

A master introduces itself with a handshake message, its "hello". The hello's `group_id` identifies the Raft group, and
is empty while the master belongs to no cluster.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
from aiohttp import web
from yarl import URL

from pistage import platforms, raft, wire
from pistage.background import finish_even_if_cancelled
from pistage.client.tls import system_tls_context
from pistage.config.addresses import split_address
from pistage.config.services import MasterConfig
from pistage.core import ids
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.consensus.handshake import HELLO_PATH, fetch_hello, hello_of, key_mismatch_error
from pistage.master.consensus.raft_log import Identity, RaftLog
from pistage.master.state.checksums import damaged
from pistage.master.state.directories import sync_directory
from pistage.master.state.layout import MasterPath
from pistage.master.web import http
from pistage.master.web.authentication import require_token
from pistage.master.web.credentials import headers_of_master
from pistage.master.web.server import PortTls, listening
from pistage.value import Frozen, Hidden
from pistage.wire.peers import PeerHello, pack_hello

log = logging.getLogger(__name__)

_ASK_EVERY_S = 0.3
_REMIND_EVERY = 30  # polling rounds between log messages


class Founder(Frozen):
    """The bootstrap settings of one of a cluster's initial masters.

    `peers` holds the URLs of all initial masters, including this one.
    """

    data_dir: Path
    listen: tuple[str, int]
    url: str
    peers: tuple[str, ...]
    token: str | None
    port_tls: PortTls | None = None
    tls: ssl.SSLContext | None = None  # for connections to the other masters
    cluster_keys: tuple[str, ...] = ()  # fingerprints
    key_proofs: Hidden[tuple[str, ...]] = ()
    may_join: bool = False  # whether to join a cluster that the peers have already formed


def advertised_url(settings: MasterConfig) -> str:
    """Return the URL at which others reach this master. Its port is 0 if the OS is to choose one."""
    if settings.advertise:
        return _master_url(settings, "advertise", settings.advertise)
    host, port = split_address(settings.listen)
    if host in {"0.0.0.0", "::"} and settings.peers:
        raise PistageError(
            Code.USAGE,
            f"listen: the other masters cannot reach the address {settings.listen}",
            hint="set advertise to the URL at which they can reach it",
        )
    if host in {"0.0.0.0", "localhost"}:
        shown = "127.0.0.1"
    elif ":" in host:
        shown = f"[{host}]"
    else:
        shown = host
    return f"{'https' if settings.tls == 'on' else 'http'}://{shown}:{port}"


def _master_url(settings: MasterConfig, key: str, text: str) -> str:
    """Validate and normalize a master's URL, because URLs are compared as strings.

    With `tls: on`, an http URL is changed to https.
    """
    try:
        url = URL(text)
        host = (url.host or "").encode("idna")
    except ValueError:
        host = b""
    if not host or url.scheme not in {"http", "https"} or url.path not in {"", "/"} or url.query_string:
        raise PistageError(
            Code.USAGE, f"{key}: expected the URL of a master, got {text!r}", hint="for example http://10.0.0.1:8470"
        )
    needs_https = url.scheme == "http" and settings.tls == "on"
    return text.rstrip("/").replace("http", "https", 1) if needs_https else text.rstrip("/")


def peer_urls(settings: MasterConfig) -> frozenset[str]:
    """Return the normalized URLs in `peers`. Raise `PistageError` (`usage`) for an invalid one."""
    return frozenset(_master_url(settings, "peers", peer) for peer in settings.peers)


def founder_of(
    settings: MasterConfig, token: str | None, port_tls: PortTls | None = None, tls: ssl.SSLContext | None = None
) -> Founder:
    """Return the settings that this master needs to form a new cluster, such as its own and its peers' URLs.

    Raises PistageError `usage` if the master's configuration is inconsistent.
    """
    url = advertised_url(settings)
    peers = tuple(sorted({*peer_urls(settings), url}))
    # `bootstrap_expect` is checked only before bootstrap, because `peers` may change later to add masters.
    is_founded = exists(MasterPath.RAFT_LOG.within(settings.data_dir))
    if not is_founded and settings.bootstrap_expect not in (None, len(peers)):
        raise PistageError(
            Code.USAGE,
            f"bootstrap_expect is {settings.bootstrap_expect}, but with this master ({url}) peers names {len(peers)}:"
            f" {', '.join(peers)}",
            hint="list every initial master in peers, and set advertise if the others know this master by another URL",
        )
    return Founder(
        data_dir=settings.data_dir,
        listen=split_address(settings.listen),
        url=url,
        peers=peers,
        token=token,
        port_tls=port_tls,
        tls=tls,
        may_join=settings.rejoin,
    )


async def open_log(founder: Founder, on_waiting: Callable[[], None] = lambda: None) -> RaftLog:
    """Open the master's Raft log. If there is none, first bootstrap the cluster, which waits for the peers.

    `on_waiting` is called when that wait begins.

    Raise `PistageError`: `storage` if the log is corrupt, or `conflict` if the peers already form a cluster that this
    master may not join.
    """
    path = MasterPath.RAFT_LOG.within(founder.data_dir)
    id_path = MasterPath.FOUNDER_ID.within(founder.data_dir)
    if not exists(path):
        # These files exist only alongside a Raft log. If one is there, the log was lost and this master is not new.
        states = (entry.within(founder.data_dir) for entry in (MasterPath.STATE, MasterPath.SNAPSHOTS))
        for leftover in (path.with_suffix(".mark"), *states):
            if exists(leftover):
                raise damaged(path, f"it is missing, but {leftover} exists")
        _refuse_data_without_state(founder.data_dir)
        identity = await _found_group(founder, id_path, on_waiting)
        is_founder = identity.node_id in identity.founders  # otherwise it cannot vote until the leader promotes it
        base = raft.Base(config=raft.Membership(voters=tuple(identity.founders))) if is_founder else raft.Base()
        await asyncio.to_thread(RaftLog.create, path, identity, base)
    # From here on, this master may vote. Delete the saved node id, so that it is never reused without this Raft log.
    id_path.unlink(missing_ok=True)
    opening = asyncio.get_running_loop().run_in_executor(None, RaftLog, path)
    return await finish_even_if_cancelled(opening, discard=RaftLog.close)


def _refuse_data_without_state(data_dir: Path) -> None:
    """Raise if the data directory has logs or artifacts but no state, because a new cluster would delete them."""
    output = MasterPath.OUTPUT.within(data_dir)
    blocks = MasterPath.BLOCKS.within(data_dir)
    found = next(output.glob("*/index"), None) or next(blocks.glob("??/*"), None)
    if found is not None:
        directory = found.parent.parent  # `output` or `blocks`
        raise PistageError(
            Code.CONFLICT,
            f"{data_dir} has no master state, but has a cluster's {directory.name}/ directory",
            hint="run `pistage cluster restore` or `pistage cluster join` first; for a new cluster, move logs/ and"
            " files/ away",
        )


async def _found_group(founder: Founder, id_path: Path, on_waiting: Callable[[], None]) -> Identity:
    """Form a Raft group with the peers, or adopt the one that they have formed, and return this master's identity.

    Until then, this master's handshake has the `group_id` "", which means that it belongs to no cluster yet.
    """
    if len(founder.peers) <= 1:
        node_id = wire.new_id()
        return Identity(node_id=node_id, group_id=wire.new_id(), founders={node_id: founder.url})
    node_id = _candidate_id(id_path)
    ours = Identity(node_id=node_id, group_id="", founders={})
    hello = hello_of(ours, founder.url, founder.peers, cluster_keys=founder.cluster_keys)
    headers = headers_of_master(founder.token, founder.key_proofs)
    tls = founder.tls or system_tls_context()
    async with (
        _placeholder_server(founder, hello),
        aiohttp.ClientSession(headers=headers, connector=aiohttp.TCPConnector(ssl=tls)) as session,
    ):
        on_waiting()
        return await _agree_on_founders(founder, hello, session)


def _candidate_id(path: Path) -> str:
    """Return this master's node id for bootstrap, creating it if necessary.

    It is stored on disk, because the peers may form the cluster with it while this master restarts.
    """
    if exists(path):
        saved = path.read_text(encoding="ascii").strip()
        if ids.is_id(saved):
            return saved
    made = wire.new_id()
    with path.open("w", encoding="ascii") as file:
        file.write(made + "\n")
        file.flush()
        platforms.sync_file(file.fileno())  # the peers may rely on it at once
    sync_directory(path.parent)
    return made


async def _agree_on_founders(founder: Founder, hello: PeerHello, session: aiohttp.ClientSession) -> Identity:
    """Poll the peers until one of them reports a cluster, or until all have responded and so can form one."""
    others = [url for url in founder.peers if url != founder.url]
    rounds = 0
    while True:
        answers = await asyncio.gather(*(_fetch_founder(session, url, hello) for url in others))
        known = {url: one for url, one in zip(others, answers, strict=True) if isinstance(one, PeerHello)}
        identity = _group_of_another_founder(founder, hello, known)
        if identity is None:
            identity = _group_of_all_founders(founder, hello, known)
        if identity is not None:
            if identity.node_id in identity.founders:
                log.info("cluster bootstrapped with masters: %s", ", ".join(sorted(identity.founders.values())))
            else:
                log.warning("%s has no master data; joining the peers' cluster as a new member", founder.data_dir)
            return identity
        if rounds % _REMIND_EVERY == 0:
            missing = "; ".join(str(one) for one in answers if isinstance(one, PistageError))
            here = len(known) + 1
            log.info(
                "waiting for the other initial masters: %d of %d have started; %s", here, len(founder.peers), missing
            )
        rounds += 1
        await asyncio.sleep(_ASK_EVERY_S)


async def _fetch_founder(session: aiohttp.ClientSession, url: str, ours: PeerHello) -> PeerHello | PistageError:
    """Fetch the handshake message of another master, while the initial masters are forming a cluster.

    If the request fails, or the two masters have different cluster keys, the error is returned instead of raised. A key
    mismatch must not stop this master, because the wrong key may be on either side.
    """
    theirs = await fetch_hello(session, url)
    if isinstance(theirs, PistageError):
        return theirs
    mismatch = key_mismatch_error(ours, theirs)
    return theirs if mismatch is None else mismatch


def _group_of_another_founder(founder: Founder, hello: PeerHello, known: Mapping[str, PeerHello]) -> Identity | None:
    """Adopt the cluster that a peer has already formed, while this master is starting for the first time.

    Returns this master's identity in that cluster, or None if no peer has formed a cluster. Raises PistageError
    `conflict` unless this master is one of the cluster's initial members or is allowed to join it.
    """
    group_ids = {one.group_id for one in known.values() if one.group_id}
    if founder.may_join and len(group_ids) > 1:
        raise PistageError(
            Code.CONFLICT,
            f"the peers belong to different clusters: {', '.join(sorted(known))}",
            hint="list the masters of only one cluster in peers",
        )
    for url, one in known.items():
        if not one.group_id:  # this peer has not formed a cluster yet
            continue
        if founder.may_join or hello.node_id in one.founders:
            return Identity(node_id=hello.node_id, group_id=one.group_id, founders=one.founders)
        raise PistageError(
            Code.CONFLICT,
            f"{founder.data_dir} has no master state, but {url} already belongs to a cluster",
            hint="to add a new master, or one that lost its data, run `pistage cluster join` with its"
            " configuration; then start it again",
        )
    return None


def _group_of_all_founders(founder: Founder, hello: PeerHello, known: Mapping[str, PeerHello]) -> Identity | None:
    """Return this master's identity in a new cluster, or None until all founders have responded.

    Raise `PistageError` if their `peers` settings differ.
    """
    if len(known) < len(founder.peers) - 1:
        return None
    for url, one in known.items():
        if one.peers != founder.peers:
            raise PistageError(
                Code.CONFLICT,
                f"{url} is configured with other peers: {', '.join(one.peers)}",
                hint="peers must be the same in the configuration of every master",
            )
    founders = {one.node_id: one.url for one in (hello, *known.values())}
    if len(founders) != len(founder.peers):
        raise PistageError(
            Code.CONFLICT, "two of the URLs in peers lead to the same master", hint="name each master once"
        )
    # Derive the group's id from its members, so that all founders compute the same id without another exchange.
    listed = "\n".join(f"{node_id} {url}" for node_id, url in sorted(founders.items()))
    # An id normally consists of a timestamp and ten random bytes. Here these are 0 and the start of a hash.
    group_id = ids.make_id(0, hashlib.sha256(listed.encode()).digest()[:10])
    return Identity(node_id=hello.node_id, group_id=group_id, founders=founders)


@asynccontextmanager
async def _placeholder_server(founder: Founder, hello: PeerHello) -> AsyncIterator[None]:
    """Run a temporary HTTP server on the master's port while the cluster is being formed.

    It serves the handshake message to other masters, and responds to clients with the error `unavailable`.
    """

    async def introduce(request: web.Request) -> web.Response:
        return web.Response(body=pack_hello(hello), content_type="application/octet-stream")

    async def live(request: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def wait(request: web.Request) -> web.Response:
        raise PistageError(
            Code.UNAVAILABLE,
            f"this master waits for the other initial masters of its cluster: {', '.join(founder.peers)}",
            hint="start them",
        )

    routes = [("GET", HELLO_PATH, introduce), ("GET", "/livez", live), ("*", "/{path:.*}", wait)]
    async with listening(
        routes, [http.explain_errors, require_token(founder.token)], *founder.listen, founder.port_tls
    ):
        yield
