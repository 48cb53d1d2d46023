"""Tests of pruning large webhook payloads to the values that expressions use, without changing their results."""

import json
import random
from typing import Any

import pytest

from pistage.core.triggers.expressions import PathExpression, find
from pistage.core.triggers.pruning import prune

NAMES = ["a", "b", "c", "$x", "d\u00e9", 'e"', "\\"]
TEXTS = ["", 'a"b', "\\", "[", '{"x":1}', "\u00e9\n]", "\U0001f600", "x" * 50]


def a_value(rng: random.Random, depth: int) -> Any:
    match rng.randrange(8 if depth < 4 else 5):
        case 0 | 1:
            return rng.choice(TEXTS)
        case 2:
            return rng.randrange(-5, 1000)
        case 3:
            return rng.choice([None, True, False])
        case 4:
            return rng.random() * 10 ** rng.randrange(-5, 20)
        case 5 | 6:
            return {rng.choice(NAMES): a_value(rng, depth + 1) for _ in range(rng.randrange(5))}
        case _:
            return [a_value(rng, depth + 1) for _ in range(rng.randrange(5))]


def a_path(rng: random.Random) -> tuple[str | int, ...]:
    steps: list[str | int] = ["a", "b", "c", "$x", 0, 1, 2]
    return tuple(rng.choice(steps if depth else steps[:4]) for depth in range(rng.randrange(1, 5)))


def test_an_expression_finds_the_same_value_after_pruning() -> None:
    rng, found = random.Random(1), 0
    for _ in range(2_000):
        payload = {name: a_value(rng, 1) for name in "abcz"}
        indent, separators = rng.choice([None, 1]), rng.choice([None, (",", ":")])
        text = json.dumps(payload, ensure_ascii=rng.random() < 0.5, indent=indent, separators=separators)
        paths = [a_path(rng) for _ in range(rng.randrange(1, 4))]
        left = json.loads(prune(text.encode(), paths))
        for path in paths:
            there = find(PathExpression(path), payload)
            assert find(PathExpression(path), left) == there, (text, paths)
            found += not there.is_absent
    assert found > 500


def test_pruning_removes_everything_else() -> None:
    payload = {"ref": "main", "commits": [{"id": n, "files": ["x"] * 100} for n in range(100)], "more": {"a": [[1]]}}
    text = json.dumps(payload).encode()
    assert prune(text, [("ref",), ("commits", 1, "id")]) == b'{"ref":"main","commits":[null,{"id":1}]}'
    assert prune(text, [("commits",), ("commits", 0)]) == json.dumps({"commits": payload["commits"]}).encode().replace(
        b'{"commits": ', b'{"commits":', 1
    )


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        '{"a"',
        '{"a":',
        '{"a": 1',
        '{"a": 1 "b": 2}',
        '{"a": "',
        '{"a": "\\"}',
        '{"a": [1, {"b": "}"]',
        "{} {}",
        "{1: 2}",
        '{"a": }',
        '{"b": ' + "[" * 2_000 + "]" * 2_000 + "}",
        "{'a': 1}",
    ],
)
def test_truncated_and_invalid_json_is_refused(text: str) -> None:
    with pytest.raises(ValueError):
        prune(text.encode(), [("a",)])
