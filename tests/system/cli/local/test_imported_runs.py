"""Tests that pipelines imported from GitHub Actions, GitLab CI and crontabs behave like their originals.

They are converted by `pistage import` and run on the `host` runtime. The importer leaves a `todo` key for anything that
it cannot convert.
"""

import os
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from pistage.cli.root import execute
from tests.support.core.definition.foreign_files import CRONTAB, GITHUB, GITLAB
from tests.support.importers.github_calls import write_workflows
from tests.support.importers.imports import workflow
from tests.support.paths import ROOT

Call = Callable[..., tuple[int, str]]
HOST = ("--plain", "--runtime", "host")


@pytest.fixture
def call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Call:
    for name in [name for name in os.environ if name.startswith(("PISTAGE_", "XDG_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PISTAGE_IGNORE_IMAGES", "true")
    (tmp_path / "tree/.github/workflows").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "tree")
    Path("tracked.txt").write_text("tracked\n")
    Path("prepare.sh").write_text('echo MODE=full >>"$GITHUB_ENV"')
    who = "git -c user.name=a -c user.email=a@example.org"
    subprocess.run(f"git init -qb main && git add . && {who} commit -qm a", shell=True, check=True)
    return lambda *words: (execute(words), "".join(capfd.readouterr()))


def seen_in(printed: str) -> list[str]:
    return sorted(re.findall(r"(?m)(?:^|\| )saw (.*)", printed))


@pytest.mark.parametrize("release", ["", "f64ba60a9", "6541a423f"])
def test_imported_workflow_behaves_as_on_github(call: Call, release: str) -> None:
    Path(".github/workflows/ci.yml").write_text(GITHUB)
    code, printed = call("import")
    assert code == 0 and "dropped: 'test' with runs-on windows-latest" in printed, printed
    if release:  # the file that this release wrote for the same workflow
        Path(".pistage/ci.yaml").write_text((ROOT / f"tests/released/imported-{release}.yaml").read_text())
    code, printed = call("run", *HOST)
    expected = ["V1 handed main", "V1 in V1 handed main", "V1 in V1 handed main", "the failure", "tool {{.ID}}"]
    assert (code, seen_in(printed)) == (1, sorted([*expected, "full full", "a  b"])), printed


def test_inputs_outputs_and_artifacts_cross_the_calls(call: Call) -> None:
    write_workflows()
    code, printed = call("import")
    assert code == 0 and "dropped workflows" not in printed and "skipped" not in printed, printed
    assert sorted(one.name for one in Path(".pistage").glob("*.yaml")) == ["all.yaml", "ci.yaml", "ship.yaml"]
    assert (linted := call("lint"))[0] == 0, linted[1]
    code, printed = call("run", ".pistage/ci.yaml", *HOST)
    expected = ["1-plain success 1", "1-plain+loud with extra plain", "CI on push"]
    assert (code, seen_in(printed)) == (0, expected), printed
    code, printed = call("run", ".pistage/all.yaml", *HOST)
    assert (code, seen_in(printed)) == (0, ["all with a b extra"]), printed


def test_import_of_a_caller_writes_the_called_files_and_keeps_edited_ones(call: Call) -> None:
    write_workflows()
    assert "import a workflow that calls it" in call("import", ".github/workflows/build.yml")[1]
    assert call("import", ".github/workflows/ci.yml", "--to", "out")[0] == 0
    Path("out/lib/build.yaml").write_text("edited")
    assert call("import", ".github/workflows/ci.yml", "--to", "out")[0] == 2
    before = sorted(Path("out/lib").iterdir())
    Path("out/ci.yaml").unlink()
    assert call("import", ".github/workflows/ci.yml", "--to", "out")[0] == 0
    assert Path("out/lib/build.yaml").read_text() == "edited" and len(list(Path("out/lib").iterdir())) > len(before)
    assert "./lib/build.yaml" not in Path("out/ci.yaml").read_text()


def test_imported_pipeline_behaves_as_on_gitlab(call: Call) -> None:
    Path(".gitlab-ci.yml").write_text(GITLAB)
    assert call("import")[0] == 0
    code, printed = call("run", *HOST)
    assert (code, seen_in(printed)) == (1, ["after alone", "before main before main tracked", "the failure"]), printed


def test_dotenv_variables_and_artifacts_reach_later_jobs(call: Call) -> None:
    Path(".gitlab-ci.yml").write_text("""
default: {image: debian, before_script: [FROM=before]}
variables: {KEPT: usual}
"build: app":
  stage: build
  script: ['echo "VERSION=1 2=3" >>build.env', 'false && echo KEPT=other >>build.env; echo new >tracked.txt']
  artifacts: {paths: [tracked.txt], reports: {dotenv: build.env}}
test:
  script: ['echo "saw $FROM $VERSION $KEPT $(cat tracked.txt)"', 'echo "saw $DEPLOY_PATH/"']
""")
    assert call("import")[0] == 0
    code, printed = call("run", *HOST)
    assert (code, seen_in(printed)) == (1, ["before 1 2=3 usual new"]), printed
    assert "DEPLOY_PATH" in printed and "files are missing" not in printed


def test_import_and_lint_say_that_git_ignores_the_result(call: Call) -> None:
    Path(".gitignore").write_text(".*\n")
    Path(".gitlab-ci.yml").write_text("a: {image: i, script: x}")
    assert "Git ignores this file" in call("import")[1]
    code, printed = call("lint")
    assert code != 0 and "Git ignores '.pistage/gitlab-ci.yaml'" in printed
    Path(".gitignore").write_text("\n".join([".*", *re.findall(r"!/\S+", printed)]))
    assert call("lint")[0] == 0


def test_import_ends_with_what_is_left_by_file(call: Call) -> None:
    Path(".github/workflows/a.yml").write_text(workflow("{uses: a/b@v1}, {uses: a/b@v2}, {uses: c/d/e@v1}"))
    Path(".github/workflows/b.yml").write_text(workflow())
    Path(".gitlab-ci.yml").write_text("a: {image: i, services: ['docker:dind'], script: 'x $API_TOKEN $APP_HOME'}")
    assert call("import")[1].partition("What is left:\n")[2].splitlines()[:7] == [
        "  .pistage/a.yaml",
        "    todos: 2",
        "    actions to rewrite: a/b, c/d/e",
        "  .pistage/gitlab-ci.yaml",
        "    secrets to set: api-token",
        "    variables to check: APP_HOME",
        "    agent settings to turn on: allow_docker",
    ]


def test_import_lists_the_environments_that_lost_their_rules(call: Call) -> None:
    Path(".gitlab-ci.yml").write_text("a: {image: i, script: x, environment: production}")
    left = call("import")[1].partition("What is left:\n")[2]
    assert "    environments whose protection rules were not imported: production\n" in left


def test_imported_crontab_line_behaves_as_in_cron(call: Call) -> None:
    Path("mine").write_text(CRONTAB)
    Path("system").write_text("@daily nobody-else true\n")
    assert call("import", "mine")[0] == call("import", "--system", "system")[0] == 0
    code, printed = call("run", "false.yaml", "--now", *HOST)
    assert (code, seen_in(printed)) == (0, ["100% one two home"]), printed
    code, printed = call("run", "true.yaml", "--now", *HOST)
    assert code == 1 and "an agent that runs as nobody-else" in printed


def test_import_never_overwrites_and_its_todos_fail_the_run(call: Call) -> None:
    Path(".github/workflows/a.yml").write_text(workflow("{uses: a/b@v1}, {run: 'echo ${{ secrets.KEY }}'}"))
    code, printed = call("import")
    assert code == 1 and "a.yml:3: todo: 'a/b'" in printed and "pistage secret set key" in printed
    assert (call("lint")[0], call("plan")[0], call("run", *HOST)[0]) == (2, 0, 1)
    Path(".pistage/a.yaml").write_text("mine")
    Path(".github/workflows/b.yml").write_text(workflow())
    Path(".github/workflows/c.yml").write_text("jobs: [")
    code, printed = call("import")
    assert code == 2 and "a.yaml already exists" in printed and "c.yml cannot be read" in printed
    assert Path(".pistage/a.yaml").read_text() == "mine" and Path(".pistage/b.yaml").exists()


def test_a_workflow_can_set_the_variable_ci(call: Call) -> None:
    steps = "{run: echo saw $CI}, {run: echo saw $CI, env: {CI: false}}"
    Path(".github/workflows/ci.yml").write_text(workflow(steps))
    assert call("import")[0] == 0
    assert seen_in(call("run", *HOST)[1]) == ["false", "true"]


def test_imported_secrets_are_empty_until_they_are_set(call: Call, tmp_path: Path) -> None:
    step = """{run: 'echo saw ${#A} ${#B} ${B+set}', env: {A: '${{ secrets.ONE }}', B: '${{ secrets.TWO }}'}}"""
    Path(".github/workflows/ci.yml").write_text(workflow(step))
    Path(".github/workflows/old.yml").write_text("# on: push\n\n#jobs: {}\n")
    assert call("import")[0] == 0
    assert seen_in(printed := call("run", *HOST)[1]) == ["0 0 set"] and "incomplete" not in printed
    (tmp_path / "value").write_text("twelve-chars")
    assert call("secret", "set", "one", "--file", str(tmp_path / "value"))[0] == 0
    assert seen_in(printed := call("run", *HOST)[1]) == ["12 0 set"]
    assert ("no secret 'one'" in printed, "no secret 'two'" in printed) == (False, True)


def test_step_behind_a_cache_miss_runs_once_for_each_key(call: Call) -> None:
    steps = """{uses: actions/checkout@v4},
      {uses: actions/cache@v4, id: sdk, with: {path: sdk, key: "sdk-${{ hashFiles('tracked.txt') }}"}},
      {if: "steps.sdk.outputs.cache-hit != 'true'", run: 'mkdir sdk; cp tracked.txt sdk; echo saw miss'},
      {run: 'echo saw $(cat sdk/tracked.txt)'}"""
    Path(".github/workflows/ci.yml").write_text(workflow(steps))
    assert call("import")[0] == 0
    for version, expected in (("1", ["1", "miss"]), ("1", ["1"]), ("2", ["2", "miss"])):
        Path("tracked.txt").write_text(version)
        code, printed = call("run", *HOST)
        assert (code, seen_in(printed)) == (0, expected), printed


def test_imported_uploads_take_the_files_at_their_steps(call: Call) -> None:
    up, down = "uses: actions/upload-artifact@v4", "uses: actions/download-artifact@v4"
    steps = f"""{{run: 'mkdir dist; echo staging >dist/app'}}, {{{up}, with: {{name: one, path: dist}}}},
      {{run: 'echo production >dist/app'}}, {{{up}, with: {{name: two, path: dist}}}}"""
    later = (
        f"  b: {{runs-on: ubuntu-latest, needs: a, steps: [{{{down}}}, {{run: 'echo saw $(cat one/app two/app)'}}]}}"
    )
    Path(".github/workflows/ci.yml").write_text(workflow(steps) + later)
    assert call("import")[0] == 0 and "_uploads" not in Path(".pistage/ci.yaml").read_text()
    code, printed = call("run", *HOST)
    assert (code, seen_in(printed)) == (0, ["staging production"]), printed


def test_second_import_still_reports_the_todo_of_a_called_file(call: Call) -> None:
    Path(".github/workflows/x.yml").write_text(workflow("{uses: a/b@v1}", top="on: workflow_call"))
    Path(".github/workflows/ci.yml").write_text("on: push\njobs: {a: {uses: ./.github/workflows/x.yml}}")
    for verb in ("wrote", "kept"):
        code, printed = call("import")
        assert code == 1 and printed.count(f"{verb} .pistage/lib/x.yaml") == 1, printed
        Path(".pistage/ci.yaml").unlink()


def test_suggested_run_tests_the_working_tree_at_its_path_without_a_token_and_publishes_nothing(call: Call) -> None:
    Path(".github/workflows/a.yml").write_text(workflow("{run: echo saw a release}", top="on: workflow_dispatch"))
    Path(".github/workflows/ci.yml").write_text("""
on: push
env: {GOPATH: '${{ github.workspace }}'}
jobs:
  moved:
    runs-on: ubuntu-latest
    steps:
      - run: touch early
      - {uses: actions/checkout@v4, with: {path: '${{ env.GOPATH }}/src/app'}}
      - run: echo saw $(ls -A ../..) $(cat tracked.txt) $(git ls-files tracked.txt) "[$GH_TOKEN]"
        working-directory: ${{ env.GOPATH }}/src/app
        env: {GH_TOKEN: '${{ github.token }}'}
  both:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - {uses: actions/checkout@v4, with: {path: copy}}
      - run: echo saw $(cat tracked.txt copy/tracked.txt)
""")
    code, printed = call("import")
    assert (code, printed.splitlines()[-1]) == (0, "Next: pistage run"), printed
    Path("tracked.txt").write_text("edited\n")
    code, printed = call("run", *HOST)
    assert (code, seen_in(printed)) == (0, ["early src edited tracked.txt []", "edited edited"]), printed
