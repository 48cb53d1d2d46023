"""Runs the access simulator on histories in which repositories have their own values of one secret."""

import pytest

from tests.support import nightly
from tests.support.access_simulator import runs
from tests.support.access_simulator.value_world import ValueWorld


@pytest.mark.nightly("tests/integration/master/secrets/test_repository_values.py")
@pytest.mark.timeout(3_600)
def test_each_repository_gets_only_its_own_value() -> None:
    seeds = range(16)
    report = runs.run(seeds, kind=ValueWorld)
    assert report.failures == []
    wanted = {"one of several values": 4, "a value beside another": 1, "a refused change": 10, "a refused run": 10}
    assert nightly.idle(report.reached, wanted, len(seeds)) == {}
