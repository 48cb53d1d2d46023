"""End-to-end test that the original example pipelines run unchanged on the daemonless `oci` runtime.

These "seed examples" come from the project's original specification, and are in tests/support/seeds.
"""

import asyncio
import json
from pathlib import Path

import pytest

from pistage.core.definition import checked_pipeline_name
from tests.support.agent.runtimes.oci import leaving_nothing, oci_flags
from tests.support.e2e.processes import a_cluster, ended
from tests.support.paths import SEEDS

pytestmark = [pytest.mark.engine]

ACTIONS = ("clone-repo-fixed", "clone-pistages", "clone-repo-or-pistages")
CLONED = "Cloning into 'pistages'"
PRINTED = {
    **{f"{name}.yaml": [CLONED] for name in (*ACTIONS, "build-with-image", "build-with-default")},
    "build-inherits-image.yaml": [CLONED],
    "build-and-lint.yaml": [CLONED, "make: build", "make: lint"],
    "test.json": ["java-pipeline 1.0.1 in /workspace with: --defaults\n"],
    "ping.yaml": ["3 packets received"],
}


@pytest.mark.nightly("tests/system/e2e/test_seed_examples.py")
async def test_each_seed_example_succeeds_with_the_expected_output(tmp_path: Path) -> None:
    flags = (*oci_flags("alpine/git", "bitnami/git"), "--slots", "16")
    async with a_cluster(tmp_path, "oci", flags) as (_, api), leaving_nothing(tmp_path / "agent"):

        async def register(name: str) -> None:
            text = (SEEDS / f"{name}.yaml").read_bytes()
            status, put = await api.call("PUT", f"/api/v1/actions/{checked_pipeline_name(text)}", data=text)
            assert status in {200, 201}, put

        async def check(name: str, printed: list[str]) -> None:
            done = await ended(api, (await api.submit((SEEDS / name).read_text()))["id"])
            assert done["state"] == "succeeded", json.dumps(done, indent=1)
            async with api.session.get(f"{api.url}/api/v1/runs/{done['id']}/logs") as response:
                output = await response.text()
            assert all(text in output for text in printed), (name, output)

        for name in (*ACTIONS, "sleep"):
            await register(name)
        await asyncio.gather(*(check(name, printed) for name, printed in PRINTED.items()))
        await register("clone-repo")
        await check("build-with-repo.yaml", ["Cloning into 'aa'"])
