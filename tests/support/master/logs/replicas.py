"""Masters that replicate logs, and an agent that sends them. The test controls elections and partitions."""

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from pistage import raft, wire
from pistage.background import running
from pistage.errors import Code, PistageError
from pistage.master.logs.follower_feed import ReplicationTiming
from pistage.master.logs.replication import OutputReplication
from pistage.master.logs.store import OutputStore
from pistage.master.logs.writer import OutputLimits
from pistage.wire.log_replication import (
    CopyAnswer,
    CopyQuestion,
    pack_copy_answer,
    pack_copy_question,
    unpack_copy_answer,
    unpack_copy_question,
)
from tests.support.waiting import until

RUN, ATTEMPT = wire.new_id(), wire.new_id()
NAMES = ("m1", "m2", "m3")
SHORT_WAITS = ReplicationTiming(
    append_timeout_s=1.0,
    check_interval_s=0.02,
    retry_s=0.02,
    stragglers_s=0.05,
    slow_follower_s=0.2,
    backoff_first_s=0.01,
    backoff_max_s=0.05,
    sweep_check_s=0.05,
)


class OutputMaster:
    """The log replication of one master, which also acts as its cluster view and transport."""

    def __init__(self, group: Group, node_id: str, directory: Path, replicas: int, timing: ReplicationTiming) -> None:
        self.group, self.node_id = group, node_id
        self.term = 0
        self.is_leading = False
        self.membership = raft.Membership(voters=group.names)
        self.store = OutputStore(directory, OutputLimits(1 << 30, 1 << 30, 0))
        self.replication = OutputReplication(
            self, self.store, self, replicas=replicas, dropped=group.find_dropped, timing=timing
        )
        self._changed = asyncio.Event()

    async def until_role_changes(self) -> None:
        await self._changed.wait()

    def become(self, term: int, *, is_leading: bool) -> None:
        self.term, self.is_leading = term, is_leading
        self._changed.set()
        self._changed = asyncio.Event()

    async def ask(self, node_id: str, question: CopyQuestion, timeout_s: float) -> CopyAnswer:
        """Pack and unpack as the real transport does, and fail if the link is cut."""
        await asyncio.sleep(0)
        other = self.group.up.get(node_id)
        if other is None or self.group.up.get(self.node_id) is not self or self.group.loses(self, node_id, question):
            raise PistageError(Code.UNAVAILABLE, "it does not answer")
        self.group.asked.append(question)
        _, question = unpack_copy_question(pack_copy_question("g", question))
        answer = pack_copy_answer(await other.replication.answer(question))
        if self.group.loses(self, node_id, question):
            raise PistageError(Code.UNAVAILABLE, "the answer was lost")
        return unpack_copy_answer(question, answer)


class Group:
    """Masters that are started, stopped, cut off and elected by the test."""

    def __init__(self, directory: Path, names: tuple[str, ...], replicas: int, timing: ReplicationTiming) -> None:
        self.directory, self.names, self.replicas, self.timing = directory, names, replicas, timing
        self.dropped: set[str] = set()  # runs whose logs the state marks as deleted
        self.up: dict[str, OutputMaster] = {}
        self.away: set[str] = set()
        self.cut: set[frozenset[str]] = set()
        self.lost: tuple[type[CopyQuestion], ...] = ()
        self.asked: list[CopyQuestion] = []
        self.term = 0
        self._stacks: dict[str, AsyncExitStack] = {}

    def loses(self, sender: OutputMaster, receiver: str, question: CopyQuestion) -> bool:
        ends = frozenset({sender.node_id, receiver})
        return bool(ends & self.away) or ends in self.cut or isinstance(question, self.lost)

    async def find_dropped(self, run_ids: Sequence[str]) -> set[str]:
        return self.dropped & set(run_ids)

    async def start(self, *names: str) -> None:
        for name in names:
            one = OutputMaster(self, name, self.directory / name, self.replicas, self.timing)
            stack = self._stacks[name] = AsyncExitStack()
            stack.callback(one.store.close)
            await stack.enter_async_context(running(one.store.serve(), _lead(one)))
            self.up[name] = one

    async def stop(self, name: str) -> None:
        del self.up[name]
        await self._stacks.pop(name).aclose()

    async def elect(self, name: str, *, is_old_one_told: bool = True) -> OutputMaster:
        self.term += 1
        for one in self.up.values():
            if one.node_id == name:
                one.become(self.term, is_leading=True)
            elif is_old_one_told and one.node_id not in self.away:
                one.become(self.term, is_leading=False)
        leader = self.up[name]
        await until(lambda: (now := leader.replication._leader) is not None and now.term == self.term)
        return leader

    async def end(self) -> None:
        for name in list(self._stacks):
            await self.stop(name)

    async def until_alike(self, run_id: str = RUN) -> bytes:
        """Wait until all running masters have the same index and bytes, and return the stream."""
        async with asyncio.timeout(60):
            while True:
                indexes = {
                    (self.directory / name / run_id / "index").read_bytes()
                    for name in self.up
                    if self._has(name, run_id)
                }
                if len(indexes) == 1 and all(self._has(name, run_id) for name in self.up):
                    contents = {(self.directory / name / run_id / ATTEMPT / "1.1").read_bytes() for name in self.up}
                    if len(contents) == 1:
                        return contents.pop()
                await asyncio.sleep(0.01)

    def _has(self, name: str, run_id: str) -> bool:
        return (self.directory / name / run_id / ATTEMPT / "1.1").exists()

    def content(self, name: str) -> bytes:
        path = self.directory / name / RUN / ATTEMPT / "1.1"
        return path.read_bytes() if path.exists() else b""


async def _lead(one: OutputMaster) -> None:
    while True:
        while not one.is_leading:
            await one.until_role_changes()
        async with running(one.replication.lead()):
            while one.is_leading:
                await one.until_role_changes()


@asynccontextmanager
async def a_group(
    directory: Path, names: tuple[str, ...] = NAMES, *, replicas: int = 2, timing: ReplicationTiming = SHORT_WAITS
) -> AsyncIterator[Group]:
    group = Group(directory, names, replicas, timing)
    await group.start(*names)
    try:
        yield group
    finally:
        await group.end()


def a_frame(data: bytes, offset: int = 0) -> wire.OutputFrame:
    return wire.OutputFrame(attempt_id=ATTEMPT, step="1", stream=1, offset=offset, at=7, data=data)


def a_gap(offset: int, length: int) -> wire.OutputGap:
    reason = wire.GapReason.LOST if length else wire.GapReason.ENGINE
    return wire.OutputGap(attempt_id=ATTEMPT, step="1", stream=1, offset=offset, length=length, at=7, reason=reason)


async def put_once(leader: OutputMaster, data: bytes, offset: int = 0, run_id: str = RUN) -> int:
    """Send a frame and return the acknowledged length."""
    return (await (await leader.replication.append(run_id, a_frame(data, offset)))).length


async def put(leader: OutputMaster, data: bytes, offset: int = 0, run_id: str = RUN) -> int:
    """Send a frame until it is acknowledged, as agents do. Masters on a busy machine may be slow."""
    async with asyncio.timeout(120):
        while True:
            try:
                return await put_once(leader, data, offset, run_id)
            except PistageError as refusal:
                if refusal.code is not Code.UNAVAILABLE:
                    raise


GAPS = {50_000: 3_000, 120_000: 0}  # offset -> bytes that are missing there


class OutputAgent:
    def __init__(self, group: Group, whole: bytes) -> None:
        self.group, self.whole = group, whole
        self.leader: OutputMaster
        self.is_known = False
        self.acked = 0

    async def print(self, chance: random.Random) -> None:
        """Send some frames without waiting for each. After a rejection, query the stored length first next time."""
        if self.leader.node_id not in self.group.up or self.group.up[self.leader.node_id] is not self.leader:
            return
        try:
            if not self.is_known:
                length = await put_once(self.leader, b"")
                assert length >= self.acked, "the masters lost output that they had acknowledged"
                self.acked, self.is_known = length, True
            answers, offset = [], self.acked
            for _ in range(chance.randrange(1, 20)):
                if offset in GAPS:
                    answers.append(await self.leader.replication.append(RUN, a_gap(offset, GAPS[offset])))
                    offset += GAPS[offset]
                until = min((gap for gap in GAPS if gap > offset), default=len(self.whole))
                data = self.whole[offset : min(until, offset + chance.randrange(1, 2_000))]
                answers.append(await self.leader.replication.append(RUN, a_frame(data, offset)))
                offset += len(data)
            for answer in answers:
                self.acked = max(self.acked, (await answer).length)
        except PistageError:
            self.is_known = False
