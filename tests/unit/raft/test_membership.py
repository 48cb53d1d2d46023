"""Tests of Raft membership changes and leadership transfer (chapter 4 and §3.10 of the dissertation)."""

import pytest

from pistage import raft
from pistage.raft import messages as m
from tests.support.raft.group import Group, Member


def led(*names: str) -> Group:
    group = Group(*names)
    group.elect("a")
    return group


def transfer(group: Group, name: str, target: str) -> raft.Reply:
    actions = group.step(name, raft.Transfer(token=3, target=target))
    return next(action for action in actions if isinstance(action, raft.Reply))


def test_a_node_joins_as_a_learner_and_is_promoted_once_it_has_the_log() -> None:
    group = led("a", "b", "c")
    group.propose("a", *map(str, range(50)))
    group.deliver()
    group.join("d")
    assert group.conf("a", "add_learner", "d").refusal is None
    group.deliver()
    group.tick(times=4)
    group.install_snapshot("d")
    group.propose("a", "later")
    group.deliver()
    assert group.texts("d") == ["later"]
    assert group["d"].log.config == raft.Membership(voters=("a", "b", "c"), learners=("d",))
    assert group.conf("a", "promote", "d").refusal is None
    group.deliver()
    assert all(group[name].log.config.voters == ("a", "b", "c", "d") for name in "abcd")


def test_section_4_2_1_a_learner_that_is_far_behind_is_not_promoted() -> None:
    settings = raft.RaftSettings(heartbeat_ticks=2, election_ticks=10, promote_lag_max=5)
    group = Group("a", "b", "c", learners=("l",), settings=settings)
    group.elect("a")
    group.isolate("l")
    group.propose("a", *"abcdefgh")
    group.deliver()
    assert group.conf("a", "promote", "l").refusal is raft.Refusal.BEHIND


def test_learner_that_never_responded_is_not_promoted() -> None:
    """Promoting a node that never started would leave two voters that can never commit again."""
    group = led("a")
    assert group.conf("a", "add_learner", "d").refusal is None
    assert group.conf("a", "promote", "d").refusal is raft.Refusal.BEHIND
    group.join("d")
    group.tick(times=4)
    group.install_snapshot("d")
    assert group.conf("a", "promote", "d").refusal is None
    group.deliver()
    assert group["d"].is_voter


def test_learners_do_not_count_towards_a_majority() -> None:
    group = Group("a", "b", "c", learners=("x", "y", "z"))
    group.elect("a")
    group.isolate("b")
    group.cut |= {("a", "c")}
    group.propose("a", "x")
    group.deliver()
    assert group["x"].log.last_index == 2
    assert group["a"].commit == 1


def test_section_4_1_one_change_at_a_time() -> None:
    group = led("a", "b", "c")
    assert group.conf("a", "add_learner", "d").refusal is None
    assert group.conf("a", "add_learner", "e").refusal is raft.Refusal.BUSY
    group.deliver()
    assert group.conf("a", "add_learner", "e").refusal is None


def test_change_requires_a_commit_in_the_current_term() -> None:
    group = Group("a", "b", "c")
    group.is_disk_slow["b"] = group.is_disk_slow["c"] = True
    group.elect_without_commit("a")
    assert group.conf("a", "remove", "c").refusal is raft.Refusal.NOT_READY


@pytest.mark.parametrize(
    ("kind", "node_id"),
    [("add_learner", "a"), ("add_learner", "l"), ("promote", "b"), ("promote", "x"), ("remove", "x")],
)
def test_invalid_membership_change_is_rejected(kind: str, node_id: str) -> None:
    group = Group("a", "b", "c", learners=("l",))
    group.elect("a")
    assert group.conf("a", kind, node_id).refusal is raft.Refusal.UNKNOWN
    assert group.conf("b", "remove", "c").refusal is raft.Refusal.NOT_LEADER


def test_a_removal_that_leaves_no_living_majority_is_refused() -> None:
    """The remaining voters could not commit the change, and the group would never accept another write."""
    group = led("a", "b", "c")
    group.isolate("c")
    group.tick("a", "b", times=11)
    assert group.conf("a", "remove", "b").refusal is raft.Refusal.NO_MAJORITY
    assert group.conf("a", "remove", "c").refusal is None


def test_unreachable_learner_is_not_promoted_if_that_would_break_the_majority() -> None:
    group = Group("a", learners=("l",))
    group.elect("a")
    group.deliver()
    group.isolate("l")
    group.tick("a", times=11)
    assert group.conf("a", "promote", "l").refusal is raft.Refusal.NO_MAJORITY


def test_the_last_voter_cannot_be_removed_and_a_learner_can() -> None:
    group = Group("a", learners=("l",))
    group.elect("a")
    assert group.conf("a", "remove", "a").refusal is raft.Refusal.UNKNOWN
    assert group.conf("a", "remove", "l").refusal is None
    assert group["a"].log.config == raft.Membership(voters=("a",))


def test_section_4_2_2_removed_leader_leads_until_the_change_commits() -> None:
    group = led("a", "b", "c")
    group.conf("a", "remove", "a")
    assert group["a"].role is raft.RoleName.LEADER
    group.deliver()
    assert group["a"].role is raft.RoleName.FOLLOWER
    assert group["a"].commit == 2
    assert group["b"].log.config.voters == ("b", "c")


def test_removed_leader_hands_over_without_an_election_timeout() -> None:
    group = led("a", "b", "c")
    group.propose("a", "x")
    group.cut = {("a", "b")}
    group.deliver()
    group.heal()
    group.conf("a", "remove", "a")
    group.deliver()  # without any tick
    (successor,) = [name for name in "bc" if group[name].role is raft.RoleName.LEADER]
    assert group[successor].term == 2
    assert group.propose(successor, "y").refusal is None
    group.deliver()
    assert group.texts("b") == group.texts("c") == ["x", "y"]


def test_section_4_2_2_a_removed_leader_does_not_count_itself() -> None:
    group = led("a", "b", "c")
    group.isolate("c")
    group.conf("a", "remove", "a")
    group.deliver()
    assert group["a"].commit == 1  # b alone is not a majority of b and c


def test_section_4_2_2_a_node_whose_removal_is_not_committed_still_campaigns() -> None:
    # Found by the simulator: the removed leader had the longer log and was the only node that knew of the removal, so
    # the other voter could not win and the removed one did not campaign.
    group = led("a", "b")
    group.propose("a", "x")
    group.deliver()
    group.isolate("a")
    group.conf("a", "remove", "a")
    group.crash("a")
    group.heal()
    group.tick(times=60)
    assert group["b"].role is raft.RoleName.LEADER
    assert group["b"].log.config.voters == ("b",)
    assert group["a"].role is raft.RoleName.FOLLOWER


def test_section_4_2_3_removed_node_does_not_disrupt_the_leader() -> None:
    group = led("a", "b", "c", "d")
    group.isolate("d")
    group.conf("a", "remove", "d")
    group.deliver()
    group.heal()
    group.tick(times=200)
    assert (group["a"].role, group["a"].term) == (raft.RoleName.LEADER, 1)


def test_membership_applies_on_append_and_reverts_on_truncation() -> None:
    group = led("a", "b", "c")
    group.isolate("a")
    group.conf("a", "remove", "c")
    assert group["a"].log.config.voters == ("a", "b")
    group.elect("b")
    group.heal()
    group.tick(times=6)
    assert group["a"].log.config.voters == ("a", "b", "c")
    assert group["a"].log.config_index == 0


def test_a_membership_outlives_compaction_and_a_crash() -> None:
    group = led("a", "b", "c")
    group.conf("a", "remove", "c")
    group.deliver()
    group.propose("a", "x", "y")
    group.deliver()
    group.step("a", raft.Compact(index=3))
    assert group["a"].log.base == raft.Base(index=3, term=1, config=raft.Membership(voters=("a", "b")))
    group.crash("a")
    assert group["a"].log.config.voters == ("a", "b")


def test_a_config_cannot_name_one_node_twice() -> None:
    with pytest.raises(ValueError, match="both voter and learner"):
        raft.Membership(voters=("a",), learners=("a",))
    assert raft.Membership(voters=("b", "a", "b")) == raft.Membership(voters=("a", "b"))
    assert raft.Membership().agreed({"a": 5}) == 0
    assert not raft.Membership().is_quorum({"a"})


def test_section_3_10_transfer_waits_for_the_target_to_catch_up() -> None:
    group = led("a", "b", "c")
    group.cut = {("a", "b")}
    group.propose("a", "x")
    group.deliver()
    assert transfer(group, "a", "b").refusal is None
    group.deliver()
    assert group.propose("a", "y").refusal is raft.Refusal.TRANSFERRING
    assert transfer(group, "a", "c").refusal is raft.Refusal.TRANSFERRING
    assert group.conf("a", "remove", "c").refusal is raft.Refusal.TRANSFERRING
    group.heal()
    group.tick("a", times=4)
    assert group["b"].role is raft.RoleName.LEADER
    assert group["b"].term == 2
    assert group.texts("b") == ["x"]


def test_section_3_10_stalled_transfer_is_abandoned() -> None:
    group = led("a", "b", "c")
    group.isolate("b")
    transfer(group, "a", "b")
    group.tick("a", "c", times=11)
    assert group.propose("a", "y").refusal is None


def test_transfer_to_a_lagging_or_silent_target_is_rejected() -> None:
    settings = raft.RaftSettings(heartbeat_ticks=2, election_ticks=10, promote_lag_max=5)
    group = Group("a", "b", "c", settings=settings)
    group.elect("a")
    group.isolate("b")
    group.propose("a", *"abcdefgh")
    group.deliver()
    assert transfer(group, "a", "b").refusal is raft.Refusal.BEHIND
    group.heal()
    group.isolate("c")
    group.tick("a", "b", times=11)
    assert transfer(group, "a", "c").refusal is raft.Refusal.BEHIND
    assert group.propose("a", "y").refusal is None


def test_lost_timeout_now_message_is_resent() -> None:
    group = led("a", "b", "c")
    group.drop = lambda message: isinstance(message, m.TimeoutNow)
    transfer(group, "a", "b")
    group.deliver()
    group.drop = lambda _: False
    group.tick("a", times=3)
    assert group["b"].role is raft.RoleName.LEADER


def test_leadership_goes_only_to_another_voter_and_only_from_the_leader() -> None:
    group = Group("a", "b", "c", learners=("l",))
    group.elect("a")
    for target in "alx":
        assert transfer(group, "a", target).refusal is raft.Refusal.UNKNOWN
    assert transfer(group, "b", "c").refusal is raft.Refusal.NOT_LEADER


def test_a_node_that_cannot_write_does_not_take_over() -> None:
    group = led("a", "b", "c")
    group.step("b", raft.DiskFault(fault=raft.FaultKind.FULL))
    group.step("b", raft.Recv(message=m.TimeoutNow(src="a", dst="b", term=1)))
    assert group["b"].role is raft.RoleName.FOLLOWER


def test_a_node_that_joins_has_an_empty_membership() -> None:
    assert Member("x", raft.Base(), raft.RaftSettings()).node.log.config == raft.Membership()
