"""In-process Raft replicas, connected by links that a test can cut."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from pistage import raft
from pistage.background import run_in_thread
from pistage.core import commands as c
from pistage.errors import Code, PistageError
from pistage.master.consensus.driver import RaftTiming
from pistage.master.consensus.kept_log import pack_entries, unpack_entries
from pistage.master.consensus.raft_log import Identity, RaftLog
from pistage.master.consensus.replica import Replica
from pistage.master.state.snapshots import copy_state
from tests.support.core.plans import a_plan

NAMES = ("m1", "m2", "m3")


class Links:
    """Delivers messages between the replicas that are not cut off."""

    def __init__(self) -> None:
        self.replicas: dict[str, Replica] = {}
        self.away: set[str] = set()
        self.snapshots = 0
        self.during_transfer: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)

    def transport_of(self, node_id: str) -> _Carrier:
        return _Carrier(self, node_id)


class _Carrier:
    def __init__(self, links: Links, node_id: str) -> None:
        self._links, self._node_id = links, node_id

    def send(self, message: raft.Message) -> None:
        asyncio.get_running_loop().call_soon(self._deliver, message)

    def _deliver(self, message: raft.Message) -> None:
        receiver = self._links.replicas.get(message.dst)
        if receiver is not None and not {message.src, message.dst} & self._links.away:
            receiver.receive(message)

    async def fetch_snapshot(self, source: str, index: int, path: Path, progress: object = None) -> None:
        replica = self._reach(source)
        self._links.snapshots += 1
        await run_in_thread(path.unlink, True)
        await run_in_thread(copy_state, replica.reader.path, path)
        await self._links.during_transfer()

    async def fetch_entries(self, source: str, after: int) -> Sequence[raft.Entry]:
        return unpack_entries(pack_entries(await self._reach(source).load_entries(after)))

    def _reach(self, source: str) -> Replica:
        if {source, self._node_id} & self._links.away or source not in self._links.replicas:
            raise PistageError(Code.UNAVAILABLE, "cut off")
        self._links.replicas[source].keep_log_for(self._node_id)
        return self._links.replicas[source]


class Group:
    """A Raft group whose members can be started and stopped individually."""

    def __init__(self, directory: Path, entries_kept: int, election_timeout_s: float = 0.3) -> None:
        self._timing = RaftTiming.of(election_timeout_s=election_timeout_s)
        self.links = Links()
        self._directory, self._entries_kept = directory, entries_kept
        self._stacks: dict[str, AsyncExitStack] = {}

    @property
    def replicas(self) -> list[Replica]:
        return list(self.links.replicas.values())

    async def start(self, name: str, *, is_founder: bool = True) -> Replica:
        data_dir = self._directory / name
        data_dir.mkdir(exist_ok=True)
        if not (data_dir / "raft.db").exists():
            identity = Identity(node_id=name, group_id="g", founders={name: f"http://{name}" for name in NAMES})
            config = raft.Membership(voters=NAMES if is_founder else ())
            RaftLog.create(data_dir / "raft.db", identity, raft.Base(config=config))
        replica = Replica(
            RaftLog(data_dir / "raft.db"),
            data_dir,
            transport=self.links.transport_of(name),
            timing=self._timing,
            entries_kept=self._entries_kept,
        )
        self._stacks[name] = AsyncExitStack()
        await self._stacks[name].enter_async_context(replica.running())
        self.links.replicas[name] = replica
        return replica

    async def stop(self, name: str) -> None:
        del self.links.replicas[name]
        await self._stacks.pop(name).aclose()

    async def stop_all(self) -> None:
        for name in list(self._stacks):
            await self.stop(name)

    async def leader(self, *, but: str = "") -> Replica:
        async with asyncio.timeout(60):
            while True:
                for replica in self.replicas:
                    if replica.is_leading and replica.node_id != but:
                        return replica
                await asyncio.sleep(0.01)

    async def propose(self, command: c.Command) -> None:
        """Propose a command to the current leader, which can change between proposals on a slow machine."""
        while True:
            leader = await self.leader()
            try:
                await leader.propose(command)
                return
            except PistageError as refusal:
                if "is not the leader" not in refusal.message:
                    raise

    async def settle(self) -> None:
        """Wait until all replicas reach the leader's index, and assert that their digests match."""
        leader = await self.leader()
        await eventually(lambda: all(one.applied_index == leader.applied_index for one in self.replicas))
        assert len({one.digest for one in self.replicas}) == 1


async def eventually(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(0.01)


@asynccontextmanager
async def a_group(
    directory: Path, *, entries_kept: int = 10_000, election_timeout_s: float = 0.3
) -> AsyncIterator[Group]:
    group = Group(directory, entries_kept, election_timeout_s)
    try:
        for name in NAMES:
            await group.start(name)
        yield group
    finally:
        await group.stop_all()


def a_run(run_id: str) -> c.SubmitRun:
    return c.SubmitRun(at=1, run_id=run_id, project="default", owner="o", plan=a_plan(), source="")


async def outcome_of(asked: Awaitable[object]) -> object:
    try:
        return await asked
    except PistageError as refusal:
        return refusal
