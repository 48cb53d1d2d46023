"""Tests of collecting a task's workspace files into an artifact: its root directory, symlinks and growing files.

A checkpoint is an artifact that is saved while the task is still writing.
"""

import pytest

from pistage.agent.attempt.workspace_files import artifact_root, in_checkpoint
from pistage.agent.files.outer_links import inner_target
from pistage.wire.bundles import BundleEntry, FileKind

FOUND = [
    BundleEntry(path="dist", kind=FileKind.DIRECTORY),
    BundleEntry(path="dist/app", size=1),
    BundleEntry(path="dist/lib", kind=FileKind.DIRECTORY),
    BundleEntry(path="log", size=1),
]


@pytest.mark.parametrize(
    ("patterns", "top"),
    [
        (["dist"], "dist"),
        (["dist/app"], "dist"),
        (["dist/lib", "dist/app"], "dist"),
        (["dist/*/x"], "dist"),
        (["dist/**"], "dist"),
        (["log"], ""),
        (["dist", "log"], ""),
        (["**/*.xml"], ""),
        (["."], ""),
        (["dist/lib", "nothing/at/all"], ""),
    ],
)
def test_artifact_root_is_the_common_directory_of_its_patterns(patterns: list[str], top: str) -> None:
    assert artifact_root(patterns, FOUND) == top


@pytest.mark.parametrize(
    ("path", "target", "inner"),
    [
        ("dist/a/link", "../app", "../app"),
        ("dist/a/link", "../../log", None),
        ("dist/a/link", "/workspace/dist/b/c", "../b/c"),
        ("dist/link", "/workspace/dist", "."),
        ("dist/link", "/workspace/log", None),
        ("dist/link", "/workspace/dist/../log", None),
        ("dist/link", "/workspace/dist-old/app", None),
        ("dist/link", "/srv/attempt/workspace/dist/app", "app"),
        ("dist/link", "/etc/passwd", None),
    ],
)
def test_symlink_is_retained_only_if_it_stays_inside_the_root(path: str, target: str, inner: str | None) -> None:
    link = BundleEntry(path=path, kind=FileKind.LINK, target=target)
    assert inner_target(link, "dist", ("/workspace", "/srv/attempt/workspace")) == inner


@pytest.mark.parametrize(
    ("last", "sizes", "stored"),
    [
        ({}, [10, 20], "its beginning"),
        ({"f": 5}, [10, 20], "its beginning"),
        ({"f": 900}, [10, 20], "all or nothing"),  # the file is being rewritten
        ({"f": 30}, [30, 30], "all or nothing"),
        ({}, [30, 30], "none"),
        ({}, [50, 20], "none"),
    ],
)
def test_checkpoint_never_replaces_a_whole_file_with_a_partial_one(
    last: dict[str, int], sizes: list[int], stored: str
) -> None:
    entry = in_checkpoint(last, BundleEntry(path="f", size=30), sizes)
    assert stored == ("none" if entry is None else "its beginning" if entry.is_growing else "all or nothing")
