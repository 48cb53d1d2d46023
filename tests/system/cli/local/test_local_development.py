"""Tests of running a pipeline locally in a developer's Git working tree.

They cover run and cache names, running only some tasks, resuming after edits, test reports, and result caching
(`reuse`), which skips a task whose input files are unchanged.
"""

import asyncio
import json
import os
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from pistage.cli.root import execute
from tests.support import program
from tests.support.git.server import WorkingTree
from tests.support.waiting import until


class Laptop:
    """A developer's machine: `pistage dev` on the `host` runtime, with CLI commands that run in this process."""

    def __init__(self, home: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
        self._home, self._monkeypatch, self._capsys = home, monkeypatch, capsys

    def tree(self, path: str, definition: str, files: dict[str, str] | None = None) -> Path:
        (self._home / path).parent.mkdir(exist_ok=True)
        tree = WorkingTree(self._home / path)
        tree.commit({".pistage/ci.yaml": f"name: CI\non: push\n{definition}", **(files or {})})
        self._monkeypatch.chdir(tree.directory)
        return tree.directory

    def says(self, *words: str, code: int = 0) -> str:
        ended, printed = execute(list(words)), self._capsys.readouterr()
        assert ended == code, printed
        return printed.out if "json" in words else printed.out + printed.err

    def json(self, *words: str, code: int = 0) -> Any:
        return json.loads(self.says(*words, "-o", "json", code=code))


@pytest.fixture
def laptop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Laptop]:
    data = tmp_path / "data"
    monkeypatch.setenv("PISTAGE_DATA_DIR", str(data))
    environ = {"HOME": str(tmp_path), "PATH": os.environ["PATH"], "PISTAGE_DATA_DIR": str(data)}
    with (tmp_path / "log").open("wb") as log:
        dev = program.start(["dev", "--listen", "127.0.0.1:0", "--runtime", "host"], environ, log)
    try:
        asyncio.run(until(lambda: (data / "endpoint.json").exists() or dev.poll() is not None))
        assert dev.poll() is None, (tmp_path / "log").read_text(encoding="utf-8")
        yield Laptop(tmp_path, monkeypatch, capsys)
    finally:
        dev.terminate()
        dev.wait(120)


def test_each_working_tree_has_its_own_run_names_and_caches(laptop: Laptop) -> None:
    cached = (
        "cache: {paths: [kept], key: k}\nrun: mkdir -p kept; touch kept/$(cat me); echo $PISTAGE_RUN_NAME $(ls kept).\n"
    )
    for me, path in (("one", "a/shop"), ("two", "b/shop"), ("three", "c/shop-2")):
        laptop.tree(path, cached, {"me": me})
        assert f"CI {me}." in laptop.says("run")
    laptop.says("retry", "CI#1")

    titles = [f"{run['name']}#{run['number']}" for run in laptop.json("ps", "--name", "CI")]
    assert titles == ["shop/CI#4", "shop-2-2/CI#3", "shop-2/CI#2", "shop/CI#1"]
    assert len(laptop.json("ps", "--name", "CI", "--event", "local")) == 4
    assert "CI two." in laptop.says("logs", "CI#2")
    assert (laptop.json("show", "CI")["number"], laptop.json("show", "shop-2/CI")["number"]) == (4, 2)
    assert laptop.json("stats", "CI")["name"] == "shop/CI"
    assert [laptop.json("cache", "rm", name)["count"] for name in ("shop/CI", "CI")] == [1, 2]


def test_partial_run_includes_dependencies_but_does_not_count_as_a_full_run(laptop: Laptop) -> None:
    tasks = """
notify: {url: 'http://127.0.0.1:1/', on: [succeeded]}
tasks:
  build: {run: 'true'}
  test: {needs: build, matrix: {v: [a, b]}, run: 'true'}
  other: {run: 'true'}
  last: {needs: test, when: always, run: 'true'}
  never: {when: .git.branch == 'x', run: 'true'}
  keyed: {secrets: {KEY: absent}, run: 'false'}
"""
    top = laptop.tree("shop", tasks)
    (top / "next.yaml").write_text("name: Next\nafter: CI\nrun: 'true'\n", encoding="utf-8")
    laptop.says("run", "next.yaml")

    def ran(run: Any) -> set[str]:
        return {task["name"] for task in run["tasks"] if task["state"] == "succeeded"}

    assert "skipped: this machine has no secret" in laptop.says("run", "--only", "keyed", code=2)
    (run,) = laptop.json("run", "--only", "test:b")
    assert (ran(run), run["title"], run["notices"]) == ({"build", "test", "test:b"}, "only test:b", [])
    assert ran(laptop.json("retry", "CI#1")) == ran(run)
    assert {"test:a", "test:b"} < ran(laptop.json("run", "--only", "test:b", "--only", "last")[0])
    for name, problem in (("tset", "no task 'tset'"), ("test:c", "it has: a; b"), ("never", "it is skipped")):
        assert problem in laptop.says("run", "--only", name, code=2)
    assert laptop.json("stats") == []

    (whole,) = laptop.json("run")
    assert len(whole["notices"]) == 1
    asyncio.run(until(lambda: laptop.json("ps", "--name", "Next")))
    assert [one["started_by"]["name"] for one in laptop.json("ps", "--name", "Next")] == ["shop/CI#4"]


def test_resume_applies_edits_without_losing_files_from_steps(laptop: Laptop) -> None:
    steps = """
tasks:
  main:
  - run: echo built >old/made; echo formatted >same; rm used
  - workdir: old
    cache: {paths: [made], key: k}
    run: cd ..; find . -name .git -prune -o -print | sort | tr -cd '[:print:]\\n' | tr '\\n' ,; cat same; ./check
"""
    files = dict.fromkeys(("same", "used", "check", "old/file", "empty/deep/file", "it's $(odd)", "file", "dir/x"), "")
    top = laptop.tree("shop", steps, files)
    (odd := top / os.fsdecode(b"\xff")).touch()

    def wait_until_held() -> None:
        asyncio.run(until(lambda: laptop.json("show", "CI#1")["held"]))

    laptop.says("run", "--hold", "10m", "--detach")
    wait_until_held()
    for name in ("old", "empty", "dir"):
        shutil.rmtree(top / name)
    for path in (odd, top / "it's $(odd)", top / "file"):
        path.unlink()
    (top / "file").mkdir()
    for name in ("file/new", "dir"):
        (top / name).touch()
    laptop.says("resume", "CI#1")
    wait_until_held()
    (top / "check").chmod(0o755)
    laptop.says("resume", "CI#1")

    said = laptop.says("watch", "CI#1") + laptop.says("logs", "CI#1")
    assert ".,./.pistage,./.pistage/ci.yaml,./check,./dir,./file,./file/new,./old,./old/made,./same,formatted" in said
    assert "--- pistage: updated check ---" in said and "earlier steps ran without them" in said
    assert laptop.json("cache", "ls") == []


def test_show_lists_failed_tests_coverage_and_annotations(laptop: Laptop) -> None:
    cases = "".join(
        f'<testcase name="t{at}&#10;x" file="t.c" line="4"><failure message="2 != 3"/></testcase>' for at in range(12)
    )
    files = {"j.xml": f"<testsuite>{cases}</testsuite>", "lcov.info": "SF:a\nDA:1,1\nDA:2,0\nend_of_record\n"}
    files["lint"] = "::warning file=a.py,line=3::unused\n"
    laptop.tree("shop", "reports: {junit: j.xml, coverage: lcov.info}\nrun: |\n  sh -c '\n  cat lint; exit 1'\n", files)
    assert "main/step 1" in laptop.says("run", "--plain", code=1)
    said = laptop.says("show", "CI")
    assert "failed test t0 x: 2 != 3 (t.c:4)\n" in said and "t10" not in said and "and 2 more failed tests" in said
    assert "coverage 50% (1 of 2 lines)" in said
    assert "  problems\n    a.py:3: warning: unused (main)\n" in said


def test_reuse_follows_uncommitted_edits(laptop: Laptop) -> None:
    top = laptop.tree("shop", "reuse: {paths: [api]}\nrun: ls -A; cat api/a", {"api/a": "one", "web/w": ""})
    (top / "api/link").symlink_to("a")
    (top / os.fsdecode(b"api/\xff")).touch(0o755)
    (top / ".git/info/exclude").write_text("*.o\n", encoding="utf-8")

    def reason(*words: str) -> str:
        (task,) = laptop.json("run", ".pistage/ci.yaml", *words)["tasks"]
        return str(task["reason"] or task["reuse"]["reason"])

    assert reason() == "it has no earlier result"
    assert laptop.says("logs", "CI").count("web") == laptop.says("logs", "CI").count(".git") == 0
    for name in ("api/a.o", "web/w"):
        (top / name).write_text("ignored, or not in the paths", encoding="utf-8")
    assert reason() == "reused from shop/CI#1"
    (top / "api/a").write_text("two", encoding="utf-8")
    (top / "api/new").touch()
    assert reason() == "changed since shop/CI#1: the file api/a, the file api/new"
    assert "not reused: changed since shop/CI#1: the file api/a" in laptop.says("why", "CI#3")
    assert reason("--fresh").startswith("the run was started with --fresh")
    assert reason() == "reused from shop/CI#4"
    assert laptop.says("cache", "ls").count(" result\n") == 2
    laptop.says("cache", "rm", "CI", "main")
    assert "its result was removed" in reason()


def test_no_result_is_stored_if_files_change_after_the_reuse_key_is_computed(laptop: Laptop, tmp_path: Path) -> None:
    """The second matrix job already has its reuse key when the first job edits the tree."""
    job = f"matrix: {{n: [1, 2]}}, max_parallel: 1, run: 'cat a; echo new >{tmp_path}/shop/a'"
    top = laptop.tree("shop", f"tasks:\n  test: {{reuse: true, {job}}}", {"a": "old\n"})
    laptop.says("run")
    assert [one["key"] for one in laptop.json("cache", "ls")] == ["test:1"]
    (top / "a").write_text("old\n", encoding="utf-8")
    laptop.says("run")
    assert "old" in laptop.says("logs", "CI#2/test:2")


def test_an_empty_local_run_fails_only_after_a_skip_by_a_secret_or_the_git_context(laptop: Laptop) -> None:
    top = laptop.tree("shop", "description: {{ gate }}\nsecrets: {TOKEN: token}\nrun: exit 1\n")
    printed = laptop.says("run", code=1)
    assert "no step ran and nothing was reused: task 'main': this machine has no secret 'token'" in printed
    assert "succeeded" not in printed
    assert "no step ran" in laptop.says("retry", "CI#1", code=1)
    for command in ("show", "why"):
        assert ".pistage/ci.yaml:3:14: warning: " in laptop.says(command, "CI#1")

    (top / "other.yaml").write_text("name: Other\ntasks: {a: [{run: exit 1, when: failure}]}\n")
    assert "nothing ran" in laptop.says("run", "other.yaml")

    steps = "[{run: exit 1, when: .git.event == 'push'}]"
    laptop.tree("gated", f"with: {{full: true}}\ntasks: {{a: {{when: .full, steps: {steps}}}}}\n")
    assert "no step ran" in laptop.says("run", code=1)
    assert "nothing ran" in laptop.says("run", "--with", "full=false")

    laptop.tree("reused", "tasks: {a: {reuse: true, run: echo built}, b: {when: .git.tag, run: exit 1}}\n")
    assert "nothing ran" not in laptop.says("run")
    assert "reused from" in (printed := laptop.says("run"))
    assert "nothing ran" not in printed


def test_path_pattern_that_stopped_matching_fails_a_renamed_task_until_a_fresh_run(laptop: Laptop) -> None:
    text = "tasks:\n  old: {reuse: {paths: [api, go.sum, optional]}, run: 'true'}"
    top = laptop.tree("shop", text, {"api/a": "", "go.sum": ""})
    laptop.says("run")
    (top / "api").rename(top / "server")
    (top / ".pistage/ci.yaml").write_text((top / ".pistage/ci.yaml").read_text("utf-8").replace("old", "new"), "utf-8")
    assert "'api' in reuse.paths selects no file" in laptop.says("run", "--plain", code=1)
    laptop.says("run", "--fresh")
    laptop.says("run")


def test_the_command_that_why_suggests_reproduces_the_failure(laptop: Laptop) -> None:
    job = """{retry: 0, matrix: {n: [1, a b]}, run: 'test "$PISTAGE_MATRIX_N$PISTAGE_PARAM_WORD" != "a b$"'}"""
    laptop.tree("shop", f"with: {{word: x}}\ntasks:\n  test: {job}\n  other: {{run: 'true'}}")
    laptop.says("run", "--with", "word=$", code=1)
    [told] = laptop.json("why")
    [[command]] = [task["failure"]["reproduce"] for task in told["tasks"] if "failure" in task]
    again = laptop.json(*shlex.split(command)[1:], code=1)
    states = {task["name"]: task["state"] for task in again["tasks"]}
    assert states == {"test": "failed", "test:a b": "failed", "other": "skipped"}
