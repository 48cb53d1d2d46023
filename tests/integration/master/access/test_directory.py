"""Tests of the in-memory cache of users, tokens and projects with which each master authorizes requests.

This cache, called the directory, must follow the state that Raft replicates between the masters.
"""

from pathlib import Path

from pistage.background import running
from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.commands import versions
from pistage.master.access.directory import Directory
from tests.support.master.consensus.replicas import a_group, a_run, eventually


async def test_directory_is_updated_when_a_snapshot_is_installed(tmp_path: Path) -> None:
    async with a_group(tmp_path, entries_kept=5) as group:
        await group.propose(c.RaiseVersion(command_version=versions.NEWEST))
        await group.propose(c.AddUser(name="ada", owner="o"))
        await group.propose(c.CreateToken(id="t", digest="d", user="ada", project=None, ends_at=1 << 50, owner="o"))
        await group.settle()
        leader = await group.leader()
        away = next(replica for replica in group.replicas if replica is not leader)
        directory = Directory(away, ["default"])
        await directory.load()
        async with running(directory.serve()):
            assert list(directory.tokens) == ["d"]
            group.links.away.add(away.node_id)
            await group.propose(c.RevokeToken(id="t"))
            await group.propose(c.PutMember(project="default", user="ada", role=Role.RUNNER, owner="o"))
            for number in range(50):
                await group.propose(a_run(f"r{number}"))
            # Restarting makes them trim their Raft logs.
            for name in [one.node_id for one in group.replicas if one is not away]:
                await group.stop(name)
                await group.start(name)
            await group.propose(a_run("last"))
            group.links.away.clear()
            await eventually(lambda: group.links.snapshots > 0)
            await group.settle()
            await directory.until_current()
            assert (directory.tokens, directory.accounts["ada"].roles) == ({}, {"default": Role.RUNNER})
            assert list(directory.projects) == ["default"]
