"""Tests that every HTTP route of every release is still served."""

from pathlib import Path

import pytest

from pistage.master.api.routes import declared_routes

RECORDS = sorted(Path(__file__).parent.glob("routes-*.txt"))


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_every_route_that_was_released_is_served(record: Path) -> None:
    served = {f"{route.method} {route.template}" for route in declared_routes()}
    released = set(record.read_text(encoding="utf-8").splitlines())
    assert len(released) > 50
    assert released - served == set()
