"""Tests that a pipeline parameter keeps its value however it is supplied, sent and stored.

Every source must give the same plan (the expanded pipeline), and random bytes must never crash a parser.
"""

import json
import random
import string
from collections.abc import Callable
from typing import Any

import pytest

from pistage.core.definition import build_plan, parse_schedule
from pistage.core.trigger_settings import problem_of_stored
from pistage.core.values.documents import read_tree
from pistage.core.values.json_writer import dumps, to_request
from pistage.core.values.nodes import UnreadableError
from pistage.core.values.parameters import from_stored, loads, read_parameters, to_stored, value_of_flag
from pistage.core.values.text import NoTextError, decode_text

#: A pipeline file whose plan reveals everything that a template can do with a value.
DOCUMENT = """
name: a
image: i
uses:
  main:
    - run: |
        {{ .x }} {{ .x | tojson }} {{ .x == 1 }} {{ .x == '1' }} {{ .x | string | length }} {{ .x is number }}
        {% if .x %}yes{% else %}no{% endif %} {{ [.x, 'a'] }}
    - {run: echo, when: .x == true}
with: {x: absent}
"""
#: Plain YAML scalars, spelled as users would write them.
SPELLED = (
    "false",
    "False",
    "FALSE",
    "true",
    "True",
    "null",
    "~",
    "Null",
    "no",
    "yes",
    "on",
    "0",
    "1",
    "-7",
    "+5",
    "-0",
    "0x1F",
    "0o17",
    "9007199254740993",
    "123456789012345678901234567890",
    "0.0",
    "1.0",
    "1.20",
    "3.10",
    ".5",
    "5.",
    "0.00001",
    "1e3",
    "1E-7",
    ".inf",
    "-.INF",
    ".nan",
    "010",
    "12:30",
    "2024-01-01",
    "1_000",
    "1.10.1",
    "v1.2",
    "a-b",
    "é",
    "🚀",
)


def entrances(spelled: str) -> dict[str, Callable[[], Any]]:
    """Return a function for each source of parameters that passes this plain YAML scalar as `x`."""
    value = value_of_flag(spelled)
    ways = {
        "flag": lambda: {"x": value},
        "file": lambda: read_parameters(f"x: {spelled}\n"),
        "flow": lambda: read_parameters(f"{{x: {spelled}}}"),
        "request": lambda: _requested({"x": value}),
        "state": lambda: from_stored(**to_stored({"x": value}, is_exact=True)),
    }
    if problem_of_stored(value) is None:
        ways["schedule"] = lambda: parse_schedule({"cron": "@daily", "with": {"x": value}}).parameters
    if _is_json(spelled):
        ways["json"] = lambda: loads(f'{{"x": {spelled}}}')
    return ways


def _requested(parameters: dict[str, Any]) -> dict[str, Any]:
    """Round-trip the parameters through an HTTP request, which sends them as an object or as a string that encodes
    one.
    """
    return read_parameters(loads(dumps({"with": to_request(parameters)}))["with"])


def _is_json(text: str) -> bool:
    try:
        return json.loads(text) is not None
    except ValueError:
        return False


def planned(parameters: dict[str, Any], text: str = DOCUMENT) -> object:
    plan = build_plan(text, actions=lambda _: None, parameters=parameters).plan
    return [(step.script, step.skip_reason) for step in plan.tasks[0].steps()]


@pytest.mark.parametrize("spelled", SPELLED)
def test_values_from_every_source_give_the_same_plan(spelled: str) -> None:
    expected = planned({}, DOCUMENT.replace("absent", spelled if value_of_flag(spelled) is not None else "absent"))
    assert {name: planned(given()) for name, given in entrances(spelled).items()} == dict.fromkeys(
        entrances(spelled), expected
    )


@pytest.mark.parametrize(("spelled", "written"), [("True", "True"), ("1.20", "1.20"), ("0x1F", "0x1F"), ("010", "010")])
def test_string_input_keeps_a_number_like_value_as_written(spelled: str, written: str) -> None:
    text = "name: a\nimage: i\ninputs: {x: {type: string, default: DEFAULT}}\nrun: '{{ .x }}'\n"
    assert planned({}, text.replace("DEFAULT", spelled)) == [(written, None)]
    for given in entrances(spelled).values():
        assert planned(given(), text.replace("DEFAULT", "none")) == [(written, None)]


def test_random_values_round_trip_through_requests_and_storage() -> None:
    rng = random.Random(13)
    for _ in range(300):
        given = {f"x{number}": _value(rng, 3) for number in range(rng.randrange(4))}
        for again in (_requested(given), from_stored(**to_stored(given, is_exact=True))):
            assert dumps(again) == dumps(given)


def test_stored_parameters_can_be_read_by_older_masters() -> None:
    kept_so = to_stored(
        {"a": value_of_flag("1.20"), "b": value_of_flag("True"), "c": [value_of_flag("3")]}, is_exact=False
    )
    assert kept_so == {"parameters": {"a": "1.20", "b": True, "c": [3]}, "written": ""}
    assert json.loads(json.dumps(kept_so)) == kept_so


def _value(rng: random.Random, depth: int) -> Any:
    match rng.randrange(6 if depth else 4):
        case 0 | 1:
            return value_of_flag(rng.choice(SPELLED))
        case 2 | 3:
            return "".join(
                rng.choices([*string.printable, "é", "\u2028", "\x85", "🚀", "{{", ": "], k=rng.randrange(9))
            )
        case 4:
            return [_value(rng, depth - 1) for _ in range(rng.randrange(4))]
        case _:
            return {f"k{number}": _value(rng, depth - 1) for number in range(rng.randrange(4))}


def test_random_bytes_are_decoded_or_rejected() -> None:
    rng = random.Random(17)
    sound = [DOCUMENT.encode(), dumps({"a": [1, {"b": "c"}], "d": None}).encode(), "a: é\nb: [1, 2]\n".encode("utf-16")]
    signs = [*b"{}[]:,-#&*!|>'\"%@`?\\\n\t \0", *b"ab01"]
    for _ in range(1_500):
        data = bytearray(rng.choice(sound))
        for _ in range(rng.randrange(1, 5)):
            at, end = sorted((rng.randrange(len(data) + 1), rng.randrange(len(data) + 1)))
            data[at : min(end, at + 9)] = bytes(rng.choices(signs, k=rng.randrange(9))) or rng.randbytes(2)
        for read in (read_tree, loads):
            try:
                read(decode_text(bytes(data)))
            except (NoTextError, UnreadableError) as refused:
                assert refused.message
