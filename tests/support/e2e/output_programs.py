"""Shell scripts that print known bytes in any runtime, with the expected content of each stream.

The scripts need only BusyBox. No two positions in their output are alike, so a lost, duplicated or misplaced chunk of
any length changes the SHA-256. Empty lines are the exception, and are counted.
"""

from __future__ import annotations

import base64
import hashlib
import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final

Parts = Callable[[], Iterable[bytes]]
WITNESS: Final = "witness"  # a file in the directory in which a step runs


@dataclass(frozen=True, slots=True)
class Sum:
    """The length and SHA-256 of a stream."""

    length: int
    sha256: str


@lru_cache(maxsize=64)
def printed_by(program: Program, stream: str) -> Sum:
    """Return the expected length and hash of a program's stream."""
    return sum_of(program.parts(stream))


def sum_of(parts: Iterable[bytes]) -> Sum:
    length, digest = 0, hashlib.sha256()
    for part in parts:
        length += len(part)
        digest.update(part)
    return Sum(length, digest.hexdigest())


def _nothing() -> Iterable[bytes]:
    return ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    """A script and its expected output. With `stays`, it keeps running after printing, until it is killed."""

    title: str
    script: str
    stdout: Parts = _nothing
    stderr: Parts = _nothing
    stays: bool = False

    def parts(self, stream: str) -> Iterable[bytes]:
        return {"stdout": self.stdout, "stderr": self.stderr}[stream]()

    def own(self, **more: Any) -> dict[str, Any]:
        """Return a pipeline in which the script is the main process of its container."""
        return {"name": self.title, "image": "busybox", "retry": 0, "run": self.script} | more

    def shared(self, **more: Any) -> dict[str, Any]:
        """Return a pipeline in which the script is the second step in a shared container."""
        steps = [{"run": "true", "image": "busybox"}, {"run": self.script} | more]
        return {"name": self.title, "retry": 0, "uses": {"main": steps}}


# --- text ------------------------------------------------------------------------------------------------------------

_LINE_BYTES: Final = 100
_FILLER: Final = "x" * (_LINE_BYTES - 12)


def text(size: int) -> Program:
    """Return a program that prints `size` bytes as numbered 100-byte lines."""
    count = size // _LINE_BYTES
    return Program(title="Text", script=_numbering(count, "\\n"), stdout=lambda: _numbered(count, b"\n"))


def one_line(size: int) -> Program:
    """Return a program that prints `size` bytes as numbered 100-byte words on one line, without a final newline."""
    count = size // _LINE_BYTES
    return Program(title="One line", script=_numbering(count, " "), stdout=lambda: _numbered(count, b" "))


def _numbering(count: int, end: str) -> str:
    return f"""awk 'BEGIN {{ for (i = 0; i < {count}; i++) printf "%010d {_FILLER}{end}", i }}'"""


def _numbered(count: int, end: bytes) -> Iterator[bytes]:
    pattern = b"%010d " + _FILLER.encode() + end
    for start in range(0, count, 10_000):
        yield b"".join([pattern % number for number in range(start, min(count, start + 10_000))])


def empty_lines(count: int) -> Program:
    return Program(title="Empty lines", script=f"{{ yes '' || :; }} | head -n {count}", stdout=lambda: (b"\n" * count,))


def both(count: int) -> Program:
    """Return a program that alternately prints `count` lines to stdout and stderr."""
    script = f'i=0; while [ $i -lt {count} ]; do i=$((i+1)); echo "out $i"; echo "err $i" >&2; done'
    return Program(
        title="Both",
        script=script,
        stdout=lambda: _lines(count, b"out %d\n"),
        stderr=lambda: _lines(count, b"err %d\n"),
    )


def _lines(count: int, pattern: bytes) -> Iterator[bytes]:
    return (pattern % number for number in range(1, count + 1))


def nothing() -> Program:
    return Program(title="Nothing", script="true")


# --- bytes of every kind ---------------------------------------------------------------------------------------------

_BLOCK: Final = random.Random(5).randbytes(24 * 1024)
_SHEET_BLOCKS: Final = 32
_SHEET: Final = b"".join(_BLOCK[start:] for start in range(_SHEET_BLOCKS))
_MAKE_BLOCK: Final = f"""d=$(mktemp -d); echo {base64.b64encode(_BLOCK).decode()} | base64 -d >"$d/block"\n"""


def _tails(count: int, file: str) -> str:
    return f"""i=0; while [ $i -lt {count} ]; do i=$((i+1)); tail -c +$i "$d/{file}"; done"""


_MAKE_SHEET: Final = f"""{_MAKE_BLOCK}{_tails(_SHEET_BLOCKS, "block")} >"$d/sheet"\n"""


def noise(size: int) -> Program:
    """Return a program that prints at least `size` random bytes: one block repeated, each time one byte shorter at the
    start.
    """
    count = -(-size // len(_SHEET)) + 1
    return Program(
        title="Noise",
        script=f"""{_MAKE_SHEET}{_tails(count, "sheet")}\nrm -r "$d\"""",
        stdout=lambda: (_SHEET[start:] for start in range(count)),
    )


def last_words() -> Program:
    """Return a program that prints random bytes to both streams just before it exits, less than a pipe buffer."""
    return Program(
        title="Last words",
        script=f"""{_MAKE_BLOCK}sleep 0.2; cat "$d/block" >&2; exec cat "$d/block\"""",
        stdout=lambda: (_BLOCK,),
        stderr=lambda: (_BLOCK,),
    )


def until_killed() -> Program:
    """Return a program that prints text and random bytes to both streams, writes the witness file and ignores stop
    signals.
    """
    count = 2_000
    first = _numbering(count, "\\n")
    return Program(
        title="Until killed",
        script=f"""trap '' TERM; {_MAKE_BLOCK}{first}
cat "$d/block" >&2; cat "$d/block"; mkfifo "$d/never"; echo printed >{WITNESS}; read -r word <>"$d/never\"""",
        stdout=lambda: (*_numbered(count, b"\n"), _BLOCK),
        stderr=lambda: (_BLOCK,),
        stays=True,
    )


#: Prints each line first, then records it in the witness file.
ENDLESS: Final = f'i=0; while :; do i=$((i+1)); echo "line $i"; echo "$i" >>{WITNESS}; done'


def endless_lines(count: int) -> bytes:
    return b"".join(_lines(count, b"line %d\n"))


def at_length(bursts: int) -> Program:
    """Return a program that prints a numbered burst of random bytes to each stream every 0.1 s, 480 KB/s in total."""
    script = f"""{_MAKE_BLOCK}i=0; while [ $i -lt {bursts} ]; do i=$((i+1))
tail -c +$i "$d/block"; echo "burst $i"; tail -c +$((i+i)) "$d/block" >&2; echo "burst $i" >&2; sleep 0.1; done"""
    return Program(
        title="At length",
        script=script,
        stdout=lambda: _bursts(_BLOCK, bursts, 1),
        stderr=lambda: _bursts(_BLOCK, bursts, 2),
    )


FLOOD: Final = "Flood"


def flood(bursts: int) -> Program:
    """Return a program like `at_length` that prints half as many bursts, of 780 KB each, to stdout only."""
    script = f"""{_MAKE_SHEET}i=0; while [ $i -lt {bursts // 2} ]; do i=$((i+1))
tail -c +$i "$d/sheet"; echo "burst $i"; sleep 0.2; done"""
    return Program(title=FLOOD, script=script, stdout=lambda: _bursts(_SHEET, bursts // 2, 1))


def _bursts(source: bytes, bursts: int, stride: int) -> Iterator[bytes]:
    for number in range(1, bursts + 1):
        yield source[number * stride - 1 :] + b"burst %d\n" % number
