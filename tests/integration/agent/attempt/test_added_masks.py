"""Tests of `::add-mask::` in step logs, with random chunks and agent restarts."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from pistage.agent.attempt.added_masks import AddedMasks
from pistage.agent.attempt.step_logs import StepOutput
from pistage.agent.journal.entries import Journal, JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.logs.outbox import Outbox, OutputRefusedError, StreamKey
from pistage.agent.logs.output_delay import OutputDelay
from pistage.agent.logs.workflow_commands import ADD_MASK, CommandLine
from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError
from pistage.agent.runtimes.process.secret_files import SecretFiles
from pistage.background import running
from pistage.core import limits
from pistage.wire import now_ms
from tests.support.agent.fake_log_store import FakeStore, kept_by
from tests.support.agent.fake_master import an_assign, script, task
from tests.support.agent.masking import added_masks, cut
from tests.support.nightly import seeds

SECRET = b"a-stored-secret"
VALUES = (b"first-value", b"493817", b"\xff\xfebinary", b"with 100%25")
Write = tuple[int, int, bytes]  # stream, offset, chunk


@pytest.fixture
def files(tmp_path: Path) -> Iterator[SecretFiles]:
    yield (files := SecretFiles(tmp_path))
    files.sweep(())


async def begin(directory: Path) -> None:
    journal = Journal(directory)
    await journal.begin(an_assign(task(script("true"))))
    journal.close()


async def logged(
    directory: Path, files: SecretFiles, writes: list[Write], *, is_whole: bool = True, delay_s: float = 0
) -> list[bytes]:
    """Pass `writes` through a new agent process, and return the stdout and stderr that it sends."""
    journal, outbox, store = Journal(directory), Outbox(wait_s=5), FakeStore()
    try:
        added = added_masks(journal.load()[0], files)
        added.base = Masks([SECRET.decode()])
        output = StepOutput(outbox, "attempt", "1", is_new=True, masks=added.base, added=added)
        output.settings.delay = OutputDelay(delay_s) if delay_s else None
        output.begin_part()
        async with running(output.release_delayed()):
            for write in writes:
                await output.write(*write)
            if is_whole:
                await output.end_part()
        async with kept_by(outbox, store):
            await output.kept()
    finally:
        journal.close()
    return [store.streams["attempt", "1", number].kept for number in (STDOUT, STDERR)]


def some_output(rng: Random) -> bytes:
    words = [SECRET, b" ", b"\n", b"::", b"first-", *(one.replace(b"%25", b"%") for one in VALUES)]
    commands = [b"\n::add-mask::%s%s" % (one, end) for one in VALUES for end in (b"\n", b"\r\n")]
    return b"".join(rng.choices(words * 4 + commands, k=40))


def some_writes(rng: Random, texts: dict[int, bytes]) -> list[Write]:
    """Split the streams into chunks, and interleave them."""
    left = {}
    for number, text in texts.items():
        places = sorted(rng.sample(range(len(text)), rng.choice([0, 10, len(text)])))
        left[number] = list(zip([0, *places], cut(text, *places), strict=True))
    order = [number for number, chunks in left.items() for _ in chunks]
    rng.shuffle(order)
    return [(number, *left[number].pop(0)) for number in order]


def by_lines(text: bytes) -> bytes:
    known, masked = [SECRET], b""
    for line in text.splitlines(keepends=True):
        if command := re.fullmatch(rb"::add-mask::(.*?)(\r?\n)", line):
            known.append(command[1].replace(b"%25", b"%"))
            masked += b"::add-mask::***" + command[2]
        else:
            masked += re.sub(b"|".join(map(re.escape, known)), b"***", line)
    return masked


@pytest.mark.parametrize("seed", range(seeds(6, 100)))
async def test_a_value_is_masked_from_its_own_line_on_in_any_chunking(
    tmp_path: Path, files: SecretFiles, seed: int
) -> None:
    text = some_output(rng := Random(seed))
    await begin(tmp_path)
    assert await logged(tmp_path, files, some_writes(rng, {STDOUT: text})) == [by_lines(text), b""]


@pytest.mark.parametrize("seed", range(seeds(6, 100)))
async def test_delayed_output_is_masked_with_the_values_that_it_overtook(
    tmp_path: Path, files: SecretFiles, seed: int
) -> None:
    with_mask, with_value = (STDOUT, STDERR) if seed % 2 else (STDERR, STDOUT)
    texts = {with_mask: some_output(rng := Random(seed)) + b"\n::add-mask::a-token", with_value: b"<a-token>\n" * 2}
    await begin(tmp_path)
    streams = await logged(tmp_path, files, some_writes(rng, texts), delay_s=3_600)
    expected = {with_mask: by_lines(texts[with_mask] + b"\n")[:-1], with_value: b"<***>\n" * 2}
    assert streams == [expected[STDOUT], expected[STDERR]]


async def test_the_next_write_raises_if_delayed_output_was_refused(tmp_path: Path) -> None:
    await begin(tmp_path)
    with closing(Journal(tmp_path)) as journal:
        added, outbox = added_masks(journal.load()[0], None), Outbox(wait_s=5)
        output = StepOutput(outbox, "attempt", "1", is_new=True, masks=added.base, added=added)
        output.settings.delay = OutputDelay(0.01)
        await output.write(STDOUT, 0, b"1\n")
        outbox.drop(output.keys)
        await output.release_delayed()
        with pytest.raises(OutputRefusedError):
            await output.write(STDOUT, 2, b"2\n")


async def test_delayed_output_keeps_its_order_and_time_and_is_sent_while_the_command_runs(tmp_path: Path) -> None:
    await begin(tmp_path)
    sent: asyncio.Queue[tuple[bytes, int | None]] = asyncio.Queue()

    class RecordingOutbox(Outbox):
        async def put(self, key: StreamKey, offset: int, data: bytes, *, at: int | None = None) -> None:
            sent.put_nowait((data, at))

    with closing(Journal(tmp_path)) as journal:
        added = added_masks(journal.load()[0], None)
        output = StepOutput(RecordingOutbox(wait_s=5), "attempt", "1", is_new=True, masks=added.base, added=added)
        output.settings.delay = OutputDelay(0.01)
        output.begin_part()
        writes = [(STDERR, 0, b"1\n"), (STDOUT, 0, b"2\n"), (STDERR, 2, b"3\n"), (STDOUT, 2, b"4\n")]
        async with running(output.release_delayed()):
            for write in writes:
                await output.write(*write)
            written_at = now_ms()
            chunks, times = zip(*[await sent.get() for _ in writes], strict=True)
        assert list(chunks) == [chunk for _, _, chunk in writes]
        assert max(times) <= written_at


@pytest.mark.parametrize("seed", range(seeds(6, 100)))
async def test_a_restarted_agent_masks_the_same_bytes_in_any_order_of_the_streams(
    tmp_path: Path, files: SecretFiles, seed: int
) -> None:
    rng = Random(seed)
    texts = {STDOUT: some_output(rng), STDERR: some_output(rng)}
    await begin(tmp_path)
    first = await logged(tmp_path, files, some_writes(rng, texts), delay_s=rng.choice([0, 3_600]))
    assert await logged(tmp_path, files, some_writes(rng, texts), delay_s=rng.choice([0, 3_600])) == first
    journaled = b"".join(file.read_bytes() for file in tmp_path.iterdir())
    assert b"masked:" in journaled
    assert not any(value.lstrip(b"\xff\xfe")[:6] in journaled for value in VALUES)


async def test_a_value_from_before_a_restart_is_masked_in_new_output(tmp_path: Path, files: SecretFiles) -> None:
    await begin(tmp_path)
    await logged(tmp_path, files, [(STDERR, 0, b"a-token "), (STDOUT, 0, b"::add-mask::a-token\n")], is_whole=False)
    assert await logged(tmp_path, files, [(STDERR, 0, b"a-token a-token")]) == [b"", b"a-token ***"]


async def test_a_restarted_agent_gives_up_if_the_values_are_gone(tmp_path: Path, files: SecretFiles) -> None:
    await begin(tmp_path)
    await logged(tmp_path, files, [(STDOUT, 0, b"::add-mask::a-token")])
    files.sweep(())
    with pytest.raises(ExecutionError, match="cannot be masked"):
        await logged(tmp_path, files, [])


async def test_each_line_of_a_value_is_masked(tmp_path: Path, files: SecretFiles) -> None:
    await begin(tmp_path)
    text = b"::add-mask::Zm9vYmFy1x%0AcXV1eDk4y2\n<cXV1eDk4y2>"
    assert await logged(tmp_path, files, [(STDOUT, 0, text)]) == [b"::add-mask::***\n<***>", b""]


async def test_nothing_is_logged_after_an_overlong_value(tmp_path: Path, files: SecretFiles) -> None:
    await begin(tmp_path)
    writes = [(STDOUT, 0, b"before\n::add-mask::" + b"x" * 70_000 + b"\nafter\n"), (STDERR, 0, b"xxxx")]
    assert await logged(tmp_path, files, writes) == [b"before\n::add-mask::***\n", b""]


async def test_delayed_output_that_overtook_an_overlong_value_is_discarded(tmp_path: Path, files: SecretFiles) -> None:
    await begin(tmp_path)
    writes = [(STDERR, 0, b"xxxx"), (STDOUT, 0, b"before\n"), (STDOUT, 7, b"::add-mask::" + b"x" * 70_000 + b"\nafter")]
    assert await logged(tmp_path, files, writes, delay_s=3_600) == [b"before\n::add-mask::***\n", b""]


class Stream:
    def __init__(self) -> None:
        self.key, self.position = StreamKey("attempt", "1", STDOUT), (1, 0)


class Attempt:
    """The added masks of an attempt in one agent process, and what they have reported."""

    def __init__(self, entry: JournalEntry, files: SecretFiles | None) -> None:
        self.warnings, self.errors, self.changes = set[str](), list[ExecutionError](), list[Masks]()
        self.added = AddedMasks(entry, files, self.warnings, on_change=self.changes.append, fail=self.errors.append)
        self.added.restore()

    def add(self, *values: str, offset: int = 0) -> None:
        for value in values:
            line = CommandLine(name=ADD_MASK, text=f"::add-mask::{value}", end=b"\n", is_cut=False)
            self.added.add(line, Stream(), offset)


@pytest.fixture
async def entry(tmp_path: Path) -> AsyncIterator[JournalEntry]:
    with closing(Journal(tmp_path)) as journal:
        yield await journal.begin(an_assign(task(script("true"))))


@pytest.mark.parametrize(("count", "size"), [(limits.ADDED_MASKS_MAX, 4), (2, limits.ADDED_MASKS_BYTES_MAX // 2)])
async def test_the_first_new_value_above_a_limit_fails_the_attempt(
    entry: JournalEntry, files: SecretFiles, count: int, size: int
) -> None:
    attempt, values = Attempt(entry, files), [str(number).zfill(size) for number in range(count)]
    attempt.add(*values, values[0])
    assert not attempt.errors
    attempt.add("more")
    assert len(attempt.errors) == 1
    with pytest.raises(ExecutionError, match="cannot be masked"):
        Attempt(entry, files)


@pytest.mark.parametrize("text", ["::add-mask::known", "::add-mask::x", "::add-mask name="])
async def test_a_cut_line_fails_the_attempt_however_it_starts(entry: JournalEntry, text: str) -> None:
    (attempt := Attempt(entry, None)).add("known")
    attempt.added.add(CommandLine(name=ADD_MASK, text=text, end=b"", is_cut=True), Stream(), 0)
    assert attempt.errors


@pytest.mark.parametrize(("value", "is_warned"), [("", False), (" abc ", True), ("abcd", False)])
async def test_a_value_that_is_too_short_gets_a_warning(entry: JournalEntry, value: str, is_warned: bool) -> None:
    (attempt := Attempt(entry, None)).add(value)
    assert bool(attempt.warnings) is is_warned


async def test_replayed_output_is_split_where_the_next_value_of_its_command_applies(entry: JournalEntry) -> None:
    attempt, stream = Attempt(entry, None), Stream()
    attempt.add("first", offset=10)
    attempt.add("second", offset=30)
    for stream.position, due in {(0, 4): (0, None), (1, 4): (0, 6), (1, 10): (1, 20), (1, 30): (2, None)}.items():
        assert attempt.added.due_at(stream) == due


async def test_the_attempt_is_given_only_masks_with_all_secrets_and_values(entry: JournalEntry) -> None:
    (attempt := Attempt(entry, None)).add("first", "second")
    added = attempt.added
    added.base = Masks([SECRET.decode()])
    await added.masks(added.base, 1)
    await added.masks(Masks(()))
    assert await added.masks(added.base) is await added.masks(added.base)
    await added.refresh()
    assert [one.in_text(f"first, second, {SECRET.decode()}") for one in attempt.changes] == ["***, ***, ***"] * 3


async def test_a_variable_with_a_value_is_stored_outside_the_journal(entry: JournalEntry, files: SecretFiles) -> None:
    (attempt := Attempt(entry, files)).add("s3cret")
    variables = {"HEADER": "Bearer s3cret", "MODE": "fast"}
    concealed = await attempt.added.concealed(variables)
    assert "s3cret" not in str(concealed) and concealed["MODE"] == "fast"
    for added in (attempt.added, Attempt(entry, files).added):
        assert (added.revealed(concealed), added.due_at(Stream())) == (variables, (1, None))


@pytest.mark.parametrize("has_files", [True, False])
async def test_no_value_is_left_after_the_attempt(entry: JournalEntry, files: SecretFiles, has_files: bool) -> None:
    (attempt := Attempt(entry, files if has_files else None)).add("first", "second")
    attempt.added.remove_files()
    with pytest.raises(ExecutionError, match="cannot be masked"):
        Attempt(entry, files if has_files else None)
