"""Tests of how an attempt decodes, masks and bounds the files in $PISTAGE_SUMMARY."""

import asyncio
import random
from pathlib import Path

import pytest

from pistage.agent.attempt import summaries
from pistage.agent.attempt.summaries import masked_markdown
from pistage.agent.logs.masking import Masks
from pistage.core import limits
from pistage.core.attempt_events import Finished, WrittenSummary
from pistage.core.model import State
from pistage.value import replace
from tests.support.agent.attempt.scripted import Attempt
from tests.support.agent.fake_master import script, task

SECRET = "tok_3Xq9vLm27Rwz"
KEY = "first-line-9fK2\nsecond-line-7hQ4"


async def summary_of(directory: Path, *files: bytes) -> WrittenSummary | None:
    return (await end_of(directory, *files)).summary


async def end_of(directory: Path, *files: bytes) -> Finished:
    """Run one step per file, check that the journal has no secret, and return the last event."""
    attempt = Attempt(directory, task(*(script(str(at), id=str(at)) for at, _ in enumerate(files, 1))))
    attempt.assign = replace(attempt.assign, masks=(SECRET, KEY))
    attempt.machine.summaries = {str(at): data for at, data in enumerate(files, 1)}
    await attempt.begin()
    assert (await attempt.run()).state is State.SUCCEEDED
    entry = attempt.taken_up()._entry
    assert SECRET[:6] not in repr([*entry.notes(""), *entry.events])
    return next(event for event in attempt.events if isinstance(event, Finished))


@pytest.mark.parametrize(
    ("data", "markdown"),
    [
        (b"\xef\xbb\xbf# a\r\nb\xff\0", "# a\nb\ufffd\n"),
        (f"é {SECRET}\r\n".encode("utf-16"), "é ***\n"),
        (KEY.replace("\n", "\r\n").encode() + b" end", "***\n*** end\n"),
        (f"{SECRET[:9]}\n{SECRET[9:]}".encode(), "***\n"),
        (SECRET.replace("_", "\\_").encode(), "***\n"),
        (f"{SECRET[:9]}\x1b[1m{SECRET[9:]}".encode(), "***\n"),
    ],
)
async def test_a_summary_is_decoded_and_masked(tmp_path: Path, data: bytes, markdown: str) -> None:
    assert await summary_of(tmp_path, data) == WrittenSummary(markdown=markdown)


@pytest.mark.parametrize(
    "text",
    [
        f"> {SECRET[:9]}\n> {SECRET[9:]}",
        "".join(f"&#{ord(char)};" for char in SECRET),
        f"{SECRET[:9]}**{SECRET[9:]}**",
        f"<code>{SECRET[:9]}</code><br>{SECRET[9:]}",
        f"[{SECRET[:9]}](https://example.org/){SECRET[9:]}",
        f"{SECRET[:9]}[{SECRET[9:]}](https://example.org/)",
        f"[report](https://example.org/?token=&#116;{SECRET[1:]})",
    ],
)
async def test_a_summary_that_renders_as_a_secret_is_discarded(tmp_path: Path, text: str) -> None:
    end = await end_of(tmp_path, text.encode(), b"harmless")
    assert end.summary == WrittenSummary(markdown="harmless\n")
    assert end.notes == ("a task: the summary of step 1 was discarded, because it shows a secret when it is rendered",)


async def test_neighboring_cells_are_not_joined_into_a_secret(tmp_path: Path) -> None:
    table = f"|a|b|\n|-|-|\n|{SECRET[6:]}|{SECRET[:5]}|\n|{SECRET[5:]}|x|\n"
    assert await summary_of(tmp_path, table.encode()) == WrittenSummary(markdown=table)


async def test_a_summary_that_cannot_be_read_in_time_leaves_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempt = Attempt(tmp_path, task(script("1")))
    monkeypatch.setattr(summaries, "_WITHIN_S", 0)
    monkeypatch.setattr(attempt.machine, "summary", lambda *_: asyncio.Event().wait())
    await attempt.begin()
    assert (await attempt.run()).state is State.SUCCEEDED
    assert attempt.events[-1].notes == ("a task: the summary of step 1 is missing: it could not be read in 0 s",)


async def test_blank_files_are_no_summary(tmp_path: Path) -> None:
    assert await summary_of(tmp_path, b"", b" \n") is None


async def test_the_limit_covers_all_steps_and_cuts_no_secret(tmp_path: Path) -> None:
    first = "x" * (limits.SUMMARY_BYTES_MAX - 11) + "\n"
    summary = await summary_of(tmp_path, first.encode(), f"{SECRET} and more".encode(), b"dropped")
    assert summary == WrittenSummary(markdown=f"{first}*** and mo", is_truncated=True)


async def test_the_end_of_what_is_read_cuts_no_secret(tmp_path: Path) -> None:
    summary = await summary_of(tmp_path, f" {SECRET}".encode() * 10_000)
    assert summary is not None and summary.is_truncated and set(summary.markdown.split()) == {"***"}


def test_a_secret_is_masked_wherever_it_is_wrapped() -> None:
    rng, masks = random.Random(1), Masks([SECRET])
    for _ in range(300):
        wrapped = "".join(char + rng.choice(["", "", "\n", "\r\n", "  \n  \n ", "\\"]) for char in SECRET[:-1])
        summary = masked_markdown(WrittenSummary(markdown=f"a\\\n{wrapped}{SECRET[-1]}\n b"), masks)
        assert summary.markdown == "a\\\n***\n b"
