"""Compares the costs of two histories, and describes the work that grows."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping

from tests.support.growth.meter import Work

#: How often the original runs are copied for the smaller and the larger history.
COPIES = (9, 99)
FULL_CHECKS = "full checks"
# Linear work is 10 times as large, and constant work as large. The margins allow for one more round of a loop.
_ROUTINE_RATIO_MAX, _LINEAR_RATIO_MAX = 3, 13
_SLACK = (COPIES[1] - COPIES[0]) // 2  # half an operation for each added copy
_UNSEEN_MAX = 1_000  # for work that only the larger history had: about one operation for each added run
#: Work outside the full checks that may be linear, as a phase and a function.
_MAY_BE_LINEAR = (
    # The paced comparison of the block index with the state, which finds the changes that a restart has lost.
    ("start", "file_queries.py bundle_names"),
    ("start", "block_index.py BlockIndex.names"),
    # The measurement of disk usage, which is sampled and limits its own share of a core.
    ("request", "disk_usage.py TreeSize.of"),
)


def findings(small: Counter[Work], large: Counter[Work], owners: Mapping[Work, set[str]]) -> list[str]:
    """Return a line for each statement or file operation that grows faster than its phase allows."""
    costs, named = defaultdict(list), defaultdict(set)
    for work, before in _grown(small, large):
        what = f"{work.unit} in {' '.join(work.operation.split())}"
        costs[what].append(f"{before} -> {large[work]} ({work.phase})")
        named[what] |= owners[work]
    return sorted(f"{', '.join(sorted(named[what]))}: {'; '.join(costs[what])}: {what}" for what in costs)


def _grown(small: Counter[Work], large: Counter[Work]) -> Iterator[tuple[Work, int]]:
    """Yield the work that grows too fast, with its cost on the smaller history."""
    # The timer of a loop can fire in one phase for one history, and in the next phase for the other.
    in_any_phase: Counter[Work] = Counter()
    for work, cost in small.items():
        key = work._replace(phase="")
        in_any_phase[key] = max(in_any_phase[key], cost)
    for work, cost in large.items():
        before = small[work] or in_any_phase[work._replace(phase="")]
        ratio_max = _LINEAR_RATIO_MAX if _may_be_linear(work) else _ROUTINE_RATIO_MAX
        if cost > (ratio_max * before + _SLACK if before else _UNSEEN_MAX):
            yield work, before


def _may_be_linear(work: Work) -> bool:
    return work.phase.startswith(FULL_CHECKS) or any(
        work.phase.startswith(phase) and f"{function}:" in work.operation for phase, function in _MAY_BE_LINEAR
    )
