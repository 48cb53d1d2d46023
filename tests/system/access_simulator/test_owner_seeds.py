"""Simulation tests of owners whose roles lapse: what keeps running, what is warned of, and what a leaver can start."""

import pytest

from tests.support import nightly
from tests.support.access_simulator import runs
from tests.support.access_simulator.owners.world import OwnerWorld

SEEDS = nightly.seeds(1, 16)
#: The minimum average count of each situation per seed, about half of the actual count.
REACHED = {
    "a leaver tries every way": 2,
    "a push after the owner's lapse": 0.7,
    "a secret for a push": 10,
    "a secret refused to a push": 4,
    "a takeover after a stop": 0.5,
}


@pytest.mark.timeout(nightly.seeds(900, 7_200))
def test_somebody_who_left_starts_no_run_that_gets_a_secret() -> None:
    report = runs.run(range(SEEDS), kind=OwnerWorld)
    assert report.failures == []
    assert nightly.idle(report.reached, REACHED, SEEDS) == {}
