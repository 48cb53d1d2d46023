"""API routes that only other masters call: handshake, Raft messages, log replication, joining and snapshots."""

from __future__ import annotations

import asyncio

from aiohttp import web

from pistage.core import codec, limits, machine
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, Route, summary
from pistage.master.consensus.handshake import HELLO_PATH
from pistage.master.consensus.kept_log import pack_entries
from pistage.master.consensus.members import JOIN_PATH, Members
from pistage.master.consensus.peers import ENTRIES_PATH, SNAPSHOT_PATH, STREAM_PATH, Peers
from pistage.master.consensus.replica import Replica
from pistage.master.logins.sessions import USES_PATH, Logins
from pistage.master.logs.replication import BODY_BYTES_MAX, OUTPUT_PATH, OutputReplication
from pistage.master.state.checksums import DamagedError
from pistage.master.state.snapshots import Snapshots
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.value import Mutable, replace
from pistage.wire.log_replication import pack_copy_answer, unpack_copy_question
from pistage.wire.peers import pack_hello, unpack_hello

_PROGRESS_EVERY_S = 2.0
_FIRST_SCHEMA = 7  # schema of the first release, whose masters do not send their schema version


class PeerHandlers(Mutable, kw_only=False):
    """The routes under /raft/v1, with which masters communicate with each other."""

    replica: Replica
    peers: Peers
    members: Members
    snapshots: Snapshots
    logins: Logins
    replication: OutputReplication

    @Route("GET", HELLO_PATH, Permission.PEER, By.THIS_MASTER)
    @summary("Get this master's handshake: its id, Raft group and versions.")
    async def hello(self, request: web.Request) -> web.Response:
        replica = self.replica
        members = replica.membership.members if replica.leader is not None else ()
        hello = replace(self.peers.hello(), members=members)
        return web.Response(body=pack_hello(hello), content_type="application/octet-stream")

    @Route("GET", STREAM_PATH, Permission.PEER, By.THIS_MASTER)
    @summary("Accept a WebSocket from another master, which carries its handshake and then Raft messages in msgpack.")
    async def stream(self, request: web.Request) -> web.StreamResponse:
        return await self.peers.accept(request)

    @Route("POST", OUTPUT_PATH, Permission.PEER, By.THIS_MASTER)
    @summary("Replicate step logs for the leader: list the local logs, store a copy, or return logs that it lacks.")
    async def output(self, request: web.Request) -> web.Response:
        group_id, question = unpack_copy_question(await http.read_body(request, bytes_max=BODY_BYTES_MAX))
        if group_id != self.replica.identity.group_id:
            raise PistageError(Code.CONFLICT, "this master belongs to another cluster")
        answer = pack_copy_answer(await self.replication.answer(question))
        return web.Response(body=answer, content_type="application/octet-stream")

    @Route("POST", JOIN_PATH, Permission.PEER, By.LEADER)
    @summary("Add the master that sends this handshake to the cluster, as a learner that votes once it has caught up.")
    async def join(self, request: web.Request) -> web.Response:
        hello = unpack_hello(await http.read_body(request, bytes_max=limits.MIB))
        await self.members.join(hello)
        return http.answer({})

    @Route("POST", USES_PATH, Permission.PEER, By.THIS_MASTER)
    @summary("Record which browser sessions were recently used on another master.")
    async def note_logins(self, request: web.Request) -> web.Response:
        digests = codec.from_json(list[str], await http.read_body(request, bytes_max=limits.MIB))
        self.logins.note_used(digests)
        return http.answer({})

    @Route("GET", SNAPSHOT_PATH, Permission.PEER, By.THIS_MASTER, query="index receiver")
    @summary("""Show the manifest of a snapshot at ?index= or later, creating the snapshot if necessary. With the id of
    a master as ?receiver=, show the progress while it is created, and keep the entries after it.""")
    async def snapshot(self, request: web.Request) -> web.Response:
        index = http.number_in(request, "index", 0)
        if http.number_in(request, "schema", _FIRST_SCHEMA) < machine.SCHEMA:
            raise PistageError(
                Code.UNAVAILABLE, "the joining master is too old for this state", hint="upgrade it first"
            )
        replica = self.replica
        if replica.applied_index < index:
            raise PistageError(
                Code.UNAVAILABLE, f"this master is only at index {replica.applied_index}", hint="try again"
            )
        receiver = request.query.get("receiver", "")  # the id of the requesting master, if it sends one
        if receiver:
            # The receiver also downloads the Raft log entries after the snapshot. An older snapshot than the requested
            # one is therefore enough, as long as the entries after it are still kept.
            index = replica.keep_log_for(receiver)
        try:
            answer = await self.snapshots.prepare(
                replica.reader.path, index, f"master {receiver}", wait_s=_PROGRESS_EVERY_S if receiver else None
            )
        except DamagedError as error:
            replica.stop(error)  # a master with a damaged state cannot help others catch up, so it must not lead
            raise
        return http.answer(codec.to_jsonable(type(answer), answer))

    @Route("GET", ENTRIES_PATH, Permission.PEER, By.THIS_MASTER, query="after receiver")
    @summary("Download Raft log entries after the index ?after=, for the master ?receiver= that has its snapshot.")
    async def entries(self, request: web.Request) -> web.Response:
        after = http.number_in(request, "after", 0)
        receiver = request.query.get("receiver", "")
        self.snapshots.release(f"master {receiver}")
        self.replica.keep_log_for(receiver)
        body = pack_entries(await self.replica.load_entries(after))
        return web.Response(body=body, content_type="application/octet-stream")

    @Route("GET", SNAPSHOT_PATH + "/{index}", Permission.PEER, By.THIS_MASTER, query="part")
    @summary("Download the 1 MiB part of a snapshot with the number ?part=.")
    async def snapshot_part(self, request: web.Request) -> web.Response:
        index = request.match_info["index"]
        number = http.number_in(request, "part", 0, most=1 << 20)
        is_number = index.isascii() and index.isdigit()
        if not is_number or len(index) > 18:  # 18 digits always fit into a 64-bit integer
            raise PistageError(Code.USAGE, "expected the index of a snapshot")
        part = await asyncio.to_thread(self.snapshots.part, int(index), number)
        return web.Response(body=part, content_type="application/octet-stream")
