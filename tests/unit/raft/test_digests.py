"""Tests of detecting state corruption in Raft nodes by comparing digests (hashes) of their states.

A node that differs from the majority is damaged and stops. Detection must work even if two nodes are never at the same
log index at once.
"""

from dataclasses import replace

import pytest

from pistage import raft
from pistage.raft import messages as m
from pistage.raft.digests import Digests
from tests.support.raft.group import SETTINGS, Group, append, messages, one


def beat(applied: int, digest: bytes, same_at: int = 0) -> raft.Recv:
    return raft.Recv(
        message=m.Heartbeat(
            src="b", dst="a", term=2, commit=0, round=0, applied=applied, digest=digest, same_at=same_at
        )
    )


def is_different(node: raft.Node) -> bool:
    """Check whether the node reports a divergence in response to a heartbeat without a digest."""
    answers = messages(node.step(beat(0, b"")))
    return any(isinstance(answer, m.HeartbeatResp) and answer.differs for answer in answers)


def fatal(actions: list[raft.Action]) -> raft.Fatal | None:
    return next((action for action in actions if isinstance(action, raft.Fatal)), None)


def follower(entries: int, *, digests_kept: int = 256) -> raft.Node:
    """Return a follower with `entries` committed entries, none of them applied."""
    node = one("a", term=2, settings=replace(SETTINGS, digests_kept=digests_kept))
    node.step(append("b", "a", 2, (0, 0), [2] * entries, commit=entries))
    node.step(raft.Durable(seq=1, term=2, last_index=entries))
    return node


@pytest.mark.parametrize(("digest", "differs"), [(b"ours", False), (b"theirs", True), (b"", False)])
def test_follower_reports_whether_its_digest_differs(digest: bytes, differs: bool) -> None:
    node = follower(1)
    node.step(raft.Applied(index=1, digests=(b"ours",)))
    (answer,) = messages(node.step(beat(1, digest)))
    assert isinstance(answer, m.HeartbeatResp)
    assert answer.differs is differs


def differing() -> raft.Node:
    node = follower(3)
    node.step(raft.Applied(index=3, digests=(b"1", b"ours", b"3")))
    node.step(beat(2, b"theirs"))
    return node


def test_a_follower_that_differs_from_a_majority_is_damaged() -> None:
    node = differing()
    assert fatal(node.step(beat(3, b"theirs", same_at=1))) is None
    stop = fatal(node.step(beat(3, b"theirs", same_at=2)))
    assert stop is not None
    assert stop.is_state_damaged


def test_follower_stops_after_a_long_unresolved_divergence() -> None:
    node = differing()
    for _ in range(SETTINGS.election_ticks - 1):
        node.step(raft.Tick())
        assert fatal(node.step(beat(3, b"theirs"))) is None
    node.step(raft.Tick())
    stop = fatal(node.step(beat(3, b"theirs")))
    assert stop is not None
    assert not stop.is_state_damaged


def test_a_follower_whose_leader_has_stopped_does_not_stop_as_well() -> None:
    node = differing()
    for _ in range(3 * SETTINGS.election_ticks):
        assert fatal(node.step(raft.Tick())) is None
    assert node.term > 2 or node.role is raft.RoleName.PRE_CANDIDATE
    assert node.digests.differs_at is None


def test_installing_a_snapshot_clears_a_divergence() -> None:
    node = differing()
    node.step(raft.Recv(message=m.SnapOffer(src="b", dst="a", term=2, index=9)))
    node.step(raft.SnapInstalled(base=raft.Base(index=9, term=2), digest=b"nine"))
    assert not is_different(node)
    assert fatal(node.step(beat(9, b"nine", same_at=9))) is None
    assert node.digests.same_at == 9
    assert node.digests.at(3) == b""


def test_initial_state_is_compared_before_anything_is_applied() -> None:
    node = one("a", term=2, log=[1, 1], applied=2, digest=b"ours")
    node.step(beat(2, b"theirs"))
    assert is_different(node)


def test_later_digest_is_compared_once_the_follower_reaches_it() -> None:
    node = follower(9)
    node.step(raft.Applied(index=3, digests=(b"1", b"2", b"3")))
    node.step(beat(5, b"theirs"))
    node.step(raft.Applied(index=4, digests=(b"4",)))
    assert not is_different(node)
    node.step(raft.Applied(index=7, digests=(b"ours", b"6", b"7")))
    assert is_different(node)


def test_divergence_is_detected_if_the_leader_is_always_ahead() -> None:
    """Each heartbeat has an index that the follower has not reached, so it compares an earlier heartbeat's digest."""
    node = follower(40)
    found = []
    for turn in range(1, 10):
        node.step(beat(turn * 4, b"theirs"))
        node.step(raft.Applied(index=turn, digests=(b"ours",)))
        found.append(is_different(node))
    assert found.index(True) == 3


def test_digest_of_a_lagging_leader_is_compared_if_the_follower_still_has_it() -> None:
    node = follower(20, digests_kept=4)
    node.step(raft.Applied(index=9, digests=(b"ours",) * 9))
    node.step(beat(5, b"theirs"))
    assert not is_different(node)
    node.step(beat(6, b"theirs"))
    assert is_different(node)


def test_without_a_digest_on_either_side_nothing_is_compared() -> None:
    node = follower(9)
    node.step(beat(2, b""))
    node.step(beat(3, b"theirs"))
    node.step(raft.Applied(index=4))
    assert not is_different(node)
    node.step(beat(6, b"theirs"))  # the earlier pending digest has been passed, so this one replaces it
    node.step(raft.Applied(index=6, digests=(b"5", b"ours")))
    assert is_different(node)


def test_only_the_latest_digests_are_retained() -> None:
    digests = Digests(kept=3)
    for index in range(10):
        digests.applied(index, (b"d",), 0)
    assert [index for index in range(12) if digests.at(index)] == [7, 8, 9]
    digests.applied(19, (b"e",) * 10, 0)
    assert [index for index in range(30) if digests.at(index)] == [17, 18, 19]


def stopped_under_load(group: Group, damaged: str, batch: int = 1) -> dict[str, tuple[int, bool]]:
    """Corrupt one node's state under load, and return the nodes that stopped.

    Each maps to the ticks since the corruption, and whether the node knows that it is the damaged one. Some messages
    are always still in flight at the next tick.
    """
    group.elect("a")
    stopped: dict[str, tuple[int, bool]] = {}
    for turn in range(80):
        if turn == 20:
            group.members[damaged].digest_of = lambda entry: b"damaged %d" % entry.index
        for name in group.members:
            group.step(name, raft.Tick())
            if (stop := fatal(group.members[name].others)) is not None:
                stopped.setdefault(name, (turn - 20, stop.is_state_damaged))
        for name in group.members:
            if group[name].leadership is not None and name not in stopped:
                group.propose(name, *(f"{turn}.{n}" for n in range(batch)))
        for message in [group.wire.pop(0) for _ in range(min(14, len(group.wire)))]:
            if (message.src, message.dst) not in group.cut:
                group.step(message.dst, raft.Recv(message=message))
    return stopped


SOON = 5 * SETTINGS.heartbeat_ticks


@pytest.mark.parametrize("batch", [1, 3, 7])
@pytest.mark.parametrize("damaged", ["a", "c"])
def test_only_the_damaged_node_stops_under_load(damaged: str, batch: int) -> None:
    group = Group("a", "b", "c")
    stopped = stopped_under_load(group, damaged, batch)
    assert list(stopped) == [damaged]
    after, is_known = stopped[damaged]
    assert (after <= SOON, is_known) == (True, True)
    assert any(group[name].leadership is not None for name in {"a", "b", "c"} - {damaged})


@pytest.mark.parametrize("damaged", ["a", "b"])
def test_divergence_between_two_voters_stops_the_leader(damaged: str) -> None:
    stopped = stopped_under_load(Group("a", "b"), damaged)
    assert [(name, is_known) for name, (_, is_known) in stopped.items()] == [("a", False)]


@pytest.mark.parametrize("damaged", ["a", "b"])
def test_divergence_stops_the_follower_while_the_third_voter_is_unreachable(damaged: str) -> None:
    group = Group("a", "b", "c")
    group.isolate("c")
    stopped = stopped_under_load(group, damaged)
    assert [(name, is_known) for name, (_, is_known) in stopped.items()] == [("b", False)]
    assert stopped["b"][0] <= SETTINGS.election_ticks + SOON


def test_a_learner_that_differs_does_not_stop_its_leader() -> None:
    stopped = stopped_under_load(Group("a", learners="l"), "l")
    assert [(name, is_known) for name, (_, is_known) in stopped.items()] == [("l", True)]
