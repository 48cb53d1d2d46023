"""Which recorded passes a task's patterns are compared with."""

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
async def test_task_borrows_a_pass_only_if_its_run_can_record_one(event: GitEvent, key: str, borrows: bool) -> None:
    async def list_earlier_files(commit: str, other: str | None) -> bytes:
        return b"100644 blob 1\tweb/index.js\0"

    git = GitFacts(repository="shop/prices", event=event, branch="main", commit="b" * 40, file=".pistage/ci.yaml")
    passed = LastPass(task="old", run_id="r1", ref=MAIN, commit="a" * 40, patterns=("web",))
    stale = StalePatterns(list_earlier_files, git, [passed])
    assert bool(await stale.failure(key, "new", ["web"], ["web"])) is borrows
    assert "'web'" in await stale.failure(key, "old", ["web"], ["web"])
