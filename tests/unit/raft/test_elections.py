"""Tests of Raft leader election (§5.2 and §5.4.1 of the paper), with in-memory nodes.

PreVote, leases and CheckQuorum are §9.6, §4.2.3 and §6.2 of the dissertation.
"""

import pytest

from pistage import raft
from pistage.raft import messages as m
from tests.support.raft.group import Group, append, messages, one, sends


def pre_vote(src: str, term: int, last: tuple[int, int], dst: str = "a") -> raft.Recv:
    return raft.Recv(message=m.PreVote(src=src, dst=dst, term=term, last_index=last[0], last_term=last[1]))


def vote(src: str, term: int, last: tuple[int, int] = (9, 9), *, is_transfer: bool = False) -> raft.Recv:
    message = m.Vote(src=src, dst="a", term=term, last_index=last[0], last_term=last[1], is_transfer=is_transfer)
    return raft.Recv(message=message)


def granted(actions: list[raft.Action]) -> list[bool]:
    return [msg.is_granted for msg in messages(actions) if isinstance(msg, m.VoteResp | m.PreVoteResp)]


def candidate() -> raft.Node:
    """Return node `a` as a candidate in term 2, with its own vote durable and counted."""
    node = one("a")
    while node.role is not raft.RoleName.PRE_CANDIDATE:
        node.step(raft.Tick())
    resp = m.PreVoteResp(src="b", dst="a", term=1, for_term=2, is_granted=True)
    (write,) = (x for x in node.step(raft.Recv(message=resp)) if isinstance(x, raft.Persist))
    node.step(raft.Durable(seq=write.seq, term=write.term, last_index=write.last_index))
    return node


def test_section_5_2_follower_is_elected_after_its_timeout() -> None:
    group = Group("a", "b", "c")
    group.elect("a")
    assert [group[name].leader for name in "abc"] == ["a", "a", "a"]
    assert {group[name].term for name in "abc"} == {1}


def test_section_5_2_timeouts_are_randomized_above_the_minimum() -> None:
    node, waits = one("a"), set()
    for _ in range(40):
        start = node.now
        while node.role is not raft.RoleName.PRE_CANDIDATE:
            node.step(raft.Tick())
        waits.add(node.now - start)
        node.become_follower(node.term, None)
    assert min(waits) >= 10
    assert max(waits) < 20
    assert len(waits) > 5


def test_section_5_2_one_vote_per_term_goes_to_the_first_candidate() -> None:
    node = one("a")
    assert granted(node.step(vote("b", 2))) == [True]
    assert granted(node.step(vote("c", 2))) == [False]
    assert granted(node.step(vote("b", 2))) == [True]
    assert granted(node.step(vote("c", 3))) == [True]


def test_vote_is_granted_only_after_it_is_durable() -> None:
    node = one("a")
    for _ in range(2):
        actions = node.step(vote("b", 2))
        assert [send.after_seq for send in sends(actions)] == [1]
    node.step(raft.Durable(seq=1, term=2, last_index=0))
    assert [send.after_seq for send in sends(node.step(vote("b", 2)))] == [None]


def test_a_vote_is_remembered_over_a_crash() -> None:
    node = one("a", hard_state=raft.HardState(term=2, vote="b"))
    assert granted(node.step(vote("c", 2))) == [False]


@pytest.mark.parametrize(
    ("theirs", "is_granted"),
    [((3, 2), True), ((4, 2), True), ((2, 2), False), ((1, 3), True), ((9, 1), False)],
    ids=["same", "longer", "shorter", "newer term", "longer but older"],
)
def test_section_5_4_1_vote_requires_an_up_to_date_log(theirs: tuple[int, int], is_granted: bool) -> None:
    assert granted(one("a", term=2, log=[1, 1, 2]).step(vote("b", 3, theirs))) == [is_granted]
    assert granted(one("a", term=2, log=[1, 1, 2]).step(pre_vote("b", 2, theirs))) == [is_granted]


def test_duplicate_and_non_member_votes_are_not_counted() -> None:
    node = one("a", members="abcde")
    while node.role is not raft.RoleName.PRE_CANDIDATE:
        node.step(raft.Tick())
    for voter in "bbb":
        node.step(raft.Recv(message=m.PreVoteResp(src=voter, dst="a", term=1, for_term=2, is_granted=True)))
        assert node.role is raft.RoleName.PRE_CANDIDATE
    node.step(raft.Recv(message=m.PreVoteResp(src="c", dst="a", term=1, for_term=2, is_granted=True)))
    node.step(raft.Durable(seq=1, term=2, last_index=0))
    for _ in range(5):
        node.step(raft.Recv(message=m.VoteResp(src="b", dst="a", term=2, is_granted=True)))
        node.step(raft.Recv(message=m.VoteResp(src="x", dst="a", term=2, is_granted=True)))
    assert node.role is raft.RoleName.CANDIDATE
    node.step(raft.Recv(message=m.VoteResp(src="e", dst="a", term=2, is_granted=True)))
    assert node.role is raft.RoleName.LEADER


def test_a_candidate_counts_itself_only_when_its_vote_is_durable() -> None:
    group = Group("a")
    group.is_disk_slow["a"] = True
    group.tick(times=25)
    assert group["a"].role is raft.RoleName.CANDIDATE
    group.sync("a", 1)
    assert group["a"].role is raft.RoleName.LEADER


def test_rejections_and_votes_of_older_terms_are_not_counted() -> None:
    node = candidate()
    node.step(raft.Recv(message=m.VoteResp(src="b", dst="a", term=2, is_granted=False)))
    node.step(raft.Recv(message=m.VoteResp(src="b", dst="a", term=1, is_granted=True)))
    assert node.role is raft.RoleName.CANDIDATE


def test_section_5_2_a_candidate_follows_a_leader_of_its_term() -> None:
    node = candidate()
    node.step(append("b", "a", 2, (0, 0), []))
    assert (node.role, node.leader) == (raft.RoleName.FOLLOWER, "b")


def test_section_5_1_leader_steps_down_for_a_newer_term() -> None:
    group = Group("a", "b", "c")
    group.elect("a")
    group.step("a", append("b", "a", 7, (1, 1), []))
    assert (group["a"].role, group["a"].term, group["a"].leader) == (raft.RoleName.FOLLOWER, 7, "b")


def test_section_9_6_pre_votes_do_not_advance_the_term() -> None:
    group = Group("a", "b", "c")
    group.elect("a")
    group.isolate("c")
    group.tick(times=200)
    assert group["c"].term == 1
    group.heal()
    group.tick(times=5)
    assert (group["a"].role, group["a"].term, group["c"].leader) == (raft.RoleName.LEADER, 1, "a")


def test_stale_pre_vote_is_not_counted() -> None:
    node = one("a")
    while node.role is not raft.RoleName.PRE_CANDIDATE:
        node.step(raft.Tick())
    node.step(raft.Recv(message=m.PreVoteResp(src="b", dst="a", term=1, for_term=1, is_granted=True)))
    node.step(raft.Recv(message=m.PreVoteResp(src="b", dst="a", term=1, for_term=2, is_granted=False)))
    assert node.role is raft.RoleName.PRE_CANDIDATE


def test_section_4_2_3_node_with_a_live_leader_grants_no_vote() -> None:
    node = one("a", term=1)
    node.step(append("b", "a", 1, (0, 0), []))
    assert granted(node.step(pre_vote("c", 5, (9, 9)))) == [False]
    assert granted(node.step(vote("c", 6))) == [False]
    assert node.term == 1
    for _ in range(10):
        node.step(raft.Tick())
    assert granted(node.step(vote("c", 6))) == [True]


def test_section_4_2_3_leader_yields_only_to_a_transfer_candidate() -> None:
    group = Group("a", "b", "c")
    group.elect("a")
    group.step("a", vote("c", 9))
    assert group["a"].role is raft.RoleName.LEADER
    group.step("a", vote("c", 9, is_transfer=True))
    assert (group["a"].role, group["a"].term) == (raft.RoleName.FOLLOWER, 9)


def test_section_6_2_leader_without_a_quorum_steps_down() -> None:
    group = Group("a", "b", "c")
    group.elect("a")
    group.isolate("a")
    group.tick("a", times=21)
    assert group["a"].role is not raft.RoleName.LEADER


def test_deposed_leader_is_informed_of_the_newer_term() -> None:
    node = one("a", term=5)
    (answer,) = messages(node.step(append("b", "a", 4, (0, 0), [4])))
    assert isinstance(answer, m.AppendReject)
    assert answer.term == 5
    assert node.log.last_index == 0
    assert node.step(raft.Recv(message=m.AppendResp(src="b", dst="a", term=4, match_index=9))) == []


def test_two_leaders_in_one_term_stop_the_node_that_sees_it() -> None:
    node = one("a")
    node.step(append("b", "a", 2, (0, 0), []))
    (fatal,) = node.step(append("c", "a", 2, (0, 0), []))
    assert isinstance(fatal, raft.Fatal)
    assert node.step(raft.Tick()) == []


def test_learners_and_non_members_never_campaign() -> None:
    for name in "xl":
        base = raft.Base(config=raft.Membership(voters=("a",), learners=("l",)))
        node = one(name, base=base)
        for _ in range(100):
            assert node.step(raft.Tick()) == []


def test_a_node_whose_disk_is_full_or_hangs_does_not_campaign() -> None:
    node = one("a")
    node.step(raft.DiskFault(fault=raft.FaultKind.FULL))
    for _ in range(100):
        assert node.step(raft.Tick()) == []
    hung = one("a")
    hung.step(vote("b", 2))  # its write never returns
    for _ in range(100):
        assert messages(hung.step(raft.Tick())) == []
    hung.step(raft.Durable(seq=1, term=2, last_index=0))
    while hung.role is not raft.RoleName.PRE_CANDIDATE:
        hung.step(raft.Tick())


def test_a_node_whose_disk_is_full_or_hangs_grants_no_pre_vote() -> None:
    """Its pre-vote would start a campaign in a new term, but its vote would never come."""
    full, hung = one("a"), one("a")
    full.step(raft.DiskFault(fault=raft.FaultKind.FULL))
    hung.step(vote("c", 2))
    for _ in range(12):
        hung.step(raft.Tick())
    for node in (full, hung):
        assert granted(node.step(pre_vote("b", node.term, (9, 9)))) == [False]
    (seq, term) = (hung.writes.last_seq, hung.term)
    hung.step(raft.Durable(seq=seq, term=term, last_index=0))
    assert granted(hung.step(pre_vote("b", hung.term, (9, 9)))) == [True]


def test_leader_with_a_hung_or_full_disk_steps_down() -> None:
    group = Group("a", "b", "c")
    group.elect("a")
    group.is_disk_slow["a"] = True
    group.propose("a", "x")
    group.tick("a", times=12)
    assert group["a"].role is raft.RoleName.FOLLOWER
    group = Group("a", "b", "c")
    group.elect("a")
    group.step("a", raft.DiskFault(fault=raft.FaultKind.FULL))
    assert group["a"].role is raft.RoleName.FOLLOWER


@pytest.mark.parametrize("learners", ["", "b"])
def test_the_only_voter_keeps_leading_while_its_disk_is_slow(learners: str) -> None:
    group = Group("a", learners=learners)
    group.elect("a")
    term = group["a"].term
    group.is_disk_slow["a"] = True
    for text in "xy":
        group.propose("a", text)
        group.tick("a", times=100)
    assert (group["a"].role, group["a"].term) == (raft.RoleName.LEADER, term)
    group.sync("a")
    assert group.texts("a") == ["x", "y"]


def test_failed_disk_stops_the_node() -> None:
    node = one("a")
    (fatal,) = node.step(raft.DiskFault(fault=raft.FaultKind.FAILED))
    assert isinstance(fatal, raft.Fatal)


def test_a_state_that_is_ahead_of_its_log_is_refused() -> None:
    with pytest.raises(ValueError, match="do not belong together"):
        one("a", log=[1], applied=2)


def test_a_heartbeat_must_be_shorter_than_an_election() -> None:
    with pytest.raises(ValueError, match="longer than the heartbeat interval"):
        raft.RaftSettings(heartbeat_ticks=20, election_ticks=20)
