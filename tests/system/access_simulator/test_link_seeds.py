"""Simulation of people who link their own accounts at the provider, checked against who is really behind each."""

import pytest

from tests.support import nightly
from tests.support.access_simulator import runs
from tests.support.access_simulator.link_world import LinkWorld

#: The minimum average count of each situation per seed.
REACHED = {"approved alone after a link": 2, "a pusher with a spare account": 1, "a login through a link": 0.5}


@pytest.mark.timeout(nightly.seeds(900, 7_200))
def test_no_link_lets_a_pusher_approve_alone() -> None:
    seeds = range(nightly.seeds(1, 30))
    report = runs.run(seeds, kind=LinkWorld)
    assert report.failures == []
    assert nightly.idle(report.reached, REACHED, len(seeds)) == {}
