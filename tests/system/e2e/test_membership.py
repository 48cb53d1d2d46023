"""End-to-end tests of changing a cluster's set of masters under load.

They cover transferring leadership, and removing, rejoining and adding masters.
"""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest

from tests.support.e2e.masters import a_group
from tests.support.e2e.processes import until


async def test_leadership_transfer_fails_no_request(tmp_path: Path) -> None:
    async with a_group(tmp_path) as (masters, ask), ask.steady_load():
        first = await ask.leader()
        second = next(name for name in masters.founders if name != first)
        code, _, said = await masters.cli("cluster", "transfer", masters.urls[second])
        assert code == 0, said
        assert masters.urls[second].encode() in said
        assert await ask.leader() == second
        code, _, said = await masters.cli("cluster", "transfer")
        assert code == 0, said
        assert await ask.leader() != second


async def test_removed_master_rejoins_with_a_new_id(tmp_path: Path) -> None:
    async with a_group(tmp_path) as (masters, ask):
        leader = await ask.leader()
        others = [name for name in masters.founders if name != leader]
        before = await ask.cluster(leader)
        assert before is not None
        async with ask.steady_load(*others):  # even though the leader itself is being removed
            for _ in range(2):  # the first response may be lost, so a repeat must succeed too
                code, _, said = await masters.cli("cluster", "remove", before["node"])
                assert code == 0, said
            masters.stop(leader)
            code, told = await masters.offline("join", leader)
            assert code == 0, told
            masters.serve(leader)
            view = await ask.voting(3)
        assert before["node"] not in {master["id"] for master in view["masters"]}
        await ask.all_is_there()


async def test_unsafe_membership_changes_are_rejected_with_a_reason(tmp_path: Path) -> None:
    async with a_group(tmp_path) as (masters, ask):
        leader = await ask.leader()
        silent, other = (name for name in masters.founders if name != leader)
        assert "another master has" in (await masters.offline("join", other))[1]
        assert "another master has" in (await masters.offline("recover", other, "--force-new"))[1]
        masters.stop(silent)
        for victim in (leader, other):  # removing either live master would leave no quorum
            code, _, said = await masters.cli("cluster", "remove", masters.urls[victim])
            assert (code, b"too few of the other masters" in said) == (2, True), said
        code, told = await masters.offline("join", silent)
        assert (code, "which is a member of the cluster and not damaged" in told) == (2, True), told
        code, told = await masters.offline("recover", silent, "--force-new")
        assert (code, "the cluster is running" in told) == (2, True), told
        code, _, said = await masters.cli("cluster", "remove", "nobody")
        assert (code, b"no master 'nobody'" in said) == (5, True), said
        await ask.submit(5, leader, other)
        code, out, said = await masters.cli("cluster", "status", "-o", "json")
        picture = json.loads(out)
        assert (code, picture["voters"], picture["may_fail"]) == (0, 3, 0)
        assert [one["url"] for one in picture["masters"] if one["error"]] == [masters.urls[silent]]
        before = len(masters.log_of(other))
        masters.kill(leader)
        await until(lambda: "leader=None" in masters.log_of(other)[before:])
        code, out, said = await masters.cli("cluster", "status")
        assert (code, b"no leader; 1 of 3 voting masters must come back" in said) == (0, True), said
        code, _, said = await masters.cli("cluster", "snapshot", "--stale", "what.is.left")
        assert code == 0, said
        assert (masters.directory / "what.is.left").stat().st_size > 0


async def test_cluster_grows_to_five_masters_despite_stale_settings(tmp_path: Path) -> None:
    async with a_group(tmp_path) as (masters, ask):
        async with ask.steady_load(*masters.founders):
            for count in (4, 5):
                name = masters.add()
                code, said = await masters.offline("join", name)
                assert code == 0, said
                masters.serve(name)
                await ask.voting(count)
        await ask.all_is_there(5)
        # The replicated membership overrides the settings that a master is restarted with.
        name = masters.founders[0]
        masters.stop(name)
        masters.serve(name, "--bootstrap-expect", "3", peers="http://127.0.0.1:9,http://127.0.0.1:10")
        await ask.all_is_there(5)
        masters.kill(await ask.leader())
        masters.kill(await ask.leader())
        await ask.submit(5)
        code, out, said = await masters.cli("cluster", "status")
        assert code == 0, said
        assert b"none of 5 voting masters may fail" in said
        assert out.count(b"leader") == 1
        assert out.count(b"no: ") == 2


async def test_joining_with_the_url_of_a_live_master_does_not_replace_it(tmp_path: Path) -> None:
    async with a_group(tmp_path) as (masters, ask):
        name = masters.add()
        code, said = await masters.offline("join", name, "--advertise", masters.urls["m1"])
        assert code == 0, said
        masters.serve(name, "--advertise", masters.urls["m1"])
        await ask.submit(5, *masters.founders)
        await until(lambda: "is alive" in masters.log_of(name))
        masters.kill(name)
        await ask.all_is_there()


@pytest.mark.nightly("tests/integration/client/test_client.py")
async def test_commands_work_and_a_master_is_replaced_while_the_leader_hangs(tmp_path: Path) -> None:
    async with a_group(tmp_path) as (masters, ask):
        hung = await ask.leader()
        others = [name for name in masters.founders if name != hung]
        await ask.submit(2, *others)
        process = masters.running.pop(hung)
        process.send_signal(signal.SIGSTOP)
        try:
            masters.environ["PISTAGE_SERVER"] = ",".join(masters.urls[name] for name in (hung, *others))
            code, _, said = await masters.cli("cluster", "remove", masters.urls[hung])
            assert code == 0, said
            new = masters.add()
            code, told = await masters.offline("join", new)
            assert code == 0, told
            masters.serve(new)
            await ask.voting(3)
        finally:
            process.kill()
            process.wait()
        assert "installed a snapshot" in masters.log_of(new)
