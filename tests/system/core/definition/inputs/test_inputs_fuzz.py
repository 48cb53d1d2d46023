"""Fuzz tests of pipeline inputs: random values are checked against random declarations."""

import json
import random
from typing import Any

import pytest

from pistage.core.definition import Inputs, check_inputs, declared_inputs
from pistage.core.definition.inputs import schema_of
from pistage.core.definition.templates.values import Number
from pistage.errors import Code, PistageError
from tests.support import nightly
from tests.support.core.definition.documents import plain

PATTERNS = ["^a", "b$", "^[a-c]*$", "[0-9]{2}", "a|b", "(", "a{2000}", "(?=x)", "x" * 2000]
TEXTS = [
    "",
    "a",
    "b",
    "abc",
    "12",
    "3",
    "3.0",
    "-1",
    "1e3",
    "0.5",
    "true",
    "no",
    "a,b",
    "1,2",
    '["a"]',
    "[1]",
    "[",
    "ä",
]
NUMBERS = [0, 1, 2, 3, -1, 2.5, 3.0, 1e3, 100, 10**20]
ODD: list[Any] = [
    None,
    True,
    False,
    [],
    {},
    {"a": 1},
    float("nan"),
    "\0",
    "\ud800",
    [None],
    [["a"]],
    b"x",
    object(),
    Number("0x1f"),
]


def random_value(rng: random.Random, *, is_odd: bool = True) -> Any:
    match rng.randrange(6 if is_odd else 5):
        case 0:
            return rng.choice(NUMBERS)
        case 1:
            return rng.choice([True, False])
        case 2:
            return [rng.choice([*TEXTS, *NUMBERS, True]) for _ in range(rng.randrange(5))]
        case 5:
            return rng.choice(ODD)
        case _:
            return rng.choice(TEXTS)


def random_declaration(rng: random.Random) -> Any:
    """Return an input declaration with a type and constraints, which is valid more often than not."""
    if rng.random() < 0.05:
        return rng.choice([None, "string", 3, [], {}, {"type": "bool"}, {"typ": "x"}])
    kind = rng.choice(["string", "integer", "number", "boolean", "enum", "list"])
    made: dict[str, Any] = {"type": kind}
    own = {
        "string": ["pattern", "min_length", "max_length", "options"],
        "integer": ["min", "max", "options"],
        "number": ["min", "max", "options"],
        "list": ["items", "min_items", "max_items"],
    }
    keys = own.get(kind, []) if rng.random() < 0.9 else [key for row in own.values() for key in row]
    for key in keys:
        if rng.random() < 0.35:
            made[key] = {
                "pattern": lambda: rng.choice(PATTERNS if rng.random() < 0.2 else PATTERNS[:5]),
                "options": lambda: rng.sample(TEXTS[1:] if kind == "string" else NUMBERS, rng.randrange(1, 4)),
                "items": lambda: rng.choice(
                    ["string", "integer", "number", "boolean", {"options": ["a", "b"]}, {"type": "integer", "min": 1}]
                ),
            }.get(key, lambda: rng.choice([0, 1, 2, 3, 3, 5]))()
    if kind == "enum":
        made["options"] = rng.sample(TEXTS[1:], rng.randrange(1, 5))
    if rng.random() < 0.2:
        made["default"] = random_value(rng, is_odd=False)
    if rng.random() < 0.3:
        made["required"] = True
    return made


def random_inputs(rng: random.Random) -> Inputs | None:
    """Return randomly declared inputs, or None if the declaration is rejected."""
    text = json.dumps(
        {"name": "a", "run": "x", "inputs": {f"x{n}": random_declaration(rng) for n in range(rng.randrange(1, 4))}}
    )
    try:
        return declared_inputs(text)
    except PistageError as error:
        assert error.code is Code.INVALID, text
        findings = error.details["findings"]
        assert isinstance(findings, list)
        assert all(finding["path"].startswith("inputs") and finding["hint"] for finding in findings), text
        return None


@pytest.mark.parametrize("seed", range(nightly.seeds(1, 4)))
def test_checking_random_values_never_raises(seed: int) -> None:
    sound = accepted = 0
    for number in range(1000 * seed, 1000 * seed + 1000):
        rng = random.Random(number)
        inputs = random_inputs(rng)
        if inputs is None:
            continue
        sound += 1
        names = [*inputs.entries, "x0", "X1", "y"]
        for _ in range(5):
            given = {rng.choice(names): random_value(rng) for _ in range(rng.randrange(4))}
            result = check_inputs(inputs, given)
            assert all(fault.message and fault.hint and len(fault.message) < 1000 for fault in result.faults)
            assert {fault.at[0] for fault in result.faults} <= {*given, *inputs.entries}
            if not result.faults:
                accepted += 1
                again = check_inputs(inputs, result.values)
                assert (again.faults, again.values) == ((), result.values), (number, given)
    assert sound > 400 and accepted > 400, "nearly all is refused: little is tested"


@pytest.mark.parametrize(("start", "end"), [(10_000, 10_300), (20_000, 20_000 + nightly.seeds(300, 5_000))])
def test_values_that_the_schema_accepts_pass_the_check(start: int, end: int) -> None:
    jsonschema = pytest.importorskip("jsonschema")
    seen = {True: 0, False: 0}
    for number in range(start, end):
        rng = random.Random(number)
        inputs = random_inputs(rng)
        if inputs is None:
            continue
        schema = schema_of("a", "", inputs)
        jsonschema.Draft202012Validator.check_schema(schema)
        validator = jsonschema.Draft202012Validator(schema)
        names = [*inputs.entries, *inputs.entries, "y"]
        for _ in range(5):
            given = {rng.choice(names): random_value(rng, is_odd=False) for _ in range(rng.randrange(4))}
            result = check_inputs(inputs, given)
            is_valid = validator.is_valid(given)
            seen[is_valid] += 1
            if is_valid:  # anything that a form built from the schema allows is accepted
                assert not result.faults, (number, given, result.faults)
            if not result.faults:  # accepted values match the schema after conversion
                values = {name: plain(value) for name, value in result.values.items()}
                assert validator.is_valid(values), (number, given, values)
            elif all(_is_typed(given.get(name), one.domain.type) for name, one in inputs.entries.items()):
                assert not is_valid
    assert min(seen.values()) > (end - start) / 4, "one answer is given too rarely to compare"


def _is_typed(value: object, type_: str) -> bool:
    kinds = {"string": str, "enum": str, "integer": int | float, "number": int | float, "boolean": bool, "list": list}
    return value is None or isinstance(value, kinds[type_])  # type: ignore[arg-type]
