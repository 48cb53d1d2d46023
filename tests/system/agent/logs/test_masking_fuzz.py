"""Fuzz tests that compare secret masking on random text with a naive reference implementation."""

import random

import pytest

from pistage.agent.logs.encodings import encodings_of
from tests.support import nightly
from tests.support.agent.masked import cut, masked, oracle


@pytest.mark.parametrize("seed", range(nightly.seeds(20, 60)))
def test_masking_matches_the_reference_on_random_text(seed: int) -> None:
    chance = random.Random(seed)
    letters = chance.choice(["ab", "abc", "a'%=", "ö-\n"])
    secrets = [
        "".join(chance.choices(letters, k=chance.choice([8, 9, 12, 70, 140]))) for _ in range(chance.randint(1, 6))
    ]
    encodings = sorted({one for secret in secrets for one in encodings_of(secret)}) or [b"x"]
    pieces = []
    for _ in range(30):
        spelling = chance.choice(encodings)
        start = chance.randrange(len(spelling))
        kinds = [spelling, spelling[start:], spelling[:start], "".join(chance.choices(letters, k=5)).encode()]
        pieces.append(chance.choice(kinds))
    text = b"".join(pieces)
    expected = oracle(secrets, text)
    assert masked(secrets, [text]) == expected
    for _ in range(5):
        places = sorted(chance.randrange(len(text) + 1) for _ in range(chance.randint(1, 40)))
        assert masked(secrets, cut(text, *places)) == expected
