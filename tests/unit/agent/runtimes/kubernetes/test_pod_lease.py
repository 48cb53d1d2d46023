"""Tests that a Kubernetes pod stops its steps in time after it loses contact with its agent.

The pod's time limit is its lease. The pod must stop by the agent's deadline, and before the masters give up on the
agent (the agent lease).
"""

from random import Random

from pistage.agent.runtimes.kubernetes.pod_lease import PodLease
from pistage.master.agents.failure_detector import patience_s


def test_pod_stops_by_the_deadline_despite_delays_and_clock_drift() -> None:
    for seed in range(300):
        rng, now = Random(seed), [100.0]
        boot, speed, until = rng.uniform(0, 1e6), rng.uniform(0.91, 1.1), 0
        lease = PodLease(rng.choice((5, 60)), lambda: 1e9, lambda: now[0])  # noqa: B023 - used in this round
        for _ in range(20):
            asked_at, clock = now[0], int(10 * (boot + speed * now[0]))
            now[0] += rng.expovariate(0.2)
            lease.is_withheld |= rng.random() < 0.05
            until = max(until, lease.renew(clock, asked_at=asked_at) or 0)
            assert until <= 10 * (boot + speed * lease.over_at), seed


def test_pod_lease_never_outlasts_the_agent_lease() -> None:
    left = [60 * 9 / 8]
    lease = PodLease(60, lambda: left[0], lambda: 0.0)
    assert (lease.renew(1_000, asked_at=0), lease.interval_s) == (1_600, 10)
    assert lease.over_at < patience_s(60)
    left[0] = 3
    assert lease.renew(1_000, asked_at=0) == 1_030
    left[0] = -3
    assert lease.renew(1_000, asked_at=0) == 1_000
