"""Tests of validating external input, such as settings and request bodies, against model classes.

An error gives the path of the field and the expected value, and never quotes the input.
"""

import copy
from pathlib import Path
from random import Random
from typing import Annotated, Literal

import pytest
from msgspec import Meta

from pistage.api_types.requests.runs import BatchBody, SubmissionBody
from pistage.config.services import AgentConfig, MasterConfig
from pistage.validation import AlternativeKeys, InvalidValueError, Model, validated_json
from pistage.value import field, replace


class Part(Model, forbid_unknown_fields=True):
    is_lax = False

    size: Annotated[int, Meta(ge=1)] = 1
    digest: Annotated[str, Meta(pattern="^[0-9]+$")] = "0"
    color: Literal["red", "blue"] = "red"


class Whole(Model):
    name: Annotated[str, AlternativeKeys(("title", "name"))]
    parts: dict[str, list[Part]] = field(default_factory=dict, name="with")
    is_on: bool = False


@pytest.mark.parametrize(
    ("sent", "message"),
    [
        ([], "expected a mapping"),
        ({}, "title: this key is required"),
        ({"name": 1}, "name: expected a string"),
        ({"name": "", "is_on": "s3cret"}, "is_on: expected true or false"),
        ({"name": "", "with": {"a": [{}, {"size": 0}]}}, "with.a[1].size: expected at least 1"),
        ({"name": "", "with": {"a": [{"size": "1"}]}}, "with.a[0].size: expected an integer"),
        ({"name": "", "with": {"a": [{"digest": "1\n"}]}}, "with.a[0].digest: expected a string that matches ^[0-9]+$"),
        ({"name": "", "with": {"a": [{"color": "s3cret"}]}}, "with.a[0].color: expected one of red, blue"),
        ({"name": "", "with": {"a": [{"sise": 1}]}}, "with.a[0].sise: there is no such key"),
    ],
)
def test_error_gives_the_path_and_the_expected_value(sent: object, message: str) -> None:
    with pytest.raises(InvalidValueError) as refused:
        Whole.model_validate(sent)
    assert str(refused.value) == message


def test_first_alternative_key_wins_and_unknown_keys_are_ignored() -> None:
    read = validated_json(list[Whole], '[{"name": "b", "title": "a", "new": 1, "is_on": "yes"}]')
    assert read == [Whole(name="a", is_on=True)]


def test_constructor_converts_and_validates_its_arguments() -> None:
    settings = MasterConfig(data_dir="/a", lease="1m", peers="http://a, http://b", token="s3cret")
    assert (settings.data_dir, settings.lease, settings.peers) == (Path("/a"), 60.0, ("http://a", "http://b"))
    assert "s3cret" not in repr(settings)
    for wrong in ({"lease": 0}, {"leese": 1}):
        with pytest.raises(ValueError, match=r"le.se"):
            MasterConfig(**wrong)


def test_model_tracks_which_fields_were_set() -> None:
    settings = AgentConfig(runtime="docker", languages={"ruby": {"command": "ruby -w"}})
    told = {"runtime": "docker", "languages": {"ruby": {"command": ("ruby", "-w")}}}
    assert settings.model_dump(exclude_unset=True) == told
    assert settings.model_copy(update={"name": ""}).model_fields_set == {*told, "name"}
    assert settings.model_fields_set == set(told)
    assert replace(settings, name="a").model_fields_set == {"languages", "name"}
    assert AgentConfig.model_validate_json(settings.model_dump_json()) == copy.deepcopy(settings) == settings


def _json(rng: Random, keys: tuple[str, ...], depth: int) -> object:
    """Generate a random JSON value with a mapping at the top and mostly scalars further down."""
    if depth == 0 or rng.random() < 0.3 / depth:
        return {rng.choice(keys): _json(rng, keys, depth + 1) for _ in range(rng.randrange(1, 3))}
    if rng.random() < 0.3 / depth:
        return [_json(rng, keys, depth + 1) for _ in range(rng.randrange(3))]
    numbers = [0, -1, 10**30, 10**400, 0.5, 1e308, float("inf"), float("nan")]
    texts = [
        "",
        "a",
        "\0",
        "\ud800",
        "~",
        "/a",
        "1e999",
        "9" * 400,
        "9" * 400 + "Gi",
        "9" * 400 + "h",
        "{",
        "'",
        "http://[",
    ]
    return rng.choice([None, True, *numbers, *texts])


@pytest.mark.parametrize("kind", [MasterConfig, AgentConfig, SubmissionBody, BatchBody])
def test_random_input_is_accepted_or_cleanly_rejected(kind: type[Model]) -> None:
    rng, verdicts = Random(1), set()
    for _ in range(5_000):
        try:
            verdicts.add(type(kind.model_validate(_json(rng, kind.__struct_encode_fields__, 0))))
        except InvalidValueError as error:
            assert error.path and error.problem
            verdicts.add(None)
    assert None in verdicts and verdicts <= {kind, None}
