"""Tests that the Python client library (`pistage.client`) stays backward compatible with every earlier release.

Its exports must accept the same positional and keyword arguments, and load values that a release has pickled.
"""

import inspect
import pickle
from operator import attrgetter
from pathlib import Path

import pytest

import pistage.client
from pistage.client.transport import Request

RECORDS = sorted(Path(__file__).parent.glob("calls-*.txt"))


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_every_call_of_a_release_is_accepted(record: Path) -> None:
    for name, *words in map(str.split, record.read_text(encoding="ascii").splitlines()):
        signature = inspect.signature(attrgetter(name)(pistage.client))
        placed = [word.rstrip("=") for word in words if not word.startswith("*")]
        assert list(signature.bind_partial(*placed).arguments) == placed, name
        signature.bind(**{word.strip("*="): None for word in words})
        signature.bind(**{word.strip("*"): None for word in words if not word.endswith("=")})


def test_request_can_be_copied_with_changed_fields() -> None:
    assert Request("GET", "/a").but(path="/b") == Request("GET", "/b")


def test_value_pickled_by_a_release_can_be_loaded() -> None:
    pickled = (
        b"\x80\x04\x95B\x00\x00\x00\x00\x00\x00\x00\x8c\x15pistage.client.values\x94\x8c\x08Searched\x94\x93\x94"
        b")\x81\x94}\x94(\x8c\x04runs\x94K\x02\x8c\x04next\x94\x8c\x01c\x94ub."
    )
    assert pickle.loads(pickled) == pistage.client.Searched(2, "c")
