"""A fake master for agent tests: speaks the session protocol, records what it receives and sends what the test asks
for.
"""

import asyncio
import base64
import hashlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from aiohttp import WSMsgType, web

from pistage import wire
from pistage.client.shells.connection import ShellConnection
from pistage.client.shells.session import ShellSession, started_session
from pistage.core import limits
from pistage.core.commands import ArtifactStored, AttemptEvent, Finished, StepFinished, StepHeld, StepStarted
from pistage.core.model import AgentInfo, HoldOutcome
from pistage.core.plans.plan import Block, Context, Network, Node, Program, Step, Task, Volume
from pistage.errors import Code, PistageError
from pistage.wire.git import CHECKOUT_PATH, CheckoutAccess
from pistage.wire.orphans import ORPHANS_PATH, WorkOwners
from pistage.wire.shells import AGENT_SHELLS_PATH, ShellAnswer
from pistage.wire.stored_files import pack_fields, unpack_fields
from tests.support.agent.fake_files import FakeFiles
from tests.support.agent.fake_log_store import FakeStore

TOKEN = "a-token-of-the-cluster"
WAIT_S = 300.0


@dataclass
class FakeMaster:
    """A fake master. Like a real one, it appends log output only if it continues the stored stream."""

    cluster_id: str = field(default_factory=wire.new_id)
    lease_s: float = 240.0
    events: list[AttemptEvent] = field(default_factory=list)
    store: FakeStore = field(default_factory=FakeStore)
    files: FakeFiles = field(default_factory=FakeFiles)
    codecs: tuple[int, ...] = (0,)  # the supported codecs
    codecs_seen: set[int] = field(default_factory=set)  # codecs of the received frames
    hellos: list[wire.Hello] = field(default_factory=list)
    unwanted: set[str] = field(default_factory=set)
    refused: set[str] = field(default_factory=set)
    orphans: set[str] = field(default_factory=set)  # ids of attempts, and of runs
    live_runs: list[str] = field(default_factory=list)
    log_refusal: wire.OutputRefused | None = None
    redirect_to: str = ""
    is_discarding: bool = False  # receive without responding
    has_no_quorum: bool = False  # respond to everything except heartbeats
    taken_id: str = ""  # an id that another agent uses
    is_left: bool = False  # the agent has announced that it accepts no new tasks
    sockets: list[web.WebSocketResponse] = field(default_factory=list)
    strangers: int = 0  # requests without the token
    url: str = ""
    access: CheckoutAccess | None = None  # for every checkout
    _changed: asyncio.Event = field(default_factory=asyncio.Event)
    _runner: web.AppRunner | None = None
    _fence: int = 0
    _shells: dict[str, web.WebSocketResponse] = field(default_factory=dict)

    async def start(self, port: int = 0) -> None:
        app = web.Application(client_max_size=limits.BLOCK_BYTES_MAX + 1)
        app.add_routes(self.files.routes())
        self.files.changed = self._changed.set
        app.router.add_get("/agent/v1/session", self._serve)
        app.router.add_get(AGENT_SHELLS_PATH + "{id}", self._take_shell)
        app.router.add_post(ORPHANS_PATH, self._tell_orphans)
        app.router.add_post(CHECKOUT_PATH, self._give_access)
        self._runner = web.AppRunner(app, shutdown_timeout=0.1)
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", port)
        await site.start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"

    async def stop(self) -> None:
        await self.hang_up()
        if self._runner:
            await self._runner.cleanup()

    async def hang_up(self) -> None:
        closing, self.sockets = self.sockets, []  # an agent reconnects at once, and that connection stays
        for socket in closing:
            await socket.close()

    async def _tell_orphans(self, request: web.Request) -> web.Response:
        asked = unpack_fields(WorkOwners, await request.read()).owners
        found = tuple(one for one in asked if (one.attempt_id or one.run_id) in self.orphans)
        return web.Response(body=pack_fields(WorkOwners(owners=found)))

    async def _give_access(self, _: web.Request) -> web.Response:
        return web.Response(body=pack_fields(self.access))

    async def _take_shell(self, request: web.Request) -> web.WebSocketResponse:
        socket, shell_id = web.WebSocketResponse(compress=False), request.match_info["id"]
        await socket.prepare(request)
        self._shells[shell_id] = socket
        self._changed.set()
        await self.until(lambda: shell_id not in self._shells)
        return socket

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        if request.headers.get("Authorization") != f"Bearer {TOKEN}":
            self.strangers += 1
            self._changed.set()
            raise web.HTTPUnauthorized
        if self.redirect_to:
            raise web.HTTPTemporaryRedirect(f"{self.redirect_to}/agent/v1/session")
        socket = web.WebSocketResponse(max_msg_size=limits.SESSION_MESSAGE_BYTES_MAX)
        await socket.prepare(request)
        hello = wire.unpack_message(await socket.receive_bytes())
        assert isinstance(hello, wire.Hello)
        self.hellos.append(hello)
        if hello.info.id == self.taken_id:
            await socket.send_bytes(wire.pack_message(wire.Goodbye(reason="it is a copy", is_taken=True)))
            return socket
        await self._welcome(socket, hello)
        self.sockets.append(socket)
        self._changed.set()
        async for frame in socket:
            if frame.type is WSMsgType.BINARY and not self.is_discarding:
                if (packed := wire.unpack_value(frame.data))[0] == "log":
                    self.codecs_seen.add(packed[6])
                await self._hear(socket, wire.unpack_message(frame.data))
                self._changed.set()
        if socket in self.sockets:
            self.sockets.remove(socket)
        return socket

    async def _welcome(self, socket: web.WebSocketResponse, hello: wire.Hello) -> None:
        verdicts = tuple(
            wire.HeldVerdict(attempt_id=held.attempt_id, is_kept=held.attempt_id not in self.unwanted)
            for held in hello.held
        )
        # An agent disconnects after three unanswered heartbeats, and messages sent then are lost. A busy machine can
        # block the shared event loop for seconds, so heartbeats are rare unless a test is about leases.
        heartbeat_s = max(0.5, self.lease_s / 12)
        welcome = wire.Welcome(
            cluster_id=self.cluster_id,
            epoch=len(self.hellos),
            heartbeat_s=heartbeat_s,
            lease_s=self.lease_s,
            codecs=self.codecs,
            verdicts=verdicts,
            live_runs=tuple(self.live_runs),
        )
        await socket.send_bytes(wire.pack_message(welcome))

    async def _hear(self, socket: web.WebSocketResponse, message: wire.ToMaster | wire.ToAgent) -> None:
        answer: wire.ToAgent | None = None
        match message:
            case wire.AgentHeartbeat() if self.has_no_quorum:
                answer = wire.Reported(number=0)  # any message keeps the agent connected
            case wire.Leaving():
                self.is_left = True
            case wire.AgentHeartbeat(number=number):
                answer = wire.HeartbeatAck(number=number)
            case wire.EventReport(number=number, events=events):
                for event in events:
                    if event not in self.events:
                        self.files.hear(event)
                        self.events.append(event)
                refused = tuple({event.attempt_id for event in events} & self.refused)
                answer = wire.Reported(number=number, refused=refused)
            case wire.OutputFrame() | wire.OutputGap():
                answer = self._append(message)
        if answer:
            with suppress(ConnectionResetError):  # the agent was killed, or has hung up
                await socket.send_bytes(wire.pack_message(answer))

    def _append(self, frame: wire.OutputFrame | wire.OutputGap) -> wire.ToAgent:
        if self.log_refusal:
            return wire.OutputRefused(
                attempt_id=frame.attempt_id,
                step=frame.step,
                stream=frame.stream,
                reason=self.log_refusal.reason,
                is_final=self.log_refusal.is_final,
            )
        assert len(frame.data) <= limits.FRAME_BYTES_MAX
        return self.store.append(frame)

    # --- the interface for tests ----------------------------------------------------------------------------

    async def send(self, message: wire.ToAgent) -> None:
        await self.until(lambda: bool(self.sockets))
        await self.sockets[-1].send_bytes(wire.pack_message(message))

    async def until(self, claim: Callable[[], bool], timeout_s: float = WAIT_S) -> None:
        """Wait until `claim` is true, checking after each received message and ten times a second."""
        async with asyncio.timeout(timeout_s):
            while not claim():
                self._changed.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.1):
                        await self._changed.wait()

    async def assign(self, task: Task, **fields: object) -> wire.Assign:
        self._fence += 1
        assign = an_assign(task, **({"fence": self._fence, "cluster_id": self.cluster_id} | fields))
        self.live_runs.append(assign.run_id)
        # With a slow engine, an agent connects while it is still starting, and again when it is ready.
        await self.until(lambda: bool(self.sockets) and self.hellos[-1].refusal != wire.STARTING)
        await self.send(assign)
        return assign

    @asynccontextmanager
    async def shell(
        self, assign: wire.Assign, *words: str, step: str = "1", terminal: wire.ShellTerminal | None = None
    ) -> AsyncIterator[ShellSession]:
        """Open a debug shell in a step, once the step has started."""
        order = wire.OpenShell(
            shell_id=wire.new_id(), attempt_id=assign.attempt_id, step=step, by="ada", command=words, terminal=terminal
        )
        key = (assign.attempt_id, step)
        await self.until(lambda: key in [(e.attempt_id, e.step) for e in self.events if isinstance(e, StepStarted)])
        await self.send(order)
        await self.until(lambda: order.shell_id in self._shells)
        line = ShellConnection(self._shells[order.shell_id], ShellAnswer, PistageError(Code.UNAVAILABLE, "hung up"))
        try:
            async with started_session(line, {}) as session:
                yield session
        finally:
            del self._shells[order.shell_id]

    async def finished(self, assign: wire.Assign, timeout_s: float = WAIT_S) -> Finished:
        await self.until(lambda: self.end_of(assign) is not None, timeout_s)
        end = self.end_of(assign)
        assert end is not None
        return end

    async def run(self, task: Task, **fields: object) -> Finished:
        return await self.finished(await self.assign(task, **fields))

    async def held(self, assign: wire.Assign, number: int = 1) -> StepHeld:
        """Wait until the attempt pauses for debugging for the `number`th time."""

        def holds() -> list[StepHeld]:
            return [e for e in self.events if isinstance(e, StepHeld) and e.attempt_id == assign.attempt_id]

        await self.until(lambda: len(holds()) >= number or self.end_of(assign) is not None)
        assert len(holds()) >= number, self.end_of(assign)
        return holds()[number - 1]

    async def end_hold(self, held: StepHeld, outcome: HoldOutcome = HoldOutcome.RESUMED) -> None:
        await self.send(wire.EndHold(attempt_id=held.attempt_id, number=held.number, outcome=outcome, by="ada"))

    def end_of(self, assign: wire.Assign) -> Finished | None:
        own = (e for e in self.events if isinstance(e, Finished) and e.attempt_id == assign.attempt_id)
        return next(own, None)

    def heard_of(self, assign: wire.Assign) -> bool:
        return any(event.attempt_id == assign.attempt_id for event in self.events)

    def artifacts_of(self, attempt_id: str) -> dict[str, ArtifactStored]:
        """Return the attempt's newest artifact of each name."""
        return {e.name: e for e in self.events if isinstance(e, ArtifactStored) and e.attempt_id == attempt_id}

    def steps_of(self, attempt_id: str) -> dict[str, StepFinished]:
        return {e.step: e for e in self.events if isinstance(e, StepFinished) and e.attempt_id == attempt_id}

    def heard(self, kind: type[AttemptEvent], step: str = "1") -> bool:
        return any(isinstance(event, kind) and getattr(event, "step", step) == step for event in self.events)

    def stdout(self, attempt_id: str, step: str = "1") -> bytes:
        return bytes(self.store.streams[attempt_id, step, 1].kept)

    def stderr(self, attempt_id: str, step: str = "1") -> bytes:
        return bytes(self.store.streams[attempt_id, step, 2].kept)

    def gaps(self, attempt_id: str, step: str = "1", stream: int = 1) -> list[tuple[wire.GapReason, int, int]]:
        """Return the reason, offset and length of each gap in a log stream."""
        return self.store.streams[attempt_id, step, stream].gaps

    def check_output(self, attempt_id: str) -> None:
        """Assert that each step's log is complete, according to the step's own final report."""
        for step, event in self.steps_of(attempt_id).items():
            for number, end in ((1, event.stdout), (2, event.stderr)):
                if end is not None:
                    stream = self.store.streams[attempt_id, step, number]
                    told = (stream.end, stream.missing, hashlib.sha256(stream.kept).hexdigest())
                    assert told == (end.length, end.missing, end.sha256)
                    assert not stream.missing


@asynccontextmanager
async def fake_master() -> AsyncIterator[FakeMaster]:
    master = FakeMaster()
    await master.start()
    try:
        yield master
    finally:
        await master.stop()


# --- tasks ---------------------------------------------------------------------------------------------------


def script(text: str, *, id: str = "1", context: str = "c1", **fields: object) -> Step:
    return Step(id=id, name=id, context=context, script=text, **fields)  # type: ignore[arg-type]


def program(text: str, *args: str, language: str = "sh", stdin: bytes = b"", id: str = "1", **fields: object) -> Step:
    made = Program(
        language=language,
        text=text,
        ending=f".{language}",
        command=(language,),
        args=args,
        stdin=base64.b64encode(stdin).decode(),
    )
    return Step(id=id, name=id, context="c1", program=made, **fields)  # type: ignore[arg-type]


def task(*children: Node, image: str = "busybox", **fields: object) -> Task:
    """Build a task that runs these steps in order, with `image` for each context that they name."""
    body = Block(kind="sequence", children=children)
    bare = Task(name="a task", body=body, contexts=())
    names = dict.fromkeys(step.context for step in bare.steps())
    contexts = tuple(Context(id=name, image=image) for name in names)
    values: dict[str, object] = {"name": "a task", "body": body, "contexts": contexts} | fields
    return Task(**values)  # type: ignore[arg-type]


def an_assign(task: Task, **fields: object) -> wire.Assign:
    values: dict[str, object] = {
        "attempt_id": wire.new_id(),
        "fence": 1,
        "run_id": wire.new_id(),
        "run_number": 7,
        "run_name": "a run",
        "number": 1,
        "cluster_id": wire.new_id(),
        "task": task,
    } | fields
    return wire.Assign(**values)  # type: ignore[arg-type]


def network(name: str) -> Network:
    return Network(name=name)


def volume(name: str) -> Volume:
    return Volume(name=name)


def info_of(master: FakeMaster) -> AgentInfo:
    return master.hellos[-1].info
