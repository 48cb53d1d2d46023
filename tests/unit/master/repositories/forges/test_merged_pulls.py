"""Tests of reading merged pull requests from the lists of closed ones that GitHub, Gitea and GitLab return."""

import json

import pytest

from pistage.master.repositories.forges.common import ListedPull

HEAD, MERGE, AT = "a" * 40, "b" * 40, "2026-01-01T00:00:00Z"
SIDE = {"ref": "topic", "label": "shop:topic", "sha": HEAD, "repo": {"id": 1}}
BASE = {"ref": "main", "repo": {"id": 1}}
GITHUB = {"number": 7, "merged_at": AT, "merge_commit_sha": MERGE, "head": SIDE, "base": BASE}
GITLAB = {"iid": 7, "merged_at": AT, "sha": HEAD, "source_branch": "topic", "target_branch": "main"}
GITLAB |= {"source_project_id": 1, "target_project_id": 1, "merge_commit_sha": None, "squash_commit_sha": None}


@pytest.mark.parametrize(
    ("listed", "commit", "is_fork"),
    [
        (GITHUB, MERGE, False),
        (GITHUB | {"head": SIDE | {"repo": {"id": 2}}}, MERGE, True),
        (GITHUB | {"head": SIDE | {"repo": None}}, MERGE, True),
        (GITHUB | {"head": SIDE | {"ref": "refs/pull/7/head", "label": "topic"}}, MERGE, False),  # Gitea
        (GITLAB | {"merge_commit_sha": MERGE}, MERGE, False),
        (GITLAB | {"squash_commit_sha": MERGE}, MERGE, False),
        (GITLAB, HEAD, False),  # a fast-forward
        (GITLAB | {"source_project_id": None}, HEAD, True),
    ],
)
def test_a_merged_pull_request_is_read(listed: dict[str, object], commit: str, is_fork: bool) -> None:
    pull = ListedPull.model_validate_json(json.dumps(listed)).merged
    assert pull is not None
    assert (pull.about.number, pull.about.branch, pull.about.base) == (7, "topic", "main")
    assert (pull.merge_commit, pull.listed_head, pull.about.is_fork) == (commit, HEAD, is_fork)


@pytest.mark.parametrize("change", [{"merged_at": None}, {"merge_commit_sha": None}, {"merge_commit_sha": "--all"}])
def test_a_pull_request_without_a_merge_is_not_merged(change: dict[str, object]) -> None:
    assert ListedPull.model_validate_json(json.dumps(GITHUB | change)).merged is None
