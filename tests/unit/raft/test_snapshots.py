"""Tests of Raft log compaction and snapshot installation (§7 of the paper)."""

from pistage import raft
from pistage.raft import messages as m
from tests.support.raft.group import Group, append, messages, one


def behind() -> Group:
    """Return a group in which `c` lacks entries that the leader `a` has compacted."""
    group = Group("a", "b", "c")
    group.elect("a")
    group.isolate("c")
    group.propose("a", *map(str, range(20)))
    group.deliver()
    group.step("a", raft.Compact(index=15))
    group.heal()
    group.tick("a", "b", times=3)
    return group


def asked(group: Group) -> list[raft.InstallSnap]:
    return [action for action in group.members["c"].others if isinstance(action, raft.InstallSnap)]


def base_of(group: Group, name: str) -> raft.Base:
    """Return the base that a snapshot of the node's state would have."""
    node = group[name]
    return raft.Base(index=node.applied, term=node.log.term_at(node.applied), config=node.log.config)


def test_compaction_drops_only_applied_entries() -> None:
    group = behind()
    assert group["a"].log.base.index == 15
    assert group["a"].step(raft.Compact(index=10)) == []
    group.step("a", raft.Compact(index=99))
    assert group["a"].log.base.index == group["a"].applied == 21
    assert group.members["a"].disk == []


def test_follower_behind_the_compacted_log_fetches_one_snapshot() -> None:
    group = behind()
    assert asked(group) == [raft.InstallSnap(source="a", index=15)]
    group.tick("a", "b", times=30)
    offers = [message for message in group.sent if isinstance(message, m.SnapOffer)]
    assert 2 <= len(offers) <= 4  # again after an election timeout
    assert len(asked(group)) == 1


def test_fetch_is_not_restarted_when_the_leader_compacts() -> None:
    group = behind()
    for turn in range(4):
        group.propose("a", *map(str, range(5)))
        group.deliver()
        group.step("a", raft.Compact(index=20 + 5 * turn))
        group.tick("a", "b", times=11)
    assert len({message.index for message in group.sent if isinstance(message, m.SnapOffer)}) > 2
    assert len(asked(group)) == 1


def test_membership_change_during_a_fetch_reaches_the_follower() -> None:
    group = behind()
    before = base_of(group, "a")
    group.conf("a", "remove", "b")
    group.deliver()
    group.step("c", raft.SnapInstalled(base=before))
    assert group["c"].log.config.voters == ("a", "b", "c")
    group.tick("a", "c", times=4)
    assert group["c"].log.config.voters == ("a", "c")

    group = behind()
    group.conf("a", "remove", "b")
    group.deliver()
    group.step("c", raft.SnapInstalled(base=base_of(group, "a")))
    assert group["c"].log.config.voters == ("a", "c")
    group.deliver()
    assert group["a"].commit == group["c"].commit


def test_a_node_that_was_removed_during_its_fetch_is_ignored() -> None:
    group = behind()
    base = base_of(group, "a")
    group.conf("a", "remove", "c")
    group.deliver()
    group.step("c", raft.SnapInstalled(base=base))
    group.deliver()
    assert group["a"].leadership is not None
    assert list(group["a"].leadership.followers) == ["b"]


def test_snapshot_replaces_the_log_in_one_write() -> None:
    group = behind()
    base = base_of(group, "a")
    actions = group.step("c", raft.SnapInstalled(base=base))
    (write,) = (action for action in actions if isinstance(action, raft.Persist))
    assert (write.install, write.entries, write.last_index) == (base, (), 21)
    group.propose("a", "more")
    group.tick("a", times=6)
    assert group.texts("c") == ["more"]
    assert group["c"].commit == 22


def test_the_acknowledgement_of_a_snapshot_waits_for_its_write() -> None:
    group = behind()
    group.is_disk_slow["c"] = True
    group.step("c", raft.SnapInstalled(base=base_of(group, "a")))
    assert [message for message in group.wire if isinstance(message, m.AppendResp)] == []
    group.sync("c")
    assert [x.match_index for x in group.wire if isinstance(x, m.AppendResp)] == [21]


def test_unrequested_or_outdated_snapshot_is_ignored() -> None:
    group = behind()
    old = raft.Base(index=0, term=0)
    assert not [x for x in group.step("c", raft.SnapInstalled(base=old)) if isinstance(x, raft.Persist)]
    assert group["c"].step(raft.SnapInstalled(base=base_of(group, "a"))) == []


def test_snapshot_from_a_former_leader_is_ignored() -> None:
    # The snapshot may contain entries committed in a later term, which the leader of this term would take for different
    # entries.
    group = behind()
    base = base_of(group, "a")
    group.step("c", append("b", "c", 9, (0, 0), []))
    assert group.step("c", raft.SnapInstalled(base=base)) == []


def test_failed_fetch_is_retried() -> None:
    group = behind()
    group.step("c", raft.SnapFailed())
    group.tick("a", "b", times=30)
    assert len(asked(group)) == 2


def test_a_node_that_has_the_entries_keeps_its_log_instead_of_a_snapshot() -> None:
    node = one("a", term=1, log=[1, 1, 1])
    node.step(raft.Recv(message=m.SnapOffer(src="b", dst="a", term=1, index=2)))
    actions = node.step(raft.SnapInstalled(base=raft.Base(index=2, term=1)))
    assert not any(isinstance(action, raft.Persist) for action in actions)
    assert node.commit == 2
    assert node.log.last_index == 3


def test_node_already_ahead_of_an_offered_snapshot_responds_with_its_index() -> None:
    node = one("a", term=1, log=[1, 1, 1], applied=3)
    (answer,) = messages(node.step(raft.Recv(message=m.SnapOffer(src="b", dst="a", term=1, index=2))))
    assert isinstance(answer, m.AppendResp)
    assert answer.match_index == 3


def test_append_that_overlaps_the_compacted_log_is_no_conflict() -> None:
    node = one("a", term=1, log=[1] * 10, applied=8)
    node.step(raft.Compact(index=6))
    (answer,) = messages(node.step(append("b", "a", 1, (2, 1), [1] * 9)))
    assert isinstance(answer, m.AppendResp)
    assert (answer.match_index, node.log.last_index) == (11, 11)
    (answer,) = messages(node.step(append("b", "a", 1, (2, 1), [1])))
    assert isinstance(answer, m.AppendResp)
    assert answer.match_index == 8


def test_follower_behind_the_compacted_log_is_not_probed_repeatedly() -> None:
    group = behind()
    rejects = [message for message in group.sent if isinstance(message, m.AppendReject) and message.src == "c"]
    assert len(rejects) <= 1


def with_new_member() -> Group:
    """Return a group with an uncompacted log, which `d` has just joined."""
    group = Group("a", "b", "c")
    group.elect("a")
    group.propose("a", "old")
    group.deliver()
    group.join("d")
    group.conf("a", "add_learner", "d")
    group.tick("a", times=4)
    return group


def test_new_member_is_sent_no_old_entry_although_the_log_is_complete() -> None:
    group = with_new_member()
    assert not [one for one in group.sent if isinstance(one, m.Append) and (one.dst, one.prev_index) == ("d", 0)]
    group.install_snapshot("d")
    assert (group.texts("d"), group["d"].applied) == ([], group["a"].applied)


def test_new_member_fetches_from_the_next_leader_if_its_source_hangs() -> None:
    group = with_new_member()
    group.isolate("a")
    group.elect("b")
    group.tick("b", times=4)
    assert [one.source for one in group.members["d"].others if isinstance(one, raft.InstallSnap)] == ["a", "b"]
    group.install_snapshot("d")
    assert (group.texts("d"), group["d"].applied) == ([], group["b"].applied)


def test_new_member_fetches_a_snapshot_if_an_older_leader_sends_its_whole_log() -> None:
    node = one("d", base=raft.Base())
    actions = node.step(append("a", "d", 1, (0, 0), [1, 1, 1], commit=3))
    assert raft.InstallSnap(source="a", index=3) in actions
    assert (node.log.last_index, messages(actions)) == (0, [])
