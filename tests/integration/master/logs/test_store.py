"""Tests of how a master stores step logs on disk: exact bytes, size limits, and recovery after a crash.

Each stream (stdout or stderr) is a real file, and an index for each run records the frames (chunks) in order of
arrival. Index blocks are cached summaries of that index. A gap marks missing bytes, and the tail is the end of a stream
that exceeded its size limit.
"""

import asyncio
import hashlib
import os
import random
import shutil
import threading
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Self

import pytest

from pistage import wire
from pistage.core import limits
from pistage.core.plans.service_steps import service_step
from pistage.errors import Code, PistageError
from pistage.master.logs import index_blocks, run_state
from pistage.master.logs.index_blocks import block_of
from pistage.master.logs.run_index import RECORD_BYTES, FrameRecord
from pistage.master.logs.store import OutputStore
from pistage.master.logs.writer import AppendResult
from pistage.wire import GapReason
from tests.support.master.stored_logs import a_store, blocks_in, bytes_in, records_in
from tests.support.waiting import until

RUN, ATTEMPT = wire.new_id(), wire.new_id()


def a_frame(
    data: bytes, offset: int = 0, *, stream: int = 1, step: str = "1", attempt: str = ATTEMPT
) -> wire.OutputFrame:
    return wire.OutputFrame(attempt_id=attempt, step=step, stream=stream, offset=offset, at=7, data=data)


def a_gap(offset: int, length: int, reason: GapReason = GapReason.LIMIT) -> wire.OutputGap:
    return wire.OutputGap(attempt_id=ATTEMPT, step="1", stream=1, offset=offset, length=length, at=7, reason=reason)


async def put(store: OutputStore, frame: wire.OutputFrame | wire.OutputGap) -> AppendResult:
    return await (await store.append(RUN, frame, term=0))


async def test_a_stream_holds_exactly_the_appended_bytes(tmp_path: Path) -> None:
    chance = random.Random(1)
    pieces = [chance.randbytes(chance.randrange(1, 5_000)) for _ in range(200)]
    async with a_store(tmp_path) as store:
        offset = 0
        waiting = []
        for piece in pieces:
            waiting.append(await store.append(RUN, a_frame(piece, offset), term=0))
            offset += len(piece)
        assert (await asyncio.gather(*waiting))[-1] == AppendResult(offset)
        whole = bytes_in(store, RUN, (ATTEMPT, "1", 1), 0, offset + 1)
        assert hashlib.sha256(whole).digest() == hashlib.sha256(b"".join(pieces)).digest()
        records = records_in(store, RUN, 0, 1000)
        assert [(r.offset, r.length) for r in records][:2] == [(0, len(pieces[0])), (len(pieces[0]), len(pieces[1]))]


async def test_repeated_frame_is_trimmed_and_early_frame_is_rejected(tmp_path: Path) -> None:
    async with a_store(tmp_path) as store:
        assert await put(store, a_frame(b"hello")) == AppendResult(5)
        assert await put(store, a_frame(b"hello")) == AppendResult(5)
        assert await put(store, a_frame(b"lo world", 3)) == AppendResult(11)
        assert await put(store, a_frame(b"later", 20)) == AppendResult(11, is_gap=True)
        assert await put(store, a_frame(b"")) == AppendResult(11)
        assert bytes_in(store, RUN, (ATTEMPT, "1", 1), 0, 100) == b"hello world"


async def test_unrelated_files_in_the_log_directory_are_ignored(tmp_path: Path) -> None:
    async with a_store(tmp_path) as store:
        await put(store, a_frame(b"hello"))
    (tmp_path / RUN / ATTEMPT / "1.1.bak").write_bytes(b"hello")
    async with a_store(tmp_path) as store:
        assert await put(store, a_frame(b" world", 5)) == AppendResult(11)
    assert (tmp_path / RUN / ATTEMPT / "1.1.bak").read_bytes() == b"hello"


async def test_replication_batch_has_one_record_even_if_it_exceeds_the_size_limit(tmp_path: Path) -> None:
    async with a_store(tmp_path) as store:
        for offset in range(2):
            await put(store, a_frame(b"x", offset))
        assert len((await store.read_batch(RUN, 0, 2, 1)).records) == RECORD_BYTES


async def test_archive_stubs_count_towards_the_size_of_a_replication_batch(tmp_path: Path) -> None:
    async with a_store(tmp_path) as store:
        attempts = [wire.new_id() for _ in range(4)]
        for attempt in attempts:
            await put(store, a_frame(b"x", attempt=attempt))
        for attempt in attempts:
            shutil.rmtree(tmp_path / RUN / attempt)
            (tmp_path / RUN / f"{attempt}.stub").write_bytes(b"s" * 400)
        for start, taken in ((0, attempts[:2]), (2, attempts[2:])):
            batch = await store.read_batch(RUN, start, 4, 1_000)
            assert len(batch.records) == 2 * RECORD_BYTES
            assert [attempt for attempt, _ in batch.stubs] == taken
        assert len((await store.read_batch(RUN, 0, 4, 300)).records) == RECORD_BYTES


async def test_streams_steps_and_attempts_are_stored_separately(tmp_path: Path) -> None:
    other = wire.new_id()
    async with a_store(tmp_path) as store:
        for n, frame in enumerate(
            [a_frame(b"0"), a_frame(b"1", stream=2), a_frame(b"2", step="2"), a_frame(b"3", attempt=other)]
        ):
            await put(store, frame)
            assert bytes_in(store, RUN, (frame.attempt_id, frame.step, frame.stream), 0, 9) == b"%d" % n
        assert len(records_in(store, RUN, 0, 10)) == 4
        assert [record.key for record in records_in(store, RUN, 3, 10)] == [(other, "1", 1)]


async def test_stream_lengths_are_recovered_after_a_restart(tmp_path: Path) -> None:
    async with a_store(tmp_path) as store:
        await put(store, a_frame(b"hello"))
    async with a_store(tmp_path) as store:
        assert await put(store, a_frame(b" world", 5)) == AppendResult(11)


async def test_bytes_beyond_the_index_are_truncated_after_a_crash(tmp_path: Path) -> None:
    async with a_store(tmp_path) as store:
        await put(store, a_frame(b"hello"))
    with (tmp_path / RUN / ATTEMPT / "1.1").open("ab") as file:
        file.write(b"torn")
    with (tmp_path / RUN / "index").open("ab") as file:
        file.write(b"x" * (RECORD_BYTES // 2))
    async with a_store(tmp_path) as store:
        assert await put(store, a_frame(b"")) == AppendResult(5)
        assert await put(store, a_frame(b" world", 5)) == AppendResult(11)
        assert bytes_in(store, RUN, (ATTEMPT, "1", 1), 0, 100) == b"hello world"
        assert len(records_in(store, RUN, 0, 10)) == 2


async def test_full_disk_rejects_logs_until_there_is_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_store(tmp_path) as store:
        await put(store, a_frame(b"hello"))
        real_write = os.write
        with monkeypatch.context() as patch:
            patch.setattr(os, "write", lambda fd, data: (_ for _ in ()).throw(OSError(28, "No space left on device")))
            with pytest.raises(PistageError) as caught:
                await put(store, a_frame(b" world", 5))
            assert caught.value.code is Code.STORAGE
        assert os.write is real_write
        assert await put(store, a_frame(b" world", 5)) == AppendResult(11)


async def test_logs_are_rejected_below_the_free_space_reserve(tmp_path: Path) -> None:
    async with a_store(tmp_path, free_bytes_min=1 << 60) as store:
        with pytest.raises(PistageError, match="disk is full"):
            await put(store, a_frame(b"x"))


@pytest.mark.parametrize("bound", ["run_bytes_max", "step_bytes_max"])
async def test_stream_at_its_size_limit_accepts_its_last_bytes_after_a_gap(tmp_path: Path, bound: str) -> None:
    async with a_store(tmp_path, **{bound: 1_000}) as store:
        await put(store, a_frame(b"x" * 800))
        assert await put(store, a_frame(b"y" * 300, 800)) == AppendResult(800, is_full=True)
        assert await put(store, a_gap(800, 0)) == AppendResult(800)  # a gap without a length, reported at the limit
        assert await put(store, a_frame(b"y" * 300, 800)) == AppendResult(800, is_full=True)
        assert await put(store, a_gap(800, 9_000)) == AppendResult(9_800, missing=9_000)
        assert await put(store, a_frame(b"tail", 9_800)) == AppendResult(9_804, missing=9_000)
    async with a_store(tmp_path, **{bound: 1_000}) as store:
        assert await put(store, a_frame(b"s", 9_804)) == AppendResult(9_805, missing=9_000)
        assert bytes_in(store, RUN, (ATTEMPT, "1", 1), 799, 99) == b"xtails"
        records = records_in(store, RUN, 0, 99)
        assert [(one.offset, one.place, one.length, one.gap) for one in records] == [
            (0, 0, 800, None),
            (800, 800, 0, GapReason.LIMIT),
            (800, 800, 9_000, GapReason.LIMIT),
            (9_800, 800, 4, None),
            (9_804, 804, 1, None),
        ]


async def test_the_log_of_a_service_has_a_lower_limit_than_that_of_a_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SERVICE_LOG_BYTES_MAX", 10)
    async with a_store(tmp_path) as store:
        frames = [replace(a_frame(b"x" * 11), step=step) for step in ("1", service_step(0))]
        assert [(await put(store, frame)).is_full for frame in frames] == [False, True]


async def test_tail_of_an_oversized_stream_has_its_own_size_limit(tmp_path: Path) -> None:
    async with a_store(tmp_path, step_bytes_max=10) as store:
        await put(store, a_gap(0, 5))
        size = limits.LOG_TAIL_BYTES_MAX // 4
        for at in range(5, 5 + 4 * size, size):
            assert not (await put(store, a_frame(b"x" * size, at))).is_full
        assert (await put(store, a_frame(b"x", 5 + 4 * size))).is_full


async def test_the_number_of_gaps_and_tails_of_a_run_is_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.logs.writer._TAILS_MIN", 2)
    monkeypatch.setattr("pistage.master.logs.writer._GAPS_MAX", 5)

    async def fill(store: OutputStore, at: int) -> int:
        while not (answer := await put(store, a_frame(b"x" * limits.FRAME_BYTES_MAX, at))).is_full:
            at = answer.length
        return at

    async with a_store(tmp_path, run_bytes_max=10) as store:
        at = 0
        for _ in range(2):
            at = await fill(store, (await put(store, a_gap(at, 1))).length)
        assert at == 2 * (1 + limits.LOG_TAIL_BYTES_MAX)
        assert await put(store, a_gap(at, 1)) == AppendResult(at, missing=2, is_full=True)
    async with a_store(tmp_path, run_bytes_max=10) as store:
        assert await put(store, a_gap(at, 1)) == AppendResult(at, missing=2, is_full=True)
        for length in (1, 1, 1):
            at = (await put(store, a_gap(at, length, GapReason.LOST))).length
        assert (await put(store, a_gap(at, 1, GapReason.LOST))).is_full
        assert len(records_in(store, RUN, 0, 99)) == 5 + 2 * limits.LOG_TAIL_BYTES_MAX // limits.FRAME_BYTES_MAX


async def test_the_index_counts_towards_the_limit_of_a_run(tmp_path: Path) -> None:
    async with a_store(tmp_path, run_bytes_max=640) as store:
        answers = [await put(store, a_frame(b"x", min(at, 10))) for at in range(12)]
        assert [answer.is_full for answer in answers] == [at >= 10 for at in range(12)]


async def test_a_gap_that_is_sent_again_is_recorded_once(tmp_path: Path) -> None:
    async with a_store(tmp_path) as store:
        await put(store, a_frame(b"hello"))
        for _ in range(2):
            assert await put(store, a_gap(5, 0, GapReason.ENGINE)) == AppendResult(5)
        for _ in range(2):
            assert await put(store, a_gap(5, 7, GapReason.LOST)) == AppendResult(12, missing=7)
        assert await put(store, a_gap(10, 4, GapReason.LOST)) == AppendResult(14, missing=9)
        assert (await put(store, a_gap(15, 1, GapReason.LOST))).is_gap
        assert [one.length for one in records_in(store, RUN, 0, 99)] == [5, 0, 7, 2]
        assert await put(store, a_frame(b"gone and there", 2)) == AppendResult(16, missing=9)
        assert bytes_in(store, RUN, (ATTEMPT, "1", 1), 0, 99) == b"hellore"
        assert await put(store, a_gap(5, 0, GapReason.ENGINE)) == AppendResult(16, missing=9)
        assert len(records_in(store, RUN, 0, 99)) == 5


async def test_index_blocks_match_the_records_even_if_their_file_was_damaged(tmp_path: Path) -> None:
    path = tmp_path / RUN / "blocks"
    chance = random.Random(4)
    async with a_store(tmp_path) as store:
        offsets = dict.fromkeys([(stream, step) for stream in (1, 2) for step in ("1", "2")], 0)
        for _ in range(2_500):
            stream, step = chance.choice(list(offsets))
            data = chance.choice([b"x", b"x\n", b"\n\ny", b"yy"])
            await store.append(RUN, a_frame(data, offsets[stream, step], stream=stream, step=step), term=0)
            offsets[stream, step] += len(data)
        records = await written(store, 2_500)
        expected = [block_of(records[:1_024]), block_of(records[1_024:2_048])]
        assert blocks_in(store, RUN) == expected
        whole = path.read_bytes()
    for damaged in (b"", whole[:-1], whole[:50] + b"x" + whole[51:], whole + b"more"):
        path.write_bytes(damaged)
        known = list(index_blocks.each(path))
        assert known == expected[: len(known)]
        async with a_store(tmp_path) as store:
            await put(store, a_frame(b"", step="3"))
            assert blocks_in(store, RUN) == expected


async def test_recovery_gives_the_same_result_without_index_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    chance = random.Random(9)
    path = tmp_path / RUN
    async with a_store(tmp_path) as store:
        offsets = dict.fromkeys(("1", "2"), 0)
        for number in range(5_500):
            step = chance.choice("12")
            length = number if number in {700, 3_300, 3_301} else chance.randrange(1, 4)
            frame = a_gap(offsets[step], length) if length > 3 else a_frame(b"\n" * length, offsets[step])
            await store.append(RUN, replace(frame, step=step), term=0)
            offsets[step] += length
        await written(store, 5_500)
    whole = (path / "blocks").read_bytes()
    looked_at: list[int] = []
    add_each = run_state._add_records

    def counted(run: run_state.OpenRun, records: Sequence[FrameRecord], sizes: run_state._StoredLengths) -> int:
        looked_at.append(len(records))
        return add_each(run, records, sizes)

    monkeypatch.setattr(run_state, "_add_records", counted)
    believed = run_state.recover_run(path)
    assert looked_at == [1_024, 1_024, 380]  # two blocks with gaps, and the records that are in no block yet
    (path / "blocks").unlink()
    assert run_state.recover_run(path) == believed
    assert (path / "blocks").read_bytes() == whole
    assert (believed.gaps, believed.tails, believed.count) == (3, 3, 5_500)


@pytest.mark.parametrize("spoiled", ["index", "data"])
async def test_logs_damaged_within_an_index_block_are_truncated(tmp_path: Path, spoiled: str) -> None:
    async with a_store(tmp_path) as store:
        for offset in range(2_100):
            await store.append(RUN, a_frame(b"x", offset), term=0)
        await written(store, 2_100)
    if spoiled == "data":
        os.truncate(tmp_path / RUN / ATTEMPT / "1.1", 1_500)
    else:
        with (tmp_path / RUN / "index").open("r+b") as index:
            index.seek(1_500 * RECORD_BYTES)
            index.write(bytes(RECORD_BYTES))
    async with a_store(tmp_path) as store:
        assert await put(store, a_frame(b"")) == AppendResult(1_500)
        assert await put(store, a_frame(b"y" * 600, 1_500)) == AppendResult(2_100)
        assert len(blocks_in(store, RUN)) == 1


async def written(store: OutputStore, count: int) -> list[FrameRecord]:
    """Wait until there are `count` records, and return them."""
    while len(records := records_in(store, RUN, 0, count)) < count:
        await put(store, a_frame(b"", step="3"))
    return records


@pytest.mark.parametrize("step", ["../1", "", "1/2", "٣"])
async def test_path_traversal_in_the_ids_of_a_log_frame_is_rejected(tmp_path: Path, step: str) -> None:
    async with a_store(tmp_path) as store:
        with pytest.raises(PistageError):
            await store.append(RUN, a_frame(b"x", step=step), term=0)
        with pytest.raises(PistageError):
            await store.append("../../etc", a_frame(b"x"), term=0)
        with pytest.raises(PistageError):
            await store.append(RUN, a_frame(b"x", attempt="../x"), term=0)


async def test_many_runs_keep_few_files_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.logs.writer._FILES_OPEN", 4)
    monkeypatch.setattr("pistage.master.logs.writer._RUNS_OPEN", 4)
    before = len(os.listdir("/proc/self/fd"))  # noqa: PTH208 - counts within this process
    async with a_store(tmp_path) as store:
        runs = [wire.new_id() for _ in range(20)]
        for offset in range(3):
            for run_id in runs:
                assert await (await store.append(run_id, a_frame(b"x", offset), term=0)) == AppendResult(offset + 1)
        assert len(os.listdir("/proc/self/fd")) - before < 12  # noqa: PTH208
    assert len(os.listdir("/proc/self/fd")) == before  # noqa: PTH208


async def test_cancelled_listing_does_not_close_a_directory_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reading, go_on, told = threading.Event(), threading.Event(), list[str]()
    scandir = os.scandir

    class Watched:
        """A directory listing that notices if one thread closes it while another reads."""

        def __init__(self, path: Path) -> None:
            self._entries = scandir(path)

        def __enter__(self) -> Self:
            return self

        def __exit__(self, *_: object) -> None:
            told.append("closed")
            self._entries.close()

        def __iter__(self) -> Iterator[os.DirEntry[str]]:
            reading.set()
            assert go_on.wait(60)
            told.append("read")
            yield from self._entries

    for _ in range(3):
        (tmp_path / wire.new_id()).mkdir()
    async with a_store(tmp_path) as store:
        monkeypatch.setattr("pistage.master.logs.store.os.scandir", Watched)
        async with asyncio.TaskGroup() as group:
            listing = group.create_task(store.run_ids().__anext__())
            assert await asyncio.to_thread(reading.wait, 10)
            listing.cancel()
        go_on.set()
        await until(lambda: told == ["read", "closed"])


async def test_trailing_zeros_of_a_long_index_are_truncated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.logs.run_index._RECORDS_AT_ONCE", 3)
    async with a_store(tmp_path) as store:
        for offset in range(10):
            await put(store, a_frame(b"x", offset))
    with (tmp_path / RUN / "index").open("ab") as index:
        index.write(bytes(3 * RECORD_BYTES))
    async with a_store(tmp_path) as store:
        assert await put(store, a_frame(b"y", 10)) == AppendResult(11)
        assert [record.offset for record in records_in(store, RUN, 0, 99)] == list(range(11))
