"""Tests of the `changes` filter of webhooks: whether a push changed any matching file."""

import json
from typing import Any

import pytest

from pistage.core import limits
from pistage.core.triggers.changes import changes_none_of


def push(*commits: Any, **said: int) -> bytes:
    payload = {"ref": "refs/heads/main", "commits": commits, "head_commit": {"added": ["web/a"]}}
    return json.dumps(payload | said).encode()


ADDED = {"id": "1", "added": ["web/a.js"], "removed": [], "modified": ["README.md"]}
REMOVED = {"id": "2", "removed": ["api/old.py"]}


@pytest.mark.parametrize(
    ("patterns", "is_skipped"),
    [
        (["web"], False),
        (["web/**"], False),
        (["*.md"], False),
        (["docs/", "api/*.py"], False),
        (["**/*.js"], False),
        (["docs"], True),
        (["we"], True),
        (["*.js"], True),
        (["api/*.js", "docs/**"], True),
    ],
)
def test_push_matches_by_any_file_of_any_commit(patterns: list[str], is_skipped: bool) -> None:
    assert changes_none_of(patterns, push(ADDED, REMOVED)) is is_skipped


def test_push_with_a_complete_commit_list_is_filtered_by_its_files() -> None:
    assert changes_none_of(["docs"], push(ADDED, REMOVED, {"added": 3, "modified": []}, total_commits_count=3))


@pytest.mark.parametrize(
    "payload",
    [
        push(),
        push({"id": "1"}),
        push(REMOVED, "x"),
        b'{"zen": "hello"}',
        b'{"commits": 3}',
        b'{"commits": [3}',
        b"[]",
        push(REMOVED, total_commits_count=21),
        push(REMOVED, total_commits=31),
        push({"modified": ["x" * limits.WEBHOOK_COMMITS_BYTES_MAX]}),
    ],
)
def test_payload_without_a_complete_file_list_is_never_skipped(payload: bytes) -> None:
    assert not changes_none_of(["docs"], payload)
