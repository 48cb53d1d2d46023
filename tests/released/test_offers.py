"""Tests that the CLI commands, options, choices, configuration keys and `pistage.client` members of every release still
exist.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.released.offers import offers

RECORDS = sorted(Path(__file__).parent.glob("offers-*.json"))


@pytest.fixture(scope="module")
def today() -> dict[str, dict[str, Any]]:
    return offers()


@pytest.mark.parametrize("kind", ["commands", "client", "configuration"])
@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_released_interface_is_still_available(record: Path, kind: str, today: dict[str, dict[str, Any]]) -> None:
    released = json.loads(record.read_text(encoding="utf-8"))[kind]
    assert len(released) >= 3
    gone = []
    for name, things in released.items():
        offered = today[kind].get(name)
        if offered is None:
            gone.append(name)
        elif isinstance(things, list):
            gone += [f"{name} {thing}" for thing in things if thing not in offered]
        else:
            gone += [f"{name} {thing}" for thing in things if not _goes_on(things[thing], offered.get(thing))]
            gone += [
                f"{name} {new} must be given" for new in set(offered) - set(things) if _must_be_given(offered[new])
            ]
    assert gone == []


def _goes_on(released: Any, offered: Any) -> bool:
    """Return whether an option or parameter is still compatible. Choices may grow, and a parameter may become
    optional.
    """
    if isinstance(released, list):
        return offered is not None and (not offered or set(released) <= set(offered))
    known, now = released.removesuffix(", optional"), (offered or "").removesuffix(", optional")
    return now == known or (known, now) == ("keyword_only", "positional_or_keyword")


def _must_be_given(offered: Any) -> bool:
    return isinstance(offered, str) and bool(offered) and not offered.startswith("var_") and "optional" not in offered
