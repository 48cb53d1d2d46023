"""Tests of finding a command's exit code at the end of its output stream, without altering the output.

The supervisor, Pistage's helper program inside containers, appends the exit code in a trailer that starts with a
marker.
"""

import random

from pistage.agent.runtimes.supervisor.trailer import TrailerScanner
from pistage.core.usage import StepUsage
from tests.support.cases import each

NONCE = "0123456789abcdef"
MARK = b"\x01" + NONCE.encode() + b":"


@each("seed", range(200))
def test_output_is_unchanged_at_any_chunk_boundaries(seed: int) -> None:
    rng = random.Random(seed)
    # Output with many prefixes of the trailer marker.
    pieces = [MARK[: rng.randint(1, len(MARK) - 1)], b"\x01", MARK + b"x", b"line\n", rng.randbytes(rng.randint(0, 30))]
    text = b"".join(rng.choice(pieces) for _ in range(rng.randint(0, 40)))
    whole = text + MARK + b"%d\n" % rng.randint(0, 255) + b"noise of a process left behind"
    scanner = TrailerScanner(NONCE)
    out = b""
    while whole:
        size = rng.randint(1, 20)
        out += scanner.feed(whole[:size])
        whole = whole[size:]
    assert out == text
    assert scanner.code is not None


def test_ordinary_output_is_not_held_back() -> None:
    assert TrailerScanner(NONCE).feed(b"a prompt without a newline: ") == b"a prompt without a newline: "


def test_unterminated_marker_is_not_held_back_forever() -> None:
    assert TrailerScanner(NONCE).feed(MARK + b"1" * 100) == MARK + b"1" * 100


def test_trailer_of_another_command_is_treated_as_output() -> None:
    scanner = TrailerScanner(NONCE)
    assert scanner.feed(b"\x01fedcba9876543210:0\n") == b"\x01fedcba9876543210:0\n"
    assert scanner.code is None


@each(
    ("told", "expected"),
    [
        (b"0", (0, False, None)),
        (b"137:oom", (137, True, None)),
        (b"137:oom:150,2048", (137, True, StepUsage(cpu_ms=1_500, memory_bytes=2 << 20))),
        (b"1:99999999999999999999,1", (1, False, None)),
    ],
)
def test_trailer_carries_exit_code_oom_flag_and_usage(told: bytes, expected: tuple) -> None:
    scanner = TrailerScanner(NONCE)
    scanner.feed(MARK + told + b"\n")
    assert (scanner.code, scanner.is_oom, scanner.usage) == expected
