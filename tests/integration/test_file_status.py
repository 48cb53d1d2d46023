"""Tests that a missing file and a file that cannot be examined are told apart."""

import errno
import os
from pathlib import Path

import pytest

from pistage.file_status import exists, is_dir, is_file, is_symlink
from pistage.git.working_files import TreeListing, working_files
from pistage.master.secrets.cluster_key import make_key_file

CHECKS = (exists, is_file, is_dir, is_symlink)


def fail_on(monkeypatch: pytest.MonkeyPatch, path: Path, number: int) -> None:
    """Make `stat` and `lstat` fail for one path. Permissions cannot do that, because they do not apply to root."""

    def failing(real):
        def stat(name, **options):
            if str(name) == str(path):
                raise OSError(number, os.strerror(number), str(path))
            return real(name, **options)

        return stat

    monkeypatch.setattr(os, "stat", failing(os.stat))
    monkeypatch.setattr(os, "lstat", failing(os.lstat))


@pytest.mark.parametrize("name", ["file", "directory", "link", "broken", "loop", "missing", "file/below", "a\0b"])
def test_answers_equal_those_of_pathlib_if_nothing_fails(tmp_path: Path, name: str) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "directory").mkdir()
    for link, target in (("link", "file"), ("broken", "missing"), ("loop", "loop")):
        (tmp_path / link).symlink_to(target)
    path = tmp_path / name
    assert [check(path) for check in CHECKS] == [path.exists(), path.is_file(), path.is_dir(), path.is_symlink()]


@pytest.mark.parametrize("number", [errno.EACCES, errno.EIO])
@pytest.mark.parametrize("check", CHECKS)
def test_an_error_is_raised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, check, number: int) -> None:
    fail_on(monkeypatch, tmp_path / "file", number)
    with pytest.raises(OSError, match=os.strerror(number)):
        check(tmp_path / "file")


def test_a_cluster_key_on_a_failing_disk_is_not_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "key"
    make_key_file(file)
    before = file.read_bytes()
    fail_on(monkeypatch, file, errno.EIO)
    with pytest.raises(OSError, match="Input/output error"):
        make_key_file(file)
    assert file.read_bytes() == before


@pytest.mark.parametrize("number", [errno.EACCES, errno.EIO])
@pytest.mark.parametrize("forbidden", ["src", "src/main.py"])
def test_an_inaccessible_file_is_not_left_out_of_a_working_tree(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forbidden: str, number: int
) -> None:
    (tmp_path / "src").mkdir()
    (tmp_path / "src/main.py").touch()
    none = frozenset()
    listed = TreeListing(
        modes=dict.fromkeys(["src/main.py", "src/deleted.py", "x" * 300], "100644"),
        others=none,
        nested=none,
        sparse=none,
        assumed=none,
        has_modes=True,
        has_links=True,
    )
    assert [file.path for file in working_files(tmp_path, listed)] == ["src/main.py"]
    fail_on(monkeypatch, tmp_path / forbidden, number)
    with pytest.raises(OSError, match=os.strerror(number)):
        list(working_files(tmp_path, listed))
