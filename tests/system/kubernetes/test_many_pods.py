"""Test that an agent on Kubernetes needs little memory and few API requests per pod.

It uses a simulated API server. `scripts/bench kubernetes` makes the same measurement with 2,000 pods.
"""

import json
from pathlib import Path

from tests.support.e2e.processes import a_cluster, until
from tests.support.kubernetes.simulation import a_simulated_cluster, resident_bytes

FEW, MANY = 30, 180
TLS_BUFFER_BYTES = 256 * 1024  # asyncio's buffer for each connection
TASK = json.dumps({"name": "held", "image": "busybox", "run": "work", "retry": 0})


async def test_each_pod_costs_three_requests_and_little_memory(tmp_path: Path) -> None:
    flags = ("--kubeconfig", str(tmp_path / "kubeconfig"), "--slots", str(MANY), "--kubernetes-lease", "5m")
    flags += ("--pull", "missing")
    async with (
        a_simulated_cluster(tmp_path / "kubeconfig") as cluster,
        a_cluster(tmp_path, "kubernetes", flags) as (owned, api),
    ):

        async def memory_with(pods: int) -> int:
            batch = {"definition": TASK, "runs": [{}] * (pods - len(cluster.running))}
            assert (await api.call("POST", "/api/v1/runs/batch", json=batch))[0] == 201
            await until(lambda: len(cluster.running) == pods)
            return resident_bytes(owned.running["agent"].pid)

        async def have_succeeded() -> bool:
            _, runs = await api.call("GET", f"/api/v1/runs?state=succeeded&limit={MANY}")
            return len(runs["items"]) == MANY

        few, many = await memory_with(FEW), await memory_with(MANY)
        await cluster.finish()
        await until(lambda: not cluster.pods)
        await until(have_succeeded)
        asked = cluster.requests.copy()
    assert (many - few) / (MANY - FEW) < TLS_BUFFER_BYTES + 200_000, (few, many)
    # Create, exec and delete. The remainder is the watch, the agent's Job and retries on a slow machine.
    assert 3 * MANY <= asked.total() < 3.75 * MANY, asked
