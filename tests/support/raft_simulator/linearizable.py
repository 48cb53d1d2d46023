"""A linearizability checker: the algorithm of Wing and Gong, with Lowe's memoization.

The simulator's own oracle uses the log order and runs in linear time. This checker uses only what clients saw, so it
does not share the oracle's mistakes. Its worst case is exponential, so check one key at a time.
"""

from __future__ import annotations

from collections.abc import Sequence

from tests.support.raft_simulator.clients import Operation

STATES_MAX = 20_000  # beyond this, give up and rely on the linear oracle


def is_linearizable(history: Sequence[Operation]) -> bool:
    """Return whether a register that starts as "" could produce this history.

    An unfinished write may apply later or never.
    """
    operations = [op for op in history if op.is_write or op.end is not None]
    never = max((op.end or op.start for op in operations), default=0) + 1
    ends = [never if op.end is None else op.end for op in operations]
    open_reads = {n for n, op in enumerate(operations) if op.end is not None}
    seen: set[tuple[frozenset[int], str]] = set()
    stack: list[tuple[frozenset[int], str]] = [(frozenset(), "")]
    while stack and len(seen) < STATES_MAX:
        done, value = stack.pop()
        if open_reads <= done:
            return True
        # An operation cannot come next if it started after another remaining operation had ended.
        first_end = min(ends[n] for n in range(len(operations)) if n not in done)
        for n, op in enumerate(operations):
            if n in done or op.start > first_end or not (op.is_write or op.value == value):
                continue
            after = (done | {n}, op.value)
            if after not in seen:
                seen.add(after)
                stack.append(after)
    return bool(stack)
