"""Chooses which followers receive new log data immediately: only as many as an acknowledgement needs.

The remaining followers receive it later.
"""

from __future__ import annotations

import time
from typing import Final

from pistage.master.logs.follower_feed import FollowerFeed, ReplicatedRun
from pistage.value import Mutable, field

#: The longest delay before log data is sent to followers that are not needed for an acknowledgement. Their copies help
#: only after a failure, so they normally wait until the run stops printing. Sending to one follower fewer raises log
#: throughput by a fifth on two cores.
_BEHIND_MAX_S: Final = 15.0
_QUIET_S: Final = 0.5


class FeedPolicy(Mutable, kw_only=False):
    """Decides which followers receive new log data at once, and which later, during one Raft term.

    `feeds` holds the sender for each follower, by node id. Call `offer_postponed` a few times a second to send the
    delayed data.
    """

    slow_follower_s: float  # after this long without progress, the other followers are fed too
    feeds: dict[str, FollowerFeed] = field(default_factory=dict)
    #: By run id: the run, and the monotonic time at which its data was first postponed.
    _postponed: dict[str, tuple[ReplicatedRun, float]] = field(default_factory=dict)

    def offer(self, run: ReplicatedRun, others_needed: int, voters: frozenset[str]) -> None:
        """Send a run's new log data to the fewest followers that must store it before it is acknowledged.

        `others_needed` is the number of these followers, which are chosen from the voting masters in `voters`. The
        remaining followers receive the data later.
        """
        first = self._first_followers(run, others_needed, voters)
        for node_id, feed in self.feeds.items():
            is_up_to_date = run.position_of(node_id).next >= run.count  # both are numbers of log index records
            if is_up_to_date:
                continue
            if node_id in first:
                feed.offer(run)
            else:
                self._postponed.setdefault(run.run_id, (run, time.monotonic()))

    def offer_all(self, run: ReplicatedRun) -> None:
        """Bring every follower up to date with this run's logs, including the followers whose updates were
        postponed.
        """
        self._postponed.pop(run.run_id, None)
        for feed in self.feeds.values():
            feed.offer(run)

    def offer_postponed(self) -> None:
        """Send log data to the followers whose copy was postponed, for each run that should wait no longer.

        New data first goes to only as many followers as an acknowledgement needs. The others get the data when the
        run's output pauses, when the first followers are slow to store it, or after a maximum delay.
        """
        now = time.monotonic()
        for run, since in list(self._postponed.values()):
            is_quiet = not run.unreplicated and now - run.stored_at > _QUIET_S
            is_overdue = now - since > _BEHIND_MAX_S
            if self._is_stalled(run, now) or is_quiet or is_overdue:
                self.offer_all(run)

    def forget(self, run_id: str) -> None:
        """Stop sending this run's logs to any follower."""
        self._postponed.pop(run_id, None)
        for feed in self.feeds.values():
            feed.forget(run_id)

    def _is_stalled(self, run: ReplicatedRun, now: float) -> bool:
        """Return whether a run's data has waited for its acknowledgement for too long without any progress."""
        if not run.unreplicated:
            return False
        oldest = run.unreplicated[0]
        return now - max(oldest.since, run.replicated_at) > self.slow_follower_s

    def _first_followers(self, run: ReplicatedRun, others_needed: int, voters: frozenset[str]) -> set[str]:
        """Choose the followers that receive a run's new log data immediately, so that it can be acknowledged.

        The choice varies by run to spread the load. Followers that are currently failing are included only if there are
        too few healthy ones.
        """
        healthy = sorted(node_id for node_id, feed in self.feeds.items() if node_id in voters and not feed.last_error)
        if len(healthy) < others_needed:
            return set(self.feeds)
        start = sum(run.run_id.encode()) % max(1, len(healthy))  # a simple, stable hash of the run id
        rotated = healthy[start:] + healthy[:start]
        return set(rotated[:others_needed])
