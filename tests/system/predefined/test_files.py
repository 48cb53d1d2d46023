"""Tests of the predefined actions (built-in reusable steps) that clone, pack, unpack and validate files.

They include odd file names and empty inputs.
"""

from __future__ import annotations

import stat
import zipfile

import pytest

from pistage.core.definition import lint_pipeline
from pistage.predefined import predefined_actions
from tests.support.predefined.machine import ODD_NAMES, Machine
from tests.support.predefined.site import Site


@pytest.fixture
def repo(machine: Machine) -> str:
    """Create a repository with the branches `main`, `+main` and `0`, each with its name as the last commit message.

    Return its URL.
    """
    machine.shell("""
        git init -q -b main ../shop; cd ../shop
        for name in main +main 0; do
          git checkout -q -B $name; git -c user.name=a -c user.email=a@b commit -q --allow-empty -m $name
        done
        git checkout -q main
    """)
    return f"file://{machine.work.parent}/shop"


def test_each_action_requires_its_main_parameter() -> None:
    for action in ("Clone Repository", "Fetch File", "Send Webhook", "Unpack Archive", "Wait for URL"):
        assert len(lint_pipeline(predefined_actions()[action], actions=None).parameters_needed) == 1


def test_clone_accepts_any_path_and_ref(machine: Machine, repo: str) -> None:
    for name in ODD_NAMES:
        assert machine.output("Clone Repository", repo=repo, path=name, ref="+main").endswith(" +main\n")
    assert machine.output("Clone Repository", repo=repo, path="--", ref=0).endswith(" 0\n")
    assert machine.output("Clone Repository", repo=f"{repo}/.git").endswith(" main\n")
    assert machine.names() == sorted([*ODD_NAMES, "--", "shop"])


def test_full_clone_gets_all_branches_even_after_an_earlier_clone_failed(machine: Machine, repo: str) -> None:
    assert machine.run("Clone Repository", repo=repo, ref="misspelt", path=".").has_failed_with("misspelt")
    machine.output("Clone Repository", repo=repo, ref="main", path=".", depth=0)
    assert machine.shell("git log --format=%s origin/0").split() == ["0", "+main", "main"]
    assert machine.run("Clone Repository", repo=repo, ref="main", path=".").has_failed_with("already exists")
    assert machine.names() == [".git"]


def test_clone_login_bypasses_the_user_credential_helpers(machine: Machine, site: Site) -> None:
    site.answer = (401, "")
    machine.shell(f"""
        git config --global credential.helper '!touch "$HOME/asked"; :'
        git config --global credential.{site.url}.helper store
        git config --global --add credential.{site.url}.helper '!touch "$HOME/asked"; :'
    """)
    machine.env["GITHUB_TOKEN"] = "token"
    ended = machine.run("Clone Repository", repo=f"{site.url}/a/b", login="github")
    assert ended.has_failed_with("Authentication failed")


def test_archives_and_their_files_may_have_any_name(either_machine: Machine) -> None:
    either_machine.write("--version", "a file")
    for name in ODD_NAMES:
        either_machine.output("Pack Files", files="--v*", archive=name)
        (either_machine.work / name).rename(either_machine.work / f"{name}.tgz")
        assert either_machine.output("Unpack Archive", archive=f"{name}.tgz", path=name) == "--version\n"


def test_zip_file_name_is_not_treated_as_a_pattern(either_machine: Machine) -> None:
    for name, inside in (("-[1].zip", "right"), ("-1.zip", "wrong")):
        with zipfile.ZipFile(either_machine.work / name, "w") as archive:
            archive.writestr(inside, "")
    assert either_machine.output("Unpack Archive", archive="-[1].zip", path="out") == "right\n"


def test_archive_excludes_itself_and_preserves_the_target_mode(either_machine: Machine) -> None:
    either_machine.write("a")
    either_machine.shell("chmod 700 .; mkdir -m 777 ../out")
    either_machine.output("Pack Files", archive="all.tar.gz")
    assert either_machine.output("Unpack Archive", archive="all.tar.gz", path="../out") == "a\n"
    assert stat.S_IMODE((either_machine.work.parent / "out").stat().st_mode) == 0o777


def test_packing_or_unpacking_no_files_fails(either_machine: Machine) -> None:
    either_machine.shell("mkdir -p dist/empty; tar -cf empty.tar dist")
    with zipfile.ZipFile(either_machine.work / "empty.zip", "w") as archive:
        archive.mkdir("dist")
    assert either_machine.run("Pack Files", files="dist", archive="a.tgz").has_failed_with("no file to pack")
    assert either_machine.run("Pack Files", files="*.nothing", archive="a.tgz").has_failed_with("*.nothing")
    for name in ("empty.tar", "empty.zip"):
        assert either_machine.run("Unpack Archive", archive=name).has_failed_with("no file in")
    assert either_machine.names() == ["dist", "empty.tar", "empty.zip"]


@pytest.mark.parametrize("action", ["Validate CSV", "Validate JSON"])
def test_directory_fails_validation(action: str, machine: Machine) -> None:
    machine.write("data/below/broken", '"')
    ended = machine.run(action, files=["data", "data/*"])
    assert (ended.code, ended.err) == (1, "data: no such file\ndata/*: no such file\nerrors: 2\n")


def test_empty_file_fails_validation(machine: Machine) -> None:
    machine.write("none")
    machine.write("blank", "\n")
    assert machine.run("Validate JSON", files=["none"], lines=True).has_failed_with("none:1:1")
    assert machine.run("Validate CSV", files=["blank"]).has_failed_with("the first line is empty")


def test_json_lines_are_split_only_at_line_feeds(machine: Machine) -> None:
    machine.write("a", '"one\u2028two"\r\n"three"\n')
    machine.write("schema", '{"type": "string"}')
    assert machine.output("Validate JSON", files=["a"], lines=True, schema="schema").endswith("all fit the schema\n")


def test_schema_with_unsupported_keywords_is_rejected(machine: Machine) -> None:
    machine.write("a", '{"b": 1}')
    machine.write("schema", '{"unevaluatedProperties": false}')
    assert machine.run("Validate JSON", files=["a"], schema="schema").has_failed_with("came after draft 7")
