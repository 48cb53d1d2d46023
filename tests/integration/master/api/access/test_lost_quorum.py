"""Tests of API access to a master that is cut off from the majority (quorum) of the masters.

It cannot learn of revoked permissions, so it serves only the requests that administrators need to recover the cluster.
"""

from pathlib import Path

from tests.support.master.three_masters import three_masters
from tests.support.master.users import a_user
from tests.support.waiting import until


async def test_master_without_quorum_serves_only_recovery_requests_of_administrators(tmp_path: Path) -> None:
    async with three_masters(tmp_path, lease=300.0) as masters:
        leader = await masters.leader()
        leader.master = masters.up[leader.url]
        await leader.master.context.members.until_known()
        ada, root = await a_user(leader, "ada", default="viewer"), await a_user(leader, "root", is_operator=True)
        assert (await ada.call("GET", "/api/v1/runs?stale=1"))[0] == 200
        for url in masters.urls:
            if url != leader.url:
                await masters.stop(url)
        await until(lambda: leader.master.context.replica.is_cut_off(20), 30)  # long before the lease ends
        status, refusal = await ada.call("GET", "/api/v1/runs?stale=1")
        assert (status, "cannot check permissions" in refusal["detail"]) == (503, True)
        assert (await root.call("GET", "/api/v1/runs?stale=1"))[0] == 503
        for path in ("cluster", "agents?stale=1"):
            assert (await root.call("GET", f"/api/v1/{path}"))[0] == 200
        assert (await leader.call("GET", "/api/v1/runs?stale=1"))[0] == 200
