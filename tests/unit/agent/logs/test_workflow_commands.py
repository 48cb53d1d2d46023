"""Tests of the parser and the scanner of workflow commands, such as `::error::`."""

import itertools
import re
from random import Random

import pytest

from pistage.agent.logs.workflow_commands import CommandLine, CommandScanner, WorkflowCommand, parse_command
from pistage.core import limits
from tests.support.agent.masking import cut
from tests.support.nightly import seeds

PIECES = [
    *(b"::error", b"::WARNING", b"::notice", b"::add-mask", b"::Add-Mask::", b"::stop-commands::", b"::group::"),
    *(b"::", b"::", b":", b" ", b"\t", b"\n", b"\n", b"\n", b"\r", b"\r\n", b"t", b"::t::", b" file=a,line=1", b"\xff"),
]


def scanned(*chunks: bytes) -> tuple[bytes, list[tuple[str, str]]]:
    """Return the output, with `<mask>` for each `add-mask` line, and the name and text of each command."""
    scanner, output, commands = CommandScanner(), b"", []
    for piece in itertools.chain(*map(scanner.feed, chunks), scanner.finish()):
        if isinstance(piece, CommandLine):
            commands.append((piece.name, piece.text))
            output += b"<mask>" + piece.end if piece.name == "add-mask" else b""
        else:
            output += piece
    return output, commands


def by_lines(data: bytes) -> tuple[bytes, list[tuple[str, str]]]:
    """Do the same as `scanned`, on one complete line at a time."""
    output, commands, token = b"", [], None
    for indent, line, end in re.findall(rb"([ \t]*)([^\r\n]*)([\r\n]?)", data):
        head, separator, message = line[2:].partition(b"::")
        name = head.split(b" ")[0].lower() if line.startswith(b"::") and separator else None
        output += indent + (b"<mask>" if name == b"add-mask" else line) + end
        if name == b"add-mask" or (token is None and name in {b"error", b"warning", b"notice"}):
            commands.append((name.decode(), line.decode(errors="surrogateescape")))
        elif token is None and name == b"stop-commands":
            token = message.lower() or None
        elif name == token:
            token = None
    return output, commands


def test_the_line_of_the_actions_toolkit_is_parsed() -> None:
    # Printed by `error` of @actions/core 1.11.
    line = "::error title=t%3A1%2C2%25,file=d%2Cir/a%3Ab.js,line=3,endLine=4,col=2::a%250A 100%25%0D%0Ab::c"
    properties = {"title": "t:1,2%", "file": "d,ir/a:b.js", "line": "3", "endline": "4", "col": "2"}
    assert parse_command(line) == WorkflowCommand(name="error", properties=properties, message="a%0A 100%\r\nb::c")


def test_a_message_keeps_the_escapes_of_properties() -> None:
    assert parse_command("::Notice ,x=,=y,Title=a=b ::%3A%2C%0a") == WorkflowCommand(
        name="notice", properties={"title": "a=b"}, message="%3A%2C%0a"
    )


def test_any_escaped_text_is_restored() -> None:
    rng = Random(1)
    for _ in range(2_000):
        title, message = ("".join(rng.choices([*"%:,=\r\n ä", "0A", "25", "3A", "::"], k=8)) + "." for _ in range(2))
        escaped = [one.replace("%", "%25").replace("\r", "%0D").replace("\n", "%0A") for one in (title, message)]
        line = f"::error title={escaped[0].replace(':', '%3A').replace(',', '%2C')}::{escaped[1]}"
        assert parse_command(line) == WorkflowCommand(name="error", properties={"title": title}, message=message)


@pytest.mark.parametrize("seed", range(seeds(2, 40)))
def test_any_chunking_gives_the_result_of_reading_whole_lines(seed: int) -> None:
    rng, names = Random(seed), set()
    for _ in range(1_000):
        data = b"".join(rng.choices(PIECES, k=rng.randrange(40)))
        places = rng.sample(range(len(data) + 1), rng.choice([0, len(data) // 10, len(data)]))
        expected = by_lines(data)
        assert scanned(*cut(data, *places)) == expected, (data, sorted(places))
        names |= {name for name, _ in expected[1]}
    assert names == {"error", "warning", "notice", "add-mask"}


def test_stop_commands_suspends_annotations_but_not_masking() -> None:
    _, commands = scanned(b"::stop-commands::x\n::error::a\n::add-mask::b\n::x::\n::error::c\n")
    assert commands == [("add-mask", "::add-mask::b"), ("error", "::error::c")]


def test_an_overlong_annotation_is_cut_but_stays_whole_in_the_output() -> None:
    data = b"::error::" + b"x" * 3 * limits.COMMAND_LINE_BYTES_MAX + b"\n"
    output, [(_, text)] = scanned(*cut(data, 5, 70_000, 140_000))
    assert (output, len(text)) == (data, limits.COMMAND_LINE_BYTES_MAX + 1)


@pytest.mark.parametrize(("stop", "resume"), [(b"ABC", b"ABC"), (b"ABC", b"abc"), (b"abc", b"ABC")])
def test_only_the_first_stop_token_resumes_commands_in_any_case(stop: bytes, resume: bytes) -> None:
    ignored = b"::stop-commands::OTHER\n::OTHER::\n::error::a\n"
    _, commands = scanned(b"::stop-commands::%b\n%b::%b::\n::error::b\n" % (stop, ignored, resume))
    assert commands == [("error", "::error::b")]


def test_an_add_mask_line_that_is_cut_before_its_value_is_withheld() -> None:
    output, _ = scanned(b"::add-mask " + b"x" * limits.COMMAND_LINE_BYTES_MAX + b"::s3cret\n")
    assert output == b"<mask>\n"


@pytest.mark.parametrize("excess", [0, 1])
def test_only_a_line_above_the_limit_is_cut(excess: int) -> None:
    pieces = CommandScanner().feed(b"::error::".ljust(limits.COMMAND_LINE_BYTES_MAX + excess, b"x") + b"\n")
    assert [one.is_cut for one in pieces if isinstance(one, CommandLine)] == [bool(excess)]


def test_a_command_starts_with_two_colons_and_may_have_spaces_between_properties() -> None:
    assert parse_command(": error::a") is None
    assert parse_command("::error file=a, line=1::b").properties == {"file": "a", "line": "1"}
