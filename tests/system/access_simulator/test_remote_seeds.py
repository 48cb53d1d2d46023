"""Runs the access simulator on histories with remote runs."""

import pytest

from tests.support import nightly
from tests.support.access_simulator import runs
from tests.support.access_simulator.remote.world import RemoteWorld

NIGHTLY_SEEDS = 40
#: How often the nightly seeds must reach each situation.
WANTED = {
    "a cache of main": 170,
    "the user's own cache": 150,
    "a result of main": 60,
    "a fresh run beside a result": 8,
    "an open secret": 55,
    "an open login": 40,
    "a refused login": 60,
    "an open action": 35,
    "a remote build": 120,
    "a skipped task": 230,
    "a retry by another user": 35,
    "a tree of somebody else": 140,
    "a block that is not sent again": 1800,
    "a run hidden from a visitor": 500,
    "a run in a visitor's events": 130,
    "a notification of a branch": 800,
    "an `after` run of a branch": 800,
    "a deployment of a branch": 200,
}


@pytest.mark.timeout(3_600)
def test_remote_runs_get_only_open_grants_and_change_nothing() -> None:
    seeds = range(nightly.seeds(2, NIGHTLY_SEEDS))
    report = runs.run(seeds, kind=RemoteWorld)
    assert report.failures == []
    assert nightly.idle(report.reached, WANTED, len(seeds) / NIGHTLY_SEEDS) == {}
