"""Tests that the value classes of `pistage.client` behave like frozen dataclasses."""

import copy
import dataclasses
import pickle

import pytest

from pistage.client import Chunk, Selection, Triggers

CHUNK = Chunk(task="t", attempt=1, step="1", stream="stdout", at="", number=7, data=b"x")


def test_values_are_immutable_comparable_and_hashable() -> None:
    assert CHUNK == copy.deepcopy(CHUNK) == pickle.loads(pickle.dumps(CHUNK))
    assert len({CHUNK, copy.copy(CHUNK), CHUNK.but(number=8)}) == 2
    assert CHUNK.origin == ("t", 1, "1", "stdout")
    assert repr(Triggers([], None)) == "Triggers(schedules=[], after=None, warnings=())"
    with pytest.raises(AttributeError, match="number"):
        CHUNK.number = 8  # type: ignore[misc]


def test_omitted_fields_get_their_default_or_raise() -> None:
    assert Selection() == Selection(task=None, has_kept=True)
    with pytest.raises(TypeError, match="'at', 'number', and 'data'"):
        Chunk(task="t", attempt=1, step="1", stream="stdout")  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="tsak"):
        Selection(tsak="t")  # type: ignore[call-arg]


def test_dataclass_functions_accept_values() -> None:
    assert dataclasses.replace(CHUNK, number=8) == CHUNK.but(number=8)
    assert dataclasses.asdict(CHUNK)["data"] == b"x"
    assert [field.name for field in dataclasses.fields(Chunk)][-2:] == ["number", "data"]
    assert Chunk(*(getattr(CHUNK, name) for name in Chunk.record_fields)) == CHUNK
