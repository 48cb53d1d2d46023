"""Tests of `pistage run` in Git working trees, as a real process on the `host` runtime."""

import asyncio
import os
from pathlib import Path

from tests.support import program
from tests.support.git.server import WorkingTree
from tests.support.ports import no_registry
from tests.support.waiting import until

CI = """
name: CI
on: {push: [main], pull_request: true}
schedule: '0 3 * * *'
uses:
  test:
    - run: echo $(cat *.txt) >"$PISTAGE_ENV/FILES"; echo changed >tracked.txt; rm -r .git
    - run: echo "saw $FILES at $PISTAGE_GIT_EVENT $PISTAGE_GIT_BRANCH"
  deploy:
    needs: test
    when: .git.branch == 'main'
    secrets: {KEY: deploy-key}
    run: echo "deployed with ${#KEY} characters"
"""


async def call(home: Path, directory: Path, *words: str, code: int = 0, stdin: bytes = b"", **variables: str) -> str:
    environ = {"HOME": str(home), "PATH": os.environ["PATH"], **no_registry(), **variables}
    async with asyncio.timeout(240):
        ended, out, err = await program.call(words, environ, directory=directory, stdin=stdin)
    assert ended == code, (out + err).decode()
    return (out + err).decode()


def state_of(top: Path) -> dict[Path, tuple[int, int]]:
    return {path: (path.lstat().st_mtime_ns, path.lstat().st_size) for path in top.rglob("*")}


async def test_run_uses_uncommitted_files_without_changing_the_tree(tmp_path: Path) -> None:
    tree = WorkingTree(tmp_path / "tree")
    tree.commit({"tracked.txt": "old\n", ".gitignore": "ignored.txt\n", ".pistage/ci.yaml": CI, "sub/file": ""})
    failing = "name: First\non: push\nrun: exit 1\n"
    for name, text in {
        "tracked.txt": "edited\n",
        "new.txt": "new\n",
        "ignored.txt": "no\n",
        ".pistage/a.yaml": failing,
    }.items():
        (tree.directory / name).write_text(text, encoding="utf-8")
    before, here = state_of(tree.directory), tree.directory / "sub"

    said = await call(tmp_path, here, "run", "--runtime", "host", code=1, PISTAGE_SERVER="http://127.0.0.1:1")
    assert "saw new edited at local main" in said and "1 of 2 did not succeed: ../.pistage/a.yaml" in said
    assert "this machine has no secret 'deploy-key'" in said and "deployed with" not in said

    await call(tmp_path, here, "secret", "set", "deploy-key", stdin=b"0123456789")
    assert "deployed with 10 characters" in await call(
        tmp_path, here, "run", "../.pistage/ci.yaml", "--runtime", "host"
    )
    assert state_of(tree.directory) == before


async def test_one_dev_cluster_serves_several_working_trees(tmp_path: Path) -> None:
    environ = {"HOME": str(tmp_path), "PATH": os.environ["PATH"]}
    endpoint = tmp_path / ".local/share/pistage/endpoint.json"
    with (tmp_path / "log").open("wb") as log:
        dev = program.start(["dev", "--listen", "127.0.0.1:0", "--runtime", "host"], environ, log)
    try:
        await until(lambda: endpoint.exists() or dev.poll() is not None)
        for name in ("one", "two"):
            top = WorkingTree(tmp_path / name).directory  # without a commit
            (top / ".pistage").mkdir()
            (top / ".pistage/ci.yaml").write_text("on: push\nrun: cat name\n", encoding="utf-8")
            (top / "name").write_text(f"this is {name}\n", encoding="utf-8")
            assert f"this is {name}" in await call(tmp_path, top, "run")
    finally:
        dev.terminate()
        await asyncio.to_thread(dev.wait, 120)


async def test_a_retry_of_a_split_job_fails_if_the_tree_has_a_new_test_file(tmp_path: Path) -> None:
    tree = WorkingTree(tmp_path / "tree")
    text = f"""\
on: push
tasks:
  test:
    split: {{files: t, jobs: 1}}
    retry: 1
    run: xargs echo got <"$PISTAGE_SPLIT"; touch {tree.directory}/t/new; exit 1
"""
    tree.commit({".pistage/ci.yaml": text, "t/committed": ""})
    (tree.directory / "t/untracked").touch()
    said = await call(tmp_path, tree.directory, "run", "--runtime", "host", code=1)
    assert said.count("got t/committed t/untracked") == 1
    assert "are not those that were divided" in said


async def test_a_simulated_event_uses_a_secret_only_after_confirmation(tmp_path: Path) -> None:
    (tree := WorkingTree(tmp_path / "tree")).commit({"a.txt": "", ".pistage/ci.yaml": CI})
    words = ("run", "--event", "push:main", "--runtime", "host")
    await call(tmp_path, tree.directory, "secret", "set", "deploy-key", stdin=b"0123456789")
    assert "use this machine's secrets: deploy" in await call(tmp_path, tree.directory, *words, code=2)
    assert "deployed with 10 characters" in await call(tmp_path, tree.directory, *words, "--yes")


async def test_a_working_tree_deploys_only_after_confirmation(tmp_path: Path) -> None:
    text = "on: push\ntasks:\n  test: {run: 'true'}\n  ship: {needs: test, deploys: live, run: echo shipped $((1+1))}\n"
    (tree := WorkingTree(tmp_path / "tree")).commit({".pistage/ci.yaml": text})
    said = await call(tmp_path, tree.directory, "run", "--runtime", "host")
    assert "deploys only with --yes" in said
    assert "shipped 2" not in said
    assert "shipped 2" in await call(tmp_path, tree.directory, "run", "--runtime", "host", "--yes")


async def test_a_file_that_only_deploys_fails_only_if_no_other_file_has_work(tmp_path: Path) -> None:
    ship = "on: push\ntasks:\n  ship: {deploys: live, run: 'true'}\n"
    (tree := WorkingTree(tmp_path / "tree")).commit({".pistage/cd.yaml": ship})
    assert "only with --yes" in await call(tmp_path, tree.directory, "run", "--runtime", "host", code=1)
    tree.commit({".pistage/ci.yaml": "on: push\nrun: echo tested $((1+1))\n"})
    said = await call(tmp_path, tree.directory, "run", "--runtime", "host")
    assert "skipped .pistage/cd.yaml" in said
    assert "tested 2" in said
