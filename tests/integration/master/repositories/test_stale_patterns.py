"""Tests of detecting stale patterns: path filters that matched files when a task last passed, but match none any more.

A task that has never passed may have been renamed, so it is compared with the last pass of another task. That does not
apply to runs that record no passes, such as manual runs.
"""

import pytest

from pistage.core.plans.git import GitEvent, GitFacts
from pistage.master.repositories.stale_patterns import StalePatterns
from pistage.master.state.queries.repositories.result_queries import LastPass

MAIN = "refs/heads/main"


@pytest.mark.parametrize(
    ("event", "key", "borrows"),
    [
        (GitEvent.PUSH, "paths", True),
        (GitEvent.SCHEDULE, "reuse.paths", True),
        (GitEvent.SCHEDULE, "paths", False),
        (GitEvent.MANUAL, "reuse.paths", False),
    ],
)
async def test_new_task_is_compared_with_other_tasks_only_in_runs_that_record_passes(
    event: GitEvent, key: str, borrows: bool
) -> None:
    async def list_earlier_files(commit: str, other: str | None) -> bytes:
        return b"100644 blob 1\tweb/index.js\0"

    git = GitFacts(repository="shop/prices", event=event, branch="main", commit="b" * 40, file=".pistage/ci.yaml")
    passed = LastPass(task="old", run_id="r1", ref=MAIN, commit="a" * 40, patterns=("web",))
    stale = StalePatterns(list_earlier_files, git, [passed])
    assert bool(await stale.failure(key, "new", ["web"], ["web"])) is borrows
    assert "'web'" in await stale.failure(key, "old", ["web"], ["web"])
