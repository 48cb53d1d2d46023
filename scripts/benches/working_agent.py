"""A simulated agent that asks of the masters all that a real one does, and starts no process.

It fetches secrets, files and caches, sends output, and stores artifacts and caches. A step prints as many lines, and
leaves as many bytes, as its variables LINES and BYTES say.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import json
import os
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from yarl import URL

from pistage import wire
from pistage.agent.files.requests import FileRequests
from pistage.agent.session.authentication import MasterAccess
from pistage.agent.session.connection import Send
from pistage.agent.session.master_calls import MasterCalls
from pistage.agent.session.reports import Reports
from pistage.core import commands as c
from pistage.core.features import Feature
from pistage.core.model import AgentInfo, Capacity, Result, State, StreamEnd
from pistage.core.plans.plan import Step
from pistage.wire.bundles import BundleEntry, BundleRoot, FileBlock, block_of, pack_entries, unpack_root
from pistage.wire.secrets import SECRETS_PATH, SecretsRequest
from pistage.wire.stored_files import CacheRequest, UploadRequest, pack_fields

_DONE = Result(state=State.SUCCEEDED, exit_code=0)
_INCARNATION = "only"
_WAIT_S = 600.0


class WorkingAgent:
    """One session with the leader; other requests go to the masters in turn."""

    def __init__(self, agent_id: str, urls: Sequence[str], access: MasterAccess, *, slots: int) -> None:
        capacity = Capacity(cpus_milli=1000 * slots, memory_bytes=slots << 30, slots=slots)
        self._info = AgentInfo(
            id=agent_id,
            name="working",
            incarnation=_INCARNATION,
            version="sim",
            runtimes=("docker",),
            capacity=capacity,
            features=tuple(Feature),
        )
        masters = itertools.cycle(map(URL, urls))
        self._access, self._calls = access, MasterCalls(lambda: [next(masters)], access)
        self._files = FileRequests(self._calls, wait_s=_WAIT_S)
        self._reports = Reports()
        self._is_taken: dict[str, asyncio.Future[bool]] = {}  # the output of each attempt
        self._released: dict[str, asyncio.Event] = defaultdict(asyncio.Event)  # by run

    async def run(self, leader: str) -> None:
        """Until cancelled. ConnectionError if the leader hangs up."""
        async with self._calls, self._access.http() as http, asyncio.TaskGroup() as group:
            socket = await http.ws_connect(leader + "/agent/v1/session", max_msg_size=8 << 20)

            async def send(message: wire.ToMaster) -> None:
                await socket.send_bytes(wire.pack_message(message))

            await send(wire.Hello(info=self._info))
            group.create_task(self._beat(send))
            group.create_task(self._reports.pump(send))
            async for frame in socket:
                match wire.unpack_message(frame.data):
                    case wire.Assign() as assign:
                        group.create_task(self._work(send, assign))
                    case wire.OutputAck() | wire.OutputRefused(is_final=False) as answer:
                        self._is_taken.pop(answer.attempt_id).set_result(isinstance(answer, wire.OutputAck))
                    case wire.Release(run_id=run_id):
                        self._released[run_id].set()
                    case wire.Reported(number=number, refused=[]):
                        self._reports.on_reported(number)
                    case wire.OutputRefused() | wire.Goodbye() | wire.Reported() as refusal:
                        raise ConnectionError(refusal)
            raise ConnectionError("the leader hung up")

    async def until_released(self, run_id: str) -> None:
        """Wait for the end of a run. Call it once for each."""
        await self._released[run_id].wait()
        del self._released[run_id]

    async def _beat(self, send: Send) -> None:
        for number in itertools.count(1):
            await send(wire.AgentHeartbeat(number=number))
            await asyncio.sleep(2)

    async def _work(self, send: Send, assign: wire.Assign) -> None:
        about: dict[str, Any] = {"attempt_id": assign.attempt_id, "fence": assign.fence}
        (step,) = assign.task.steps()
        now = about | {"at": wire.now_ms()}
        self._report(c.Accepted(**now, runtime="docker"), c.StepStarted(**now, step=step.id))
        if step.secrets:
            await self._calls.ask("POST", SECRETS_PATH, pack_fields(SecretsRequest(**about, incarnation=_INCARNATION)))
        for files in assign.files:
            await self._fetch(files.bundle)
        printed = await self._print(send, assign, step)
        size = int(step.env["BYTES"])
        events: list[c.AttemptEvent] = [c.StepFinished(**now, step=step.id, result=_DONE, stdout=printed)]
        if step.cache is not None:
            if found := await self._files.cache(CacheRequest(**about, key=step.cache.key, files_hash="")):
                await self._fetch(found.bundle)
            bundle = await self._store(UploadRequest(**about, size=size, files=1))
            events.append(c.CacheStored(**now, key=step.cache.key, files_hash="", bundle=bundle, files=1, size=size))
        for artifact in assign.task.artifacts:
            bundle = await self._store(UploadRequest(**about, size=size, files=1, artifact=artifact.name))
            events.append(c.ArtifactStored(**now, name=artifact.name, bundle=bundle, files=1, size=size))
        outputs = {output.name: assign.attempt_id for output in assign.task.outputs}
        self._report(*events, c.Finished(**now, result=_DONE, outputs=json.dumps(outputs)))

    def _report(self, *events: c.AttemptEvent) -> None:
        for event in events:
            self._reports.add(event)

    async def _print(self, send: Send, assign: wire.Assign, step: Step) -> StreamEnd:
        data = f"{assign.attempt_id}\n".encode() * int(step.env["LINES"])
        where: dict[str, Any] = {"attempt_id": assign.attempt_id, "step": step.id, "stream": 1, "offset": 0}
        while data:
            is_taken = self._is_taken[assign.attempt_id] = asyncio.get_running_loop().create_future()
            await send(wire.OutputFrame(**where, at=wire.now_ms(), data=data))
            if await is_taken:
                break
            await asyncio.sleep(1)  # the masters are slow
        return StreamEnd(length=len(data), sha256=hashlib.sha256(data).hexdigest())

    async def _fetch(self, bundle: str) -> None:
        root = unpack_root(await self._files.get(bundle))
        for block in (*root.entries, *root.contents):
            await self._files.get(block.name)

    async def _store(self, upload: UploadRequest) -> str:
        await self._files.announce(upload)
        contents = await self._put(os.urandom(upload.size))
        entries = await self._put(*pack_entries([BundleEntry(path="blob", size=upload.size)]))
        root = BundleRoot(contents=(contents,), entries=(entries,), files=1, size=upload.size)
        return (await self._put(root.pack())).name

    async def _put(self, data: bytes) -> FileBlock:
        block = block_of(data)
        if await self._files.missing([block]):
            await self._files.put(block, data)
        return block
