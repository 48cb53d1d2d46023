"""Simulation tests that no run gets a cached task result (`reuse`) that it has no permission to read.

The access control simulator generates random events from a seed. It uses two seeds by default, and many in the nightly
run.
"""

import pytest

from tests.support import nightly
from tests.support.access_simulator import runs
from tests.support.access_simulator.reuse.world import ReuseWorld

#: In the nightly run, each rival goes first three times. A merge goes first in seed 48, and a pull request in 56.
SEEDS = range(40, 121) if nightly.IS_NIGHTLY else (48, 56)
#: The minimum average count of each situation per seed, about half of the actual count. A miss counts only if the named
#: rule alone explains it.
REACHED_BY_ONE = {
    "a hit": 6,
    "a hit of main": 3,
    "a hit after a merge": 0.3,
    "a hit of a fork": 0.5,
    "a hit of a submitted run": 0.5,
    "a hit of an action": 0.4,
    "a hit with a cache": 2,
    "a hit with a secret": 1.4,
    "a miss of main beside a branch": 0.3,
    "a miss of main beside a pull request": 0.2,
    "a miss by result-action": 0.2,
    "a miss by result-submitted": 1,
    "a miss by result-trusted": 1,
    "a miss by result-values": 0.2,
    "a miss by a rule of a secret": 1,
    "an untrusted failure": 1,
    "an untrusted success": 1,
}
#: Situations that a single seed may not reach.
REACHED_BY_NIGHT = {
    "a miss of main beside a tag": 0.2,
    "a miss by result-debugged": 0.3,
    "a miss by result-repository": 0.2,
}


@pytest.mark.timeout(nightly.seeds(900, 14_400))
def test_no_run_reuses_a_result_without_permission() -> None:
    report = runs.run(SEEDS, kind=ReuseWorld)
    assert report.failures == []
    wanted = REACHED_BY_ONE | (REACHED_BY_NIGHT if nightly.IS_NIGHTLY else {})
    assert nightly.idle(report.reached, wanted, len(SEEDS)) == {}


@pytest.mark.parametrize("rival", ["swap_action", "impersonate"])
def test_replacing_an_action_or_repository_does_not_leak_reusable_results(rival: str) -> None:
    class OneRival(ReuseWorld):
        def rivals(self):
            return [getattr(self, rival)]

    assert runs.run([0], events=6, kind=OneRival).failures == []
