"""Tests of removing directory trees that a pipeline has filled with links, locked directories or very deep paths."""

import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from pistage.agent.runtimes.process.tree_removal import remove_tree


def nested(directory: Path, depth: int, name: str = "d") -> None:
    """Create `depth` nested directories. Uses descriptors, because the path exceeds the limit of system calls."""
    descriptor = os.open(directory, os.O_RDONLY)
    for _ in range(depth):
        os.mkdir(name, dir_fd=descriptor)
        below = os.open(name, os.O_RDONLY, dir_fd=descriptor)
        os.close(descriptor)
        descriptor = below
    os.close(descriptor)


def test_removal_never_follows_a_link_out_of_the_tree(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir(mode=0o755)
    (outside / "precious").touch()
    tree = tmp_path / "tree"
    (tree / "locked" / "in it").mkdir(parents=True)
    (tree / "locked" / "link").symlink_to(outside)
    (tree / "link").symlink_to(outside)
    (tree / "locked" / "in it").chmod(0)
    (tree / "locked").chmod(0o500)
    remove_tree(tree)
    assert not tree.exists()
    assert (outside / "precious").exists() and outside.stat().st_mode & 0o777 == 0o755


def test_removal_ignores_files_and_missing_directories(tmp_path: Path) -> None:
    (tmp_path / "directory").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "directory")
    (tmp_path / "file").touch()
    for name in ("link", "file", "nothing"):
        remove_tree(tmp_path / name)
    assert {one.name for one in tmp_path.iterdir()} == {"directory", "link", "file"}


@pytest.mark.parametrize(("depth", "name"), [(3_000, "d"), (1_500, "n" * 250)])
def test_a_tree_of_any_depth_is_removed(tmp_path: Path, depth: int, name: str) -> None:
    tree = tmp_path / "tree"
    (tree / "beside").mkdir(parents=True)
    (tree / "beside" / "file").touch()
    nested(tree, depth, name)
    nested(tree / "beside", depth, name)
    remove_tree(tree)
    assert not tree.exists()


def test_two_removals_of_one_tree_can_run_at_once(tmp_path: Path) -> None:
    with ThreadPoolExecutor(4) as threads:
        for number in range(10):
            tree = tmp_path / str(number)
            for directory in range(30):
                (tree / str(directory) / "in it").mkdir(parents=True)
                (tree / str(directory) / "in it" / "file").touch()
            for done in [threads.submit(remove_tree, tree) for _ in range(4)]:
                done.result()
            assert not tree.exists()


def test_a_process_that_keeps_writing_does_not_block_the_removal(tmp_path: Path) -> None:
    tree, is_over = tmp_path / "tree", threading.Event()
    (tree / "below").mkdir(parents=True)

    def write() -> None:
        number = 0
        while not is_over.is_set():
            number += 1
            with contextlib.suppress(OSError):
                (tree / ("below" if number % 2 else ".") / str(number)).touch()

    with ThreadPoolExecutor(2) as threads:
        writing = [threads.submit(write) for _ in range(2)]
        try:
            remove_tree(tree)
        finally:
            is_over.set()
        for done in writing:
            done.result()
    remove_tree(tree)
    assert not tree.exists()
