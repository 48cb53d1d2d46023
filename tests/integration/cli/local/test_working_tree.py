"""Tests of using a repository's pipelines locally, in the developer's Git working tree.

They check which pipeline files `init`, `lint`, `plan` and `run` select, the branch and commit (Git context) that they
use, and their errors.
"""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from pistage.cli.local import tree_paths
from pistage.cli.root import execute
from pistage.core import limits
from pistage.core.repositories import commits
from tests.support.git.server import WorkingTree
from tests.support.importers.imports import workflow
from tests.support.paths import ROOT

Captured = pytest.CaptureFixture[str]
DEPLOY = """
name: CI
on: {push: [main], pull_request: true, paths: [elsewhere]}
image: alpine
uses:
  test:
    paths: [elsewhere]
    steps: [{run: test}, {run: upload, secrets: {TOKEN: coverage}}, {run: more}]
  deploy: {needs: test, when: .git.branch == 'main', secrets: {KEY: deploy-key}, run: deploy}
  tell: {needs: deploy, run: tell}
"""


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> WorkingTree:
    made = WorkingTree(tmp_path / "tree")
    (made.directory / ".pistage").mkdir()
    monkeypatch.chdir(made.directory)
    return made


def write(name: str, on: str) -> None:
    Path(f".pistage/{name}.yaml").write_text(f"on: {on}\nimage: alpine\nrun: x\n", encoding="utf-8")


def plans(capsys: Captured) -> dict[str, Any]:
    code, printed = execute(["plan", "-o", "json"]), capsys.readouterr()
    assert code == 0, printed
    return {one["file"]: one["plan"] for one in json.loads(printed.out)}


def test_cli_and_master_agree_on_the_pipeline_directory() -> None:
    assert tree_paths.DIRECTORY == commits.DIRECTORY


def test_git_context_comes_from_head(tree: WorkingTree, capsys: Captured, monkeypatch: pytest.MonkeyPatch) -> None:
    def facts() -> tuple[str, ...]:
        (plan,) = plans(capsys).values()
        assert (plan["git"]["event"], plan["git"]["repository"], plan["name"]) == (
            "local",
            "",
            f"{Path(plan['git']['directory']).name}/ci",
        )
        return tuple(plan["git"].get(name, "") for name in ("branch", "commit", "default_branch", "message", "author"))

    write("ci", "push")
    assert facts() == ("main", "", "main", "", "")
    commit = tree.commit({"HEAD": "", "sub/file": ""}, "Begin [skip ci]\n\nwith more")
    about = (commit, "main", "Begin [skip ci]\n\nwith more", "Ada")
    monkeypatch.chdir("sub")
    assert facts() == ("main", *about)
    tree.git("checkout", "-q", "--detach")
    assert facts() == ("", *about)
    tree.git("worktree", "add", "-q", "-b", "fix/it", "../linked")
    monkeypatch.chdir(tree.directory.with_name("linked"))
    assert facts() == ("fix/it", *about)
    tree.git("update-ref", "refs/remotes/origin/release/1", commit)
    tree.git("symbolic-ref", "refs/remotes/origin/HEAD", "refs/remotes/origin/release/1")
    assert facts()[2] == "release/1"


def test_plan_selects_files_that_a_push_or_pull_request_would_start(tree: WorkingTree, capsys: Captured) -> None:
    for name, on in {
        "all": "push",
        "main": "{push: main}",
        "pull": "pull_request",
        "tag": "tag",
        "gone": "push",
    }.items():
        write(name, on)
    tree.commit({".gitignore": "ignored.yaml\n", ".pistage/lib/part.yaml": "run: x\n", ".pistage/notes.md": ""})
    Path(".pistage/gone.yaml").unlink()
    write("ignored", "push")
    write("new", "push")
    assert [Path(file).stem for file in plans(capsys)] == ["all", "main", "new", "pull"]
    tree.git("checkout", "-q", "-b", "other")
    assert execute(["plan", "-o", "name"]) == 0
    printed = capsys.readouterr()
    assert printed.out.split() == ["tree/all", "tree/new", "tree/pull"]
    assert "skipped .pistage/main.yaml: 'other' does not match on.push" in printed.err
    assert [execute(["plan", f".pistage/{name}.yaml", "-o", "name"]) for name in ("tag", "ignored")] == [0, 0]


def test_steps_that_need_the_secrets_of_a_cluster_are_skipped(tree: WorkingTree, capsys: Captured) -> None:
    tree.commit({".pistage/ci.yaml": DEPLOY})
    test, deploy, tell = plans(capsys)[".pistage/ci.yaml"]["tasks"]
    reasons = [step.get("skip_reason") for step in test["body"]["children"]]
    assert reasons == [None, "this machine has no secret 'coverage'", None]
    assert [task.get("skip_reason") for task in (test, deploy)] == [None, "this machine has no secret 'deploy-key'"]
    assert "test" in tell["needs"]


def test_working_tree_is_never_sent_to_a_configured_cluster(
    tree: WorkingTree, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    write("ci", "push")
    monkeypatch.setenv("PISTAGE_SERVER", "http://127.0.0.1:1")
    assert execute(["plan"]) == 0
    assert "on this machine, not on http://127.0.0.1:1" in capsys.readouterr().err
    for words in (["run"], ["plan"], ["run", ".pistage/ci.yaml"]):
        assert execute([*words, "--server", "http://127.0.0.1:1"]) == 2
        assert "only this machine has" in capsys.readouterr().err


def test_unrunnable_tree_is_rejected_with_a_hint(
    tree: WorkingTree, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refusal(*words: str) -> str:
        assert execute(["run", *words]) != 0
        return capsys.readouterr().err

    assert "create one with pistage init" in refusal()
    write("tag", "tag")
    assert "name a FILE to run it regardless of its 'on'" in refusal()
    write("a", "push")
    write("b", "push")
    assert "name one of .pistage/a.yaml, .pistage/b.yaml" in refusal("--with", "x=1")
    Path(".pistage/link.yaml").symlink_to("a.yaml")
    assert "'.pistage/link.yaml' is a symbolic link" in refusal(".pistage/link.yaml")
    Path(".pistage/link.yaml").unlink()
    for number in range(limits.COMMIT_FILES_MAX):
        write(f"more{number}", "push")
    assert f"at most {limits.COMMIT_FILES_MAX} are read" in refusal()
    monkeypatch.chdir(tree.directory.parent)
    assert "this is not a Git working tree" in refusal()


def test_lint_follows_a_dep_to_another_file(tree: WorkingTree, capsys: Captured) -> None:
    caller = "on: push\nuses: {main: [{dep: ./lib/part.yaml}]}\n"
    tree.commit({".pistage/ci.yaml": caller, ".pistage/lib/part.yaml": "image: alpine\nrun: x\n"})
    assert execute(["lint"]) == 0
    Path(".pistage/lib/part.yaml").write_text("image: alpine\nrun: x\ntimeout: soon\n", encoding="utf-8")
    for words in (["lint"], ["lint", ".pistage/ci.yaml"]):
        assert execute(words) == 2
        assert ".pistage/lib/part.yaml:3:" in capsys.readouterr().out


def test_init_writes_one_file_at_the_root_and_never_overwrites(
    tree: WorkingTree, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    tree.commit({"go.mod": "", "package.json": "{}", "package-lock.json": "{}", "Makefile": "", "sub/Gemfile": ""})
    monkeypatch.chdir("sub")
    assert execute(["init"]) == 0
    assert "wrote ../.pistage/ci.yaml for package-lock.json, go.mod" in capsys.readouterr().err
    assert [task["name"] for task in plans(capsys)["../.pistage/ci.yaml"]["tasks"]] == ["node", "go"]
    file = tree.directory / ".pistage/ci.yaml"
    file.write_text("mine", encoding="utf-8")
    assert [execute(["init"]), execute(["init", ".."]), file.read_text(encoding="utf-8")] == [2, 2, "mine"]
    assert execute(["init", "demo"]) == 0 and Path("demo/pipeline.yaml").is_file()


def test_init_suggests_import_or_warns_about_missing_tests(tree: WorkingTree, capsys: Captured) -> None:
    tree.commit({"package.json": "{}"})
    assert execute(["init"]) == 0
    said = capsys.readouterr().err
    assert "the task 'node' runs no tests" in said and "import" not in said
    Path(".pistage/ci.yaml").unlink()
    tree.commit({"package.json": '{"scripts": {"test": "tap"}}', ".github/workflows/ci.yml": workflow()})
    assert execute(["init"]) == 0
    said = capsys.readouterr().err
    assert "rm .pistage/ci.yaml && pistage import" in said and "no tests" not in said
    Path(".pistage/ci.yaml").unlink()
    assert execute(["import"]) == 0


def test_the_pipeline_of_this_repository_runs_its_checks(tree: WorkingTree, capsys: Captured) -> None:
    shutil.copytree(ROOT / ".pistage", ".pistage", dirs_exist_ok=True)
    assert execute(["lint", "-o", "json"]) == 0
    assert [one["findings"] for one in json.loads(capsys.readouterr().out)] == [[]]
    lint, rootless = plans(capsys)[".pistage/ci.yaml"]["tasks"]
    for name, task in {"lint": lint, "rootless": rootless}.items():
        install, job = task["body"]["children"]
        assert task["checkout"] and task["reuse"] and f"scripts/test {name}" in job["script"]
        assert all((ROOT / file).is_file() for file in [install["script"].split()[0], *install["cache"]["files"]])


@pytest.mark.usefixtures("tree")
def test_stray_file_breaks_only_pipelines_that_use_it(capsys: Captured) -> None:
    write("ci", "push")
    write(".ci-backup", "push")
    Path(".pistage/.#ci.yaml").symlink_to("ada@laptop.4711")
    Path(".pistage/._ci.yaml").write_bytes(b"\0\5\x16\7\xff")
    Path(".pistage/parts").mkdir()
    Path(".pistage/parts/link.yaml").symlink_to("../ci.yaml")
    Path(".pistage/parts/latin.yaml").write_bytes(b"# \xe9\nrun: x\n")
    Path(".pistage/.part.yaml").write_text("image: alpine\nrun: x\n")
    assert (list(plans(capsys)), execute(["lint"])) == ([".pistage/ci.yaml"], 0)
    for part, said in (("parts/link", "it is a symbolic link"), ("parts/latin", "is not UTF-8"), (".part", "")):
        Path(".pistage/ci.yaml").write_text(f"on: push\ntasks: {{a: {{dep: ./{part}.yaml}}}}\n")
        assert (execute(["plan"]) != 0) == bool(said)
        assert said in capsys.readouterr().err


def test_pipelines_outside_a_sparse_checkout_are_reported(tree: WorkingTree, capsys: Captured) -> None:
    write("ci", "push")
    tree.commit({"web/a": "1"})
    tree.git("sparse-checkout", "set", "web")
    assert execute(["plan"]) != 0
    assert "git sparse-checkout add .pistage" in capsys.readouterr().err


@pytest.mark.usefixtures("tree")
@pytest.mark.parametrize(("event", "name"), [("push:live", "a"), ("tag:v1", "b"), ("pull_request", "c")])
def test_an_event_selects_the_files_that_it_would_start(capsys: Captured, event: str, name: str) -> None:
    for one, on in {"a": "{push: live}", "b": "{tag: 'v*'}", "c": "pull_request"}.items():
        write(one, on)
    assert execute(["plan", "--event", event, "-o", "json"]) == 0
    assert [one["file"] for one in json.loads(capsys.readouterr().out)] == [f".pistage/{name}.yaml"]


def test_a_simulated_pull_request_has_a_draft_state_labels_and_a_base_commit(
    tree: WorkingTree, capsys: Captured
) -> None:
    values = " ".join(f"{{{{ .git.pull_request.{one} }}}}" for one in ("is_draft", "labels | join", "base_commit"))
    base = tree.commit({".pistage/ci.yaml": f"on: pull_request\nimage: alpine\nenv: {{A: '<{values}>'}}\nrun: x"})
    tree.git("update-ref", "refs/remotes/origin/main", base)
    ahead = tree.commit()
    tree.git("switch", "-c", "topic")
    tree.git("branch", "next")
    tree.commit()
    for words, expected in {
        "pull_request --draft --pr-label b --pr-label a": f"<true ab {base}>",
        "pull_request:next": f"<false  {ahead}>",
    }.items():
        assert execute(["plan", "-o", "json", "--event", *words.split()]) == 0
        assert expected in capsys.readouterr().out
    assert (execute(["lint"]), "warning" in "".join(capsys.readouterr())) == (0, False)
    assert (execute(["plan", "--event", "pull_request:none"]), "has no value" in capsys.readouterr().err) == (2, True)


@pytest.mark.usefixtures("tree")
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("lint --draft", "write --event pull_request"),
        ("run --event push --pr-label a", "write --event pull_request"),
        ("lint --event pr", "the events are push, tag"),
        ("plan --event tag", "write --event tag:NAME"),
        ("plan --event push --like CI", "omit one of them"),
        ("run other.yaml --event push", "only to files in .pistage/"),
    ],
)
def test_an_unusable_event_is_refused(capsys: Captured, words: str, message: str) -> None:
    write("ci", "push")
    assert (execute(words.split()), message in capsys.readouterr().err) == (2, True)
