"""Tests of how the master identifies leftover containers, networks and volumes that agents may delete.

Such a resource is an orphan only if its task attempt or run has finished and its agent is gone.
"""

from pathlib import Path

from pistage import wire
from pistage.master import recovery
from pistage.value import replace
from pistage.wire.orphans import ORPHANS_PATH, WorkOwner, WorkOwners
from pistage.wire.stored_files import pack_fields, unpack_fields
from tests.support.master.fakes import Api, a_master, an_agent


async def orphans_of(api: Api, *owners: WorkOwner) -> tuple[WorkOwner, ...]:
    async with api.session.post(api.url + ORPHANS_PATH, data=pack_fields(WorkOwners(owners=owners))) as answer:
        return unpack_fields(WorkOwners, await answer.read()).owners


async def test_only_resources_of_finished_work_in_this_cluster_are_orphans(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, welcome):
        run = await api.submit()
        await agent.accept(assign := await agent.receive(wire.Assign))
        of_run = WorkOwner(cluster_id=welcome.cluster_id, agent_id=wire.new_id(), run_id=run["id"], attempt_id="")
        live, unknown = replace(of_run, attempt_id=assign.attempt_id), replace(of_run, attempt_id=wire.new_id())
        asked = (of_run, live, unknown, replace(unknown, cluster_id="other"), replace(live, agent_id=agent.id))
        assert await orphans_of(api, *asked) == (unknown,)
        await agent.finish(assign)
        await api.ended(run["id"])
        assert await orphans_of(api, *asked) == (of_run, live, unknown)
        assert (await api.call("POST", ORPHANS_PATH, data=b"nonsense"))[1]["code"] == "invalid"
    recovery.recover(tmp_path, "http://m1")
    async with a_master(tmp_path) as api:
        assert await orphans_of(api, unknown) == ()
        await api.call("POST", "/api/v1/cluster/confirm")
        assert await orphans_of(api, unknown) == (unknown,)
