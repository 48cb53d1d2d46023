"""Tests of log compaction, which compresses the logs of a finished task attempt into one file.

The content must stay the same, and damage must be repaired or reported. Expansion reverses compaction ("sealing" in
identifiers). The tests use in-process log stores and real masters.
"""

import asyncio
import hashlib
import os
import random
import shutil
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from pistage import raft, wire
from pistage.background import running
from pistage.core import commands as c
from pistage.core import machine
from pistage.core.changes import AttemptEnded
from pistage.core.machine import Outcome
from pistage.core.model import Result, State, StreamEnd
from pistage.errors import Code, PistageError
from pistage.master.logs import compacted_file as sealed
from pistage.master.logs import compactor as sealer
from pistage.master.logs import run_index
from pistage.master.logs.compactor import CompactionOutcome, LogCompactor
from pistage.master.logs.repair import OutputRepair
from pistage.master.logs.run_index import RECORD_BYTES
from pistage.master.logs.run_state import file_stamps
from pistage.master.logs.store import OutputStore
from pistage.master.logs.writer import AppendResult, IncomingFrame, OutputLimits, OutputWriter
from pistage.master.state.database import Reader
from pistage.wire import GapReason
from pistage.wire.codecs import Codec
from pistage.wire.log_replication import CopyAnswer, CopyQuestion, Fetch, Fit, RecordBatch
from tests.support.databases import open_database
from tests.support.master.fakes import FakeAgent, a_master, an_agent
from tests.support.master.logs import replicas
from tests.support.master.stored_logs import a_store, bytes_in
from tests.support.master.three_masters import three_masters
from tests.support.waiting import until

RUN, ATTEMPT = wire.new_id(), wire.new_id()
TEXT = b"a line that a step printed\n" * 2_000


class AttemptTables:
    """The state tables that record which attempts have finished, and the log lengths and hashes that their agents
    reported.
    """

    def __init__(self, path: Path) -> None:
        self._db = open_database(path)
        self._db.execute("PRAGMA journal_mode = WAL")
        machine.create_tables(self._db)

    def attempt(self, attempt_id: str, *, run: str = RUN, state: str = "succeeded", finished_at: int = 0) -> None:
        self._db.execute(
            "INSERT OR IGNORE INTO run (id, project, name, number, owner, started_by, state, reason, priority,"
            " queue, concurrency_limit, notes, is_pinned, output_dropped_reason, created_at, plan, source)"
            " VALUES (?, 'default', ?, 1, '', '{}', 'running', '', 0, 'default', 0, '[]', 0, '', 0, '', '')",
            (run, run),
        )
        self._db.execute(
            "INSERT OR REPLACE INTO attempt (id, run_id, position, number, agent_id, fence, state, reason, runtime,"
            " assigned_at, finished_at) VALUES (?, ?, 0, 1, 'a', 1, ?, '', 'docker', 0, ?)",
            (attempt_id, run, state, finished_at),
        )

    def step(self, attempt_id: str, step: str, out: bytes | None, err: bytes = b"") -> None:
        streams = [(None, None)] * 2 if out is None else [(len(one), sha256(one)) for one in (out, err)]
        self._db.execute(
            "INSERT INTO step (attempt_id, id, state, reason, container, stdout_bytes, stdout_sha256, stderr_bytes,"
            " stderr_sha256) VALUES (?, ?, 'succeeded', '', '', ?, ?, ?, ?)",
            (attempt_id, step, *streams[0], *streams[1]),
        )

    def ended(self, attempt_id: str, out: bytes, err: bytes = b"", *, run: str = RUN) -> None:
        self.attempt(attempt_id, run=run)
        self.step(attempt_id, "1", out, err)

    def close(self) -> None:
        self._db.close()


class LocalTransport:
    """A transport that sends requests to stores in this process."""

    def __init__(self, stores: dict[str, OutputStore]) -> None:
        self._stores = stores

    async def ask(self, node_id: str, question: CopyQuestion, timeout_s: float) -> CopyAnswer:
        if node_id not in self._stores:
            raise PistageError(Code.UNAVAILABLE, "it is away")
        assert isinstance(question, Fetch)
        return await self._stores[node_id].fetch(question.run_id, question.start, question.before, 4_000)


class Group:
    """A fake Raft group, as seen by the log repair."""

    node_id, leader, term = "here", "leader", 3

    def __init__(self, *voters: str) -> None:
        self.membership = raft.Membership(voters=voters)


class Place:
    """A log store, its compactor, and the state tables that the compactor reads."""

    def __init__(self, directory: Path, store: OutputStore, sealer: LogCompactor, tables: AttemptTables) -> None:
        self.directory, self.store, self.sealer, self.tables = directory, store, sealer, tables

    async def put(
        self, data: bytes, offset: int = 0, *, stream: int = 1, attempt: str = ATTEMPT, run: str = RUN
    ) -> AppendResult:
        frame = wire.OutputFrame(attempt_id=attempt, step="1", stream=stream, offset=offset, at=7, data=data)
        return await (await self.store.append(run, frame, term=0))

    async def seal(self, attempt: str = ATTEMPT) -> CompactionOutcome:
        return (await self.sealer.seal_ended([attempt]))[attempt]

    async def read(self, stream: int = 1) -> bytes:
        return bytes_in(self.store, RUN, (ATTEMPT, "1", stream), 0, 1 << 30)

    @property
    def plain(self) -> Path:
        return self.directory / "logs" / RUN / ATTEMPT

    @property
    def sealed(self) -> Path:
        return self.plain.with_suffix(".sealed")


@asynccontextmanager
async def a_place(
    directory: Path, *, delay_s: float = 0.0, group: Group | None = None, stores: dict[str, OutputStore] | None = None
) -> AsyncIterator[Place]:
    tables = AttemptTables(directory / "state.db")
    reader = Reader(directory / "state.db")
    await reader.open()
    async with a_store(directory / "logs") as store:
        repair = OutputRepair(group or Group("here"), LocalTransport(stores or {}), directory / "logs")
        service = LogCompactor(lambda: reader, store, directory / "logs", repair=repair, delay_s=delay_s)
        try:
            yield Place(directory, store, service, tables)
        finally:
            service.close()
            await reader.close()
            tables.close()


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


# --- finished attempts ---


async def test_finished_attempt_becomes_one_smaller_equivalent_file(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        await place.put(TEXT)
        await place.put(b"error\n", stream=2)
        before = await place.store.read_batch(RUN, 0, 10, 1 << 20)
        place.tables.ended(ATTEMPT, TEXT, b"error\n")
        assert await place.seal() is CompactionOutcome.SEALED
        assert not place.plain.exists()
        assert place.sealed.stat().st_size < len(TEXT) // 10
        assert (await place.read(1), await place.read(2)) == (TEXT, b"error\n")
        assert bytes_in(place.store, RUN, (ATTEMPT, "1", 1), 1_000, 50) == TEXT[1_000:1_050]
        # So replication to other masters still works.
        assert await place.store.read_batch(RUN, 0, 10, 1 << 20) == before
        assert await place.seal() is CompactionOutcome.NOTHING
        assert place.sealer.sealed_count == 1


async def test_run_whose_log_files_are_closed_can_be_compacted(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        await place.put(b"before a restart")
        await place.store.end(RUN)
        place.tables.ended(ATTEMPT, b"before a restart")
        assert await place.seal() is CompactionOutcome.SEALED
        assert await place.read() == b"before a restart"
        assert await place.put(b"", 16) == AppendResult(16)


async def test_running_and_unknown_attempts_are_not_compacted(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        await place.put(b"so far")
        assert await place.seal() is CompactionOutcome.NOTHING
        place.tables.attempt(ATTEMPT, state="running")
        assert await place.seal() is CompactionOutcome.NOTHING
        assert place.plain.exists()


async def test_incomplete_logs_are_compacted_later(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        place.tables.ended(ATTEMPT, b"hello world")
        # No logs of the run are here yet; they are found when they arrive.
        assert await place.seal() is CompactionOutcome.NOTHING
        await place.put(b"of another attempt", attempt=wire.new_id())
        assert await place.seal() is CompactionOutcome.LATER
        await place.put(b"hello")
        assert await place.seal() is CompactionOutcome.LATER
        await place.put(b" world", 5)
        assert await place.seal() is CompactionOutcome.SEALED
        assert await place.read() == b"hello world"


async def test_stored_part_of_a_stream_with_a_gap_is_compacted(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        await place.put(b"head")
        gap = wire.OutputGap(attempt_id=ATTEMPT, step="1", stream=1, offset=4, length=90, at=7, reason=GapReason.LIMIT)
        await (await place.store.append(RUN, gap, term=0))
        await place.put(b"tail", 94)
        place.tables.ended(ATTEMPT, b"head" + b"." * 90 + b"tail")
        assert await place.seal() is CompactionOutcome.SEALED
        assert await place.read() == b"headtail"


async def test_logs_without_a_final_report_are_compacted_after_an_hour(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        await place.put(b"then the agent was gone")
        place.tables.attempt(ATTEMPT, state="lost", finished_at=wire.now_ms())
        place.tables.step(ATTEMPT, "1", None)
        assert await place.seal() is CompactionOutcome.LATER
        place.tables.attempt(ATTEMPT, state="lost", finished_at=wire.now_ms() - 3_700_000)
        assert await place.seal() is CompactionOutcome.SEALED
        assert await place.read() == b"then the agent was gone"


async def test_attempt_without_logs_is_not_compacted(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        await place.put(b"of another attempt", attempt=wire.new_id())
        place.tables.ended(ATTEMPT, b"")
        assert await place.seal() is CompactionOutcome.NOTHING


async def test_logs_that_change_during_compaction_stay_uncompacted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_place(tmp_path) as place:
        await place.put(b"so far")
        place.tables.attempt(ATTEMPT, state="lost")
        real_seal = place.store.seal

        async def late(*given: object) -> bool:
            await place.put(b", and more", 6)
            return await real_seal(*given)  # type: ignore[arg-type]

        with monkeypatch.context() as patch:
            patch.setattr(place.store, "seal", late)
            assert await place.seal() is CompactionOutcome.LATER
        assert not place.sealed.exists()
        assert await place.read() == b"so far, and more"
        assert list((tmp_path / "logs").glob("*.sealing")) == []
        assert await place.seal() is CompactionOutcome.SEALED
        assert await place.read() == b"so far, and more"


async def test_compaction_waits_for_enough_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_place(tmp_path) as place:
        await place.put(TEXT)
        place.tables.ended(ATTEMPT, TEXT)
        with monkeypatch.context() as patch:
            patch.setattr(shutil, "disk_usage", lambda path: shutil._ntuple_diskusage(1, 1, len(TEXT) - 1))
            assert await place.seal() is CompactionOutcome.LATER
        with monkeypatch.context() as patch:
            patch.setattr(sealed, "write", lambda *given, **named: (_ for _ in ()).throw(OSError(28, "No space left")))
            assert await place.seal() is CompactionOutcome.LATER
        assert await place.seal() is CompactionOutcome.SEALED


async def test_compaction_and_expansion_preserve_file_permissions(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        await place.put(b"hello")
        mode = (place.plain / "1.1").stat().st_mode
        place.tables.attempt(ATTEMPT, state="lost")
        assert await place.seal() is CompactionOutcome.SEALED
        assert place.sealed.stat().st_mode == mode
        await place.put(b" world", 5)
        assert (place.plain / "1.1").stat().st_mode == mode


# --- damage ----------------------------------------------------------------------------------------------------------


async def test_sha_256_mismatch_prevents_compaction_and_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with a_place(tmp_path) as place:
        await place.put(TEXT)
        place.tables.ended(ATTEMPT, TEXT)
        file = place.plain / "1.1"
        file.write_bytes(b"A" + TEXT[1:])
        for _ in range(2):
            assert await place.seal() is CompactionOutcome.DAMAGED
        assert set(place.sealer.damaged) == {ATTEMPT}
        errors = [record.message for record in caplog.records if record.levelname == "ERROR"]
        assert len(errors) == 1
        assert f"run={RUN} attempt={ATTEMPT} " in errors[0]
        assert "step=1 stream=1" in errors[0]
        assert await place.read() == b"A" + TEXT[1:]
        assert not place.sealed.exists()
        file.write_bytes(TEXT)
        assert await place.seal() is CompactionOutcome.SEALED
        assert place.sealer.damaged == {}


async def test_plain_file_shorter_than_its_index_is_damaged(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        await place.put(TEXT)
        place.tables.ended(ATTEMPT, TEXT)
        os.truncate(place.plain / "1.1", 100)
        assert await place.seal() is CompactionOutcome.DAMAGED


async def test_damaged_compacted_file_affects_only_its_own_attempt(tmp_path: Path) -> None:
    other = wire.new_id()
    async with a_place(tmp_path) as place:
        await place.put(TEXT)
        await place.put(b"whole", attempt=other)
        place.tables.ended(ATTEMPT, TEXT)
        assert await place.seal() is CompactionOutcome.SEALED
        spoil(place.sealed)
        await place.store.end(RUN)
        assert await place.put(b"", 5, attempt=other) == AppendResult(5)  # the index is unchanged
        assert bytes_in(place.store, RUN, (other, "1", 1), 0, 9) == b"whole"
        with pytest.raises(PistageError, match="damaged") as refusal:
            await place.read()
        assert refusal.value.code is Code.STORAGE


@pytest.mark.parametrize("whole_at", ["leader", "other"])
async def test_damaged_logs_are_repaired_from_an_intact_master(tmp_path: Path, whole_at: str) -> None:
    pieces = [random.Random(n).randbytes(1_000) for n in range(20)]
    whole = b"".join(pieces)
    async with (
        a_store(tmp_path / "leader") as leader,
        a_store(tmp_path / "other") as other,
        a_place(
            tmp_path, group=Group("away", "here", "leader", "other"), stores={"leader": leader, "other": other}
        ) as place,
    ):
        attempt = wire.new_id()
        for n, piece in enumerate(pieces):
            for of_attempt in (attempt, ATTEMPT):
                frame = wire.OutputFrame(attempt_id=of_attempt, step="1", stream=1, offset=1_000 * n, at=7, data=piece)
                await (await leader.append(RUN, frame, term=0))
        everything = await leader.read_batch(RUN, 0, 99, 1 << 20)
        for store in (other, place.store):
            await store.extend(0, [everything])
        place.tables.ended(ATTEMPT, whole)
        for name in {"leader", "other", "logs"} - {whole_at}:
            spoil(tmp_path / name / RUN / ATTEMPT / "1.1")
        assert await place.seal() is CompactionOutcome.SEALED
        assert await place.read() == whole
        assert place.sealer.damaged == {}
        assert sorted(path.name for path in (tmp_path / "logs").iterdir()) == [RUN]


async def test_each_stream_is_taken_from_the_master_where_it_is_intact(tmp_path: Path) -> None:
    async with (
        a_store(tmp_path / "leader") as leader,
        a_place(tmp_path, group=Group("here", "leader"), stores={"leader": leader}) as place,
    ):
        for store in (leader, place.store):
            for stream in (1, 2):
                frame = wire.OutputFrame(attempt_id=ATTEMPT, step="1", stream=stream, offset=0, at=7, data=TEXT)
                await (await store.append(RUN, frame, term=0))
        place.tables.ended(ATTEMPT, TEXT, TEXT)
        spoil(place.plain / "1.1")
        spoil(tmp_path / "leader" / RUN / ATTEMPT / "1.2")
        assert await place.seal() is CompactionOutcome.SEALED
        assert (await place.read(1), await place.read(2)) == (TEXT, TEXT)


@pytest.mark.parametrize("archived", ["the damaged one", "another"])
async def test_damaged_logs_are_repaired_from_a_master_with_only_stubs(tmp_path: Path, archived: str) -> None:
    (tmp_path / "archive").mkdir()
    url, other = f"file://{tmp_path}/archive", wire.new_id()
    async with (
        a_store(tmp_path / "leader") as leader,
        a_place(tmp_path, group=Group("here", "leader"), stores={"leader": leader}) as place,
    ):
        for offset in range(0, 3_000, 1_000):
            for attempt in (other, ATTEMPT):
                frame = wire.OutputFrame(
                    attempt_id=attempt, step="1", stream=1, offset=offset, at=7, data=TEXT[offset : offset + 1_000]
                )
                for store in (leader, place.store):
                    await (await store.append(RUN, frame, term=0))
        place.tables.ended(ATTEMPT, TEXT[:3_000])
        stubbed = {"the damaged one": ATTEMPT, "another": other}[archived]
        directory = tmp_path / "leader" / RUN
        source = sealed.StreamFile("1", 1, directory / stubbed / "1.1", 3_000)
        sealed.write(tmp_path / "archive" / "it", [source], codec=Codec.ZLIB)
        (directory / f"{stubbed}.stub").write_bytes(sealed.stub_of(url, "it")[0])
        shutil.rmtree(directory / stubbed)
        spoil(place.plain / "1.1")
        assert await place.seal() is CompactionOutcome.SEALED
        assert await place.read() == TEXT[:3_000]


async def test_write_error_during_a_repair_does_not_stop_the_master(tmp_path: Path) -> None:
    async with (
        a_store(tmp_path / "leader") as leader,
        a_place(tmp_path, group=Group("here", "leader"), stores={"leader": leader}) as place,
    ):
        frame = wire.OutputFrame(attempt_id=ATTEMPT, step="1", stream=1, offset=0, at=7, data=TEXT)
        for store in (leader, place.store):
            await (await store.append(RUN, frame, term=0))
        place.tables.ended(ATTEMPT, TEXT)
        spoil(place.plain / "1.1")
        (tmp_path / "logs" / f"{ATTEMPT}.mending").write_text("in the way")
        assert await place.seal() is CompactionOutcome.DAMAGED
        assert place.sealer.damaged == {ATTEMPT: False}


async def test_damage_on_every_master_is_final_and_not_fetched_again(tmp_path: Path) -> None:
    group = Group("away", "here", "leader")
    async with (
        a_store(tmp_path / "leader") as leader,
        a_place(tmp_path, group=group, stores={"leader": leader}) as place,
    ):
        frame = wire.OutputFrame(attempt_id=ATTEMPT, step="1", stream=1, offset=0, at=7, data=b"what came")
        for store in (leader, place.store):
            await (await store.append(RUN, frame, term=0))
        place.tables.ended(ATTEMPT, b"was sent!")
        assert await place.seal() is CompactionOutcome.DAMAGED
        assert place.sealer.damaged == {ATTEMPT: False}  # one master is unreachable
        group.membership = raft.Membership(voters=("here", "leader"))
        assert await place.seal() is CompactionOutcome.DAMAGED
        assert place.sealer.damaged == {ATTEMPT: True}
        assert await place.read() == b"what came"


async def test_repair_rejects_a_master_whose_index_differs(tmp_path: Path) -> None:
    async with a_store(tmp_path / "leader") as leader, a_place(tmp_path) as place:
        for store, at in ((leader, 7), (place.store, 8)):
            frame = wire.OutputFrame(attempt_id=ATTEMPT, step="1", stream=1, offset=0, at=at, data=b"hello")
            await (await store.append(RUN, frame, term=0))
        repair = OutputRepair(
            Group("away", "here", "leader", "other"), LocalTransport({"leader": leader}), tmp_path / "logs"
        )
        with pytest.raises(PistageError, match="its index differs"):
            await repair.fetch("leader", RUN, ATTEMPT, tmp_path / "fetched")


def spoil(path: Path, at: int = -5) -> None:
    raw = bytearray(path.read_bytes())
    raw[at] ^= 1
    path.write_bytes(raw)


# --- writes after compaction ---


async def test_appending_to_compacted_logs_decompresses_them_first(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        await place.put(b"hello")
        place.tables.attempt(ATTEMPT, state="lost")
        assert await place.seal() is CompactionOutcome.SEALED
        assert await place.put(b"hello") == AppendResult(5)  # a repeat changes nothing
        assert place.sealed.exists()
        assert await place.put(b" world", 5) == AppendResult(11)
        assert not place.sealed.exists()
        assert await place.read() == b"hello world"
        assert await place.seal() is CompactionOutcome.SEALED
        assert await place.read() == b"hello world"


async def test_append_to_a_damaged_attempt_fails_without_affecting_others(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with a_place(tmp_path) as place:
        await place.put(TEXT)
        place.tables.ended(ATTEMPT, TEXT)
        assert await place.seal() is CompactionOutcome.SEALED
        spoil(place.sealed, 20)
        answers = await asyncio.gather(
            place.put(b"late", len(TEXT)), place.put(b"other", attempt=wire.new_id()), return_exceptions=True
        )
        assert isinstance(answers[0], PistageError)
        assert answers[0].code is Code.STORAGE
        assert answers[1] == AppendResult(5)
        assert "steps are blocked" not in caplog.text  # which would mean a full disk


async def a_batch_of_another_leader(directory: Path, text: bytes) -> RecordBatch:
    async with a_store(directory) as other:
        await other.promise(2)
        frame = wire.OutputFrame(attempt_id=ATTEMPT, step="1", stream=1, offset=0, at=7, data=text)
        await (await other.append(RUN, frame, term=2))
        return await other.read_batch(RUN, 0, 9, 1 << 20)


async def test_leader_can_replace_the_logs_of_a_compacted_attempt(tmp_path: Path) -> None:
    batch = await a_batch_of_another_leader(tmp_path / "other", b"what was printed")
    async with a_place(tmp_path) as place:
        await place.put(b"another")
        place.tables.attempt(ATTEMPT, state="lost")
        assert await place.seal() is CompactionOutcome.SEALED
        assert await place.store.extend(2, [batch]) == (Fit(True, 1),)
        assert await place.read() == b"what was printed"
        assert not place.sealed.exists()


async def test_damaged_compacted_file_is_set_aside_and_replicated_again(tmp_path: Path) -> None:
    first, second = wire.new_id(), wire.new_id()
    async with a_store(tmp_path / "other") as leader:
        for attempt, data in ((first, b"1"), (ATTEMPT, b"hello"), (second, b"2"), (ATTEMPT, b"hello world")):
            frame = wire.OutputFrame(attempt_id=attempt, step="1", stream=1, offset=0, at=7, data=data)
            await (await leader.append(RUN, frame, term=0))
        async with a_place(tmp_path) as place:
            assert await place.store.extend(0, [await leader.read_batch(RUN, 0, 3, 1 << 20)]) == (Fit(True, 3),)
            place.tables.attempt(ATTEMPT, state="lost")
            assert await place.seal() is CompactionOutcome.SEALED
            spoil(place.sealed, 10)
            late = await leader.read_batch(RUN, 3, 4, 1 << 20)
            assert await place.store.extend(0, [late]) == (Fit(False, 1),)
            assert place.sealed.with_suffix(".aside").exists()
            assert await place.store.extend(0, [await leader.read_batch(RUN, 1, 4, 1 << 20)]) == (Fit(True, 4),)
            assert await place.read() == b"hello world"
            assert bytes_in(place.store, RUN, (second, "1", 1), 0, 9) == b"2"


async def test_compacted_data_beyond_the_index_is_truncated_on_open(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        await place.put(b"hello")
        await place.put(b" world", 5)
        place.tables.attempt(ATTEMPT, state="lost")
        assert await place.seal() is CompactionOutcome.SEALED
        await place.store.end(RUN)
        os.truncate(tmp_path / "logs" / RUN / "index", RECORD_BYTES)
        (place.plain.with_suffix(".unsealing")).mkdir()  # left by a crash during expansion
        assert await place.put(b"") == AppendResult(5)
        assert await place.read() == b"hello"
        assert await place.put(b", you", 5) == AppendResult(10)
        assert await place.read() == b"hello, you"
        assert not place.plain.with_suffix(".unsealing").exists()


async def test_a_removed_run_leaves_no_file_open(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        await place.put(b"hello")
        place.tables.ended(ATTEMPT, b"hello")
        assert await place.seal() is CompactionOutcome.SEALED
        assert await place.read() == b"hello"
        assert str(place.sealed) in open_files()
        await place.store.remove(RUN)
        assert await place.read() == b""
        assert [path for path in open_files() if path.startswith(str(tmp_path / "logs"))] == []


def open_files() -> list[str]:
    found = []
    for fd in os.listdir("/proc/self/fd"):  # noqa: PTH208 - numbers, not paths
        try:
            found.append(os.readlink(f"/proc/self/fd/{fd}"))  # noqa: PTH115
        except FileNotFoundError:  # the descriptor of the listing itself
            continue
    return found


# --- crashes and concurrent readers ---


class CrashError(BaseException):
    """A simulated crash of the process."""


@contextmanager
def a_crash_after(steps: int) -> Iterator[None]:
    """Let the first `steps` calls that modify the file system succeed, and make all later calls fail."""
    left = steps

    def stopped(real: Callable[..., object]) -> Callable[..., object]:
        def call(*given: object, **named: object) -> object:
            nonlocal left
            left -= 1
            if left < 0:
                raise CrashError
            return real(*given, **named)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in ((Path, "rename"), (Path, "unlink"), (shutil, "rmtree"), (os, "fsync"), (os, "write")):
            patch.setattr(owner, name, stopped(getattr(owner, name)))
        yield


def seal_by_hand(writer: OutputWriter, directory: Path, text: bytes) -> None:
    """Compact an attempt as the compactor does, but in this thread."""
    plain = directory / RUN / ATTEMPT
    seen = file_stamps(plain)
    fresh = directory / f"{ATTEMPT}.sealing"
    aside = directory / f"{ATTEMPT}.removed"
    sealed.write(fresh, [sealed.StreamFile("1", 1, plain / "1.1", len(text))], codec=Codec.ZLIB)
    assert writer.seal(RUN, ATTEMPT, fresh, seen, aside)
    shutil.rmtree(aside)


def test_logs_survive_a_crash_at_any_step_of_compaction(tmp_path: Path) -> None:
    frame = wire.OutputFrame(attempt_id=ATTEMPT, step="1", stream=1, offset=0, at=7, data=b"hello")
    late = wire.OutputFrame(attempt_id=ATTEMPT, step="1", stream=1, offset=5, at=7, data=b" world")
    key, steps = (ATTEMPT, "1", 1), 0
    for steps in range(100):
        directory = tmp_path / str(steps)
        directory.mkdir()
        with closing(OutputWriter(directory, OutputLimits(1 << 30, 1 << 30, 0))) as writer:
            assert writer.write([IncomingFrame(RUN, frame, 0)]) == [AppendResult(5)]
            try:
                with a_crash_after(steps):
                    seal_by_hand(writer, directory, b"hello")
                    writer.write([IncomingFrame(RUN, late, 0)])
            except CrashError:
                pass
            else:
                break
            assert run_index.read_bytes(directory / RUN, key, 0, 5) == b"hello"
        with closing(OutputWriter(directory, OutputLimits(1 << 30, 1 << 30, 0))) as writer:
            assert writer.write([IncomingFrame(RUN, late, 0)]) == [AppendResult(11)]
            assert run_index.read_bytes(directory / RUN, key, 0, 99) == b"hello world"
    assert steps > 15
    run_index.close_compacted(tmp_path)


def test_reads_are_exact_during_compaction_and_expansion(tmp_path: Path) -> None:
    text = random.Random(1).randbytes(5_000)
    frame = wire.OutputFrame(attempt_id=ATTEMPT, step="1", stream=1, offset=0, at=7, data=text)
    is_over = threading.Event()
    wrong: list[int] = []

    def read_on() -> None:
        chance = random.Random(2)
        while not is_over.is_set():
            place = chance.randrange(5_000)
            if run_index.read_bytes(tmp_path / RUN, (ATTEMPT, "1", 1), place, 100) != text[place : place + 100]:
                wrong.append(place)

    with closing(OutputWriter(tmp_path, OutputLimits(1 << 30, 1 << 30, 0))) as writer:
        writer.write([IncomingFrame(RUN, frame, 0)])
        readers = [threading.Thread(target=read_on) for _ in range(2)]
        for reader in readers:
            reader.start()
        for _ in range(12):
            seal_by_hand(writer, tmp_path, text)
            sealed.expand_compacted(tmp_path / RUN / f"{ATTEMPT}.sealed", tmp_path / RUN / ATTEMPT)
        is_over.set()
        for reader in readers:
            reader.join()
    assert wrong == []
    run_index.close_compacted(tmp_path)


# --- the service -----------------------------------------------------------------------------------------------------


async def test_new_compactor_finishes_the_work_left_by_a_crash(tmp_path: Path) -> None:
    alive, both = wire.new_id(), wire.new_id()
    async with a_place(tmp_path) as place:
        for attempt in (ATTEMPT, alive, both):
            await place.put(b"hello", attempt=attempt)
        place.tables.attempt(alive, state="running")
        for attempt in (ATTEMPT, both):
            place.tables.ended(attempt, b"hello")
        assert await place.seal(both) is CompactionOutcome.SEALED
        shutil.copytree(tmp_path / "logs" / RUN / ATTEMPT, tmp_path / "logs" / RUN / both)
        (tmp_path / "logs" / f"{ATTEMPT}.sealing").write_bytes(b"half a file")
        async with running(place.sealer.serve()):
            await until(
                lambda: place.sealed.exists() and [path.name for path in (tmp_path / "logs").iterdir()] == [RUN]
            )
        assert await place.read() == b"hello"
        assert bytes_in(place.store, RUN, (both, "1", 1), 0, 9) == b"hello"
        assert (tmp_path / "logs" / RUN / alive).exists()
        assert not (tmp_path / "logs" / RUN / both).exists()


async def test_incomplete_attempt_is_retried_until_it_is_compacted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sealer, "_PAUSE_S", 0.01)
    async with a_place(tmp_path) as place, running(place.sealer.serve()):
        await place.put(b"hello")
        place.tables.ended(ATTEMPT, b"hello world")
        looks: list[CompactionOutcome] = []
        real_seal_ended = place.sealer.seal_ended

        async def seal_ended(attempt_ids: list[str]) -> dict[str, CompactionOutcome]:
            outcomes = await real_seal_ended(attempt_ids)
            looks.extend(outcomes.values())
            return outcomes

        monkeypatch.setattr(place.sealer, "seal_ended", seal_ended)
        place.sealer.on_applied(Outcome(changes=(AttemptEnded(ATTEMPT),)))
        await until(lambda: len(looks) >= 3)
        assert set(looks) == {CompactionOutcome.LATER}
        await place.put(b" world", 5)
        await until(place.sealed.exists)
        assert await place.read() == b"hello world"


async def test_the_log_of_a_deleted_probe_is_compacted_once_its_run_has_finished(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        await place.put(TEXT)
        place.tables.attempt(wire.new_id())
        for finished_at in (None, 1):
            place.tables._db.execute("UPDATE run SET probe_log_bytes = 1, finished_at = ?", (finished_at,))
            await place.sealer._scan()
            assert (place.plain.exists(), await place.read()) == (finished_at is None, TEXT)


async def test_damaged_attempts_are_counted_until_their_run_is_removed(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        await place.put(TEXT)
        place.tables.ended(ATTEMPT, TEXT)
        spoil(place.plain / "1.1")
        async with running(place.sealer.serve()):
            await until(lambda: place.sealer.damaged == {ATTEMPT: True})
        await place.sealer._scan()
        assert place.sealer.damaged == {ATTEMPT: True}
        await place.store.remove(RUN)
        await place.sealer._scan()
        assert place.sealer.damaged == {}


async def test_attempts_beyond_the_queue_limit_are_found_by_the_next_scan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sealer, "_WAITING_MAX", 4)
    attempts = [wire.new_id() for _ in range(9)]
    async with a_place(tmp_path) as place:
        for attempt in attempts:
            await place.put(b"hello", attempt=attempt)
            place.tables.ended(attempt, b"hello")
        place.sealer.on_applied(Outcome(changes=tuple(AttemptEnded(attempt) for attempt in attempts)))
        monkeypatch.setattr(sealer, "_ROWS_AT_ONCE", 2)
        async with running(place.sealer.serve()):
            await until(lambda: place.sealer.sealed_count == len(attempts))


async def test_attempt_with_missing_logs_does_not_block_the_queue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sealer, "_WAITING_MAX", 1)
    monkeypatch.setattr(sealer, "_PAUSE_S", 0.01)
    monkeypatch.setattr(sealer, "_PAUSE_MAX_S", 0.03)
    async with a_place(tmp_path) as place:
        await place.put(TEXT)
        place.tables.ended(ATTEMPT, TEXT + b"and a line that no master has")
        other = wire.new_id()
        await place.put(TEXT, attempt=other)
        place.tables.ended(other, TEXT)
        async with running(place.sealer._seal_due()):
            place.sealer._enqueue(ATTEMPT)
            await until(lambda: place.sealer._enqueue(other) or other in place.sealer._pauses)  # type: ignore[func-returns-value]
            await until(lambda: place.sealer.sealed_count == 1)


async def test_stop_during_compaction_leaves_the_logs_unchanged(tmp_path: Path) -> None:
    async with a_place(tmp_path) as place:
        text = b"x" * 250_000
        for number in range(12):
            await place.put(text, number * len(text))
        place.tables.ended(ATTEMPT, 12 * text)
        place.sealer._stopping.set()
        with pytest.raises(PistageError, match="stopping"):
            await place.seal()
        assert place.sealer.damaged == {}
        assert await place.read() == 12 * text
        assert list((tmp_path / "logs").glob("*.sealing")) == []


# --- with real masters ---


async def finish(agent: FakeAgent, assign: wire.Assign, out: bytes) -> None:
    """Finish the attempt, reporting the length and SHA-256 of its logs."""
    result = Result(state=State.SUCCEEDED, exit_code=0)
    key = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
    streams = [StreamEnd(length=len(one), sha256=sha256(one)) for one in (out, b"")]
    await agent.report(
        c.StepFinished(**key, step="1", result=result, stdout=streams[0], stderr=streams[1]),
        c.Finished(**key, result=result),
    )


def sealed_of(run: dict[str, Any], assign: wire.Assign, data_dir: Path) -> Path:
    return data_dir / "logs" / str(run["id"]) / f"{assign.attempt_id}.sealed"


async def test_master_serves_the_same_logs_after_compaction(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        api.master.context.sealer._delay_s = 0.0  # type: ignore[attr-defined]
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        assert (await agent.print(assign, TEXT)).length == len(TEXT)
        await finish(agent, assign, TEXT)
        await until(sealed_of(run, assign, tmp_path).exists)
        assert await api.call("GET", f"/api/v1/runs/{run['id']}/logs") == (200, TEXT.decode())
        await until(lambda: api.master.context.sealer.sealed_count > 0)  # type: ignore[attr-defined]
        _, metrics = await api.call("GET", "/metrics")
        assert "\npistage_output_sealed_total 1\n" in metrics
        assert "\npistage_output_damaged 0\n" in metrics


async def test_each_master_compacts_its_own_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sealer, "_PAUSE_S", 0.1)
    text = random.Random(3).randbytes(40_000).hex().encode()
    async with three_masters(tmp_path) as masters:
        for master in masters.up.values():
            master.context.sealer._delay_s = 0.0
        first = await masters.leader()
        async with an_agent(first) as (agent, _):
            run = await first.submit()
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
            assert (await agent.print(assign, text)).length == len(text)
            await finish(agent, assign, text)
        files = [sealed_of(run, assign, tmp_path / url[-5:].strip(":")) for url in masters.urls]
        await until(lambda: all(file.exists() for file in files))
        await masters.stop(first.url)
        second = await masters.leader(other_than=first.url)
        assert await second.call("GET", f"/api/v1/runs/{run['id']}/logs") == (200, text.decode())


# --- during replication ---


async def seal_all_there_is(group: replicas.Group, name: str) -> bool:
    """Compact a running attempt, which a real master never does. Return whether that succeeded."""
    store, directory = group.up[name].store, group.directory / name
    plain, fresh = directory / replicas.RUN / replicas.ATTEMPT, directory / f"fresh-{wire.new_id()}"
    seen = file_stamps(plain)
    try:
        streams = await store.streams(replicas.RUN, {replicas.ATTEMPT})
        sources = [sealed.StreamFile("1", 1, plain / "1.1", stream.kept) for stream in (streams or {}).values()]
        if not (seen and sources):
            return False
        await asyncio.to_thread(sealed.write, fresh, sources, codec=Codec.ZSTD)
        return await store.seal(replicas.RUN, replicas.ATTEMPT, fresh, seen)
    except PistageError, FileNotFoundError:  # the store has stopped, or the logs were truncated meanwhile
        return False


async def seal_now_and_then(group: replicas.Group, chance: random.Random) -> None:
    while True:
        await asyncio.sleep(0.002)
        if (name := chance.choice(replicas.NAMES)) in group.up:
            await seal_all_there_is(group, name)


@pytest.mark.parametrize("seed", range(3))
async def test_compaction_during_replication_loses_no_acknowledged_data(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    whole = chance.randbytes(200_000)
    sealed_count = 0
    async with replicas.a_group(tmp_path) as group:
        agent = replicas.OutputAgent(group, whole)
        agent.leader = await group.elect("m1")
        async with running(seal_now_and_then(group, random.Random(seed + 100))):
            while agent.acked < len(whole):
                if chance.random() < 0.2:
                    await group.stop(stopped := chance.choice(replicas.NAMES))
                    await group.start(stopped)
                    agent.leader = await group.elect(
                        chance.choice(replicas.NAMES), is_old_one_told=chance.random() < 0.5
                    )
                    agent.is_known = False
                await agent.print(chance)
                sealed_count += await seal_all_there_is(group, chance.choice(replicas.NAMES))
        indexes = [tmp_path / name / replicas.RUN / "index" for name in replicas.NAMES]
        await until(lambda: len({index.exists() and index.read_bytes() for index in indexes}) == 1)
        for name in replicas.NAMES:
            read = run_index.read_bytes(tmp_path / name / replicas.RUN, (replicas.ATTEMPT, "1", 1), 0, 1 << 20)
            assert read == whole[:50_000] + whole[53_000:]
    assert sealed_count > 0
