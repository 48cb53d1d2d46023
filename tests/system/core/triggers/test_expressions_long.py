"""Fuzz tests of the expressions that select values from a webhook payload."""

import random
import string
from typing import Any

from pistage.core.triggers.expressions import ExpressionError, find, parse_expression
from tests.support.core.triggers.payloads import PAYLOAD


def test_random_strings_parse_or_raise_an_expression_error() -> None:
    rng = random.Random(6)
    alphabet = string.printable + "?.[]{}\"'é\ud800\0"
    pieces = ["ref", "commits", "[0]", "[1]", ".", "??", " ", '"x"', "null", "1e999", "-0", "{{", "__class__", "\\"]
    taken = 0
    for _ in range(100_000):
        if rng.random() < 0.5:
            text = "".join(rng.choices(pieces, k=rng.randrange(12)))
        else:
            text = "".join(rng.choices(alphabet, k=rng.randrange(40)))
        try:
            expression = parse_expression(text)
        except ExpressionError as error:
            assert error.message
            continue
        taken += 1
        found = find(expression, PAYLOAD)
        assert found.is_absent or found.value == expression.default or _is_in(found.value, PAYLOAD)
    assert taken > 1_000


def _is_in(value: Any, payload: Any) -> bool:
    inner = payload.values() if isinstance(payload, dict) else payload if isinstance(payload, list) else ()
    return value is payload or any(_is_in(value, one) for one in inner)
