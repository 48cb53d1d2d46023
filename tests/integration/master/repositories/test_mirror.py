"""Tests of how a master reads commit messages and pipeline files from its mirror (local copy) of a Git repository.

The results must match what Git shows for the real repository.
"""

import os
import shutil
from pathlib import Path

import pytest

from pistage.core.repositories.commits import IS_A_LINK, Commit, unreadable
from pistage.errors import PistageError
from pistage.master.repositories.mirror import CommitText, MasterMirror
from pistage.wire.git import GitRemote
from tests.support.git.server import WorkingTree
from tests.support.master.repositories import a_push
from tests.support.ports import free_port


def mirror_of(tree: WorkingTree) -> MasterMirror:
    return MasterMirror(tree.directory / ".git", GitRemote(url=""), 10**9, 0)


@pytest.mark.parametrize(("encoding", "message"), [("ISO-8859-1", "Größe\n\ngeändert"), ("Shift_JIS", "価格")])
async def test_commit_message_is_decoded_with_its_declared_encoding(
    tmp_path: Path, encoding: str, message: str
) -> None:
    tree = WorkingTree(tmp_path / "tree")
    (tmp_path / "message").write_text(message, encoding=encoding)
    tree.git("-c", f"i18n.commitEncoding={encoding}", "commit", "-q", "--allow-empty", "-F", "../message")
    assert await mirror_of(tree).text_of(tree.git("rev-parse", "HEAD")) == CommitText(message=message, author="Ada")


async def test_hidden_files_and_symlinks_do_not_affect_other_pipelines(tmp_path: Path) -> None:
    tree = WorkingTree(tmp_path)
    tree.commit({".pistage/ci.yaml": "on: push", ".pistage/._ci.yaml": b"\0\5"})
    for name in (".#ci.yaml", "a.yaml"):
        (tmp_path / ".pistage" / name).symlink_to("ci.yaml")
    commit = Commit(git=a_push(), files=await mirror_of(tree).definitions_of(tree.commit()))
    assert [commit.files[path] for path in commit.pipelines] == [unreadable(IS_A_LINK), b"on: push"]


async def test_mirror_keeps_sha1_although_git_defaults_to_sha256(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (git := tmp_path / "git").write_text(f'#!/bin/sh\nGIT_DEFAULT_HASH=sha256 exec {shutil.which("git")} "$@"\n')
    git.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    mirror = MasterMirror(tmp_path / "mirror", GitRemote(url=f"http://127.0.0.1:{free_port()}/a"), 10**9, 0)
    with pytest.raises(PistageError):
        await mirror.fetch("refs/heads/main")
    assert "sha256" not in (tmp_path / "mirror" / "config").read_text()
