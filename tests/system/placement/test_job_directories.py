"""Matrix jobs whose values start with a dot have both of their directory names in containers."""

from pathlib import Path

import pytest

from tests.support.core.definition.job_directories import DOTTED_JOBS
from tests.support.placement.clusters import a_placement_cluster

pytestmark = [pytest.mark.engine, pytest.mark.root]


@pytest.mark.nightly("tests/integration/master/files/test_job_directories.py")
@pytest.mark.parametrize("runtime", ["docker", "oci"])
async def test_files_of_either_release_find_their_directories(tmp_path: Path, runtime: str) -> None:
    async with a_placement_cluster(tmp_path) as cluster:
        await cluster.add_agent("only", runtime)
        run = await cluster.run(DOTTED_JOBS)
    assert run["state"] == "succeeded", (run["reason"], run["log"])
