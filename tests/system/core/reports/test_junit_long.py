"""Randomized tests of reading JUnit reports in chunks."""

import random
from xml.sax.saxutils import escape, quoteattr

import pytest

from tests.support.core.reports.reading import counts, read


@pytest.mark.parametrize("seed", range(50))
def test_random_reports_give_the_same_result_for_any_chunk_size(seed: int) -> None:
    rng = random.Random(seed)
    ends = [rng.choice(["passed", "failed", "skipped"]) for _ in range(rng.randrange(300))]
    bodies = {"passed": "<system-out>ok</system-out>", "skipped": "<skipped/>"}
    tests = []
    for end in ends:
        said = "".join(rng.choices("ab<>&\"'ü日\n ]", k=rng.randrange(50)))
        body = bodies.get(end) or f"<failure message={quoteattr(said)}>{escape(said)}</failure>"
        tests.append(f"<testcase name={quoteattr(said)} time='{rng.random()}'>{body}</testcase>")
    text = f"<testsuites><testsuite>{''.join(tests)}</testsuite></testsuites>"
    whole, pieces = read(text), read(text, piece=rng.randrange(1, 200))
    assert counts(whole) == tuple(ends.count(end) for end in ("passed", "failed", "skipped"))
    assert (whole.failures, whole.slowest) == (pieces.failures, pieces.slowest)
