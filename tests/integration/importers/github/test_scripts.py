"""Runs the scripts that `pistage import` writes in place of GitHub actions, with a real shell."""

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.attempt.compat import script_of
from pistage.core.plans.compat import compat_variables
from pistage.core.plans.git import GitEvent
from pistage.core.plans.git_variables import git_variables
from pistage.core.plans.plan import Compat, Step
from tests.support.core.definition.commits import a_commit, of_pull_request, of_tag, plan_at
from tests.support.importers.imports import converted, said, what_runs, workflow

SEMVER = "type=semver,pattern={{version}}\ntype=semver,pattern={{major}}.{{minor}}"


def run(steps: list[Step], directory: Path, **facts: Any) -> dict[str, str]:
    """Run the steps in a workspace below `directory`, and return the variables that they pass on."""
    for name in ("workspace", "env", "tmp"):
        (directory / name).mkdir(parents=True, exist_ok=True)
    git = a_commit("", **facts).git
    env = {"PATH": os.environ["PATH"], "PISTAGE_ENV": str(directory / "env"), "TMPDIR": str(directory / "tmp")}
    env["PISTAGE_SUMMARY"] = str(directory / "summary.md")
    env |= git_variables(git) | compat_variables(Compat.GITHUB, git, {})
    handed: dict[str, str] = {}
    for step in steps:
        words = ["sh", "-ec", script_of(step) or ""]
        subprocess.run(words, cwd=directory / "workspace", env={**env, **step.env, **handed}, check=True, timeout=60)
        handed = {file.name: file.read_text().removesuffix("\n") for file in (directory / "env").iterdir()}
    return handed


@pytest.mark.parametrize(
    ("inputs", "facts", "expected"),
    [
        ({}, {"branch": "releases/v1"}, "releases-v1"),
        ({}, of_tag("v1.2.3"), "v1.2.3 latest"),
        ({}, of_pull_request(), f"pr-{of_pull_request()['pull_request'].number}"),
        ({}, {"event": GitEvent.SCHEDULE, "branch": "main"}, "nightly main"),
        ({"tags": SEMVER}, of_tag("v1.2.3+7"), "1.2.3 1.2 latest"),
        ({"tags": SEMVER}, of_tag("v2.0.8-beta.67"), "2.0.8-beta.67"),
        ({"tags": SEMVER}, of_tag("v1.2"), ""),
        ({"tags": SEMVER}, {"branch": "1.2.3"}, ""),
        ({"tags": SEMVER, "flavor": "latest=false"}, of_tag("1.2.3"), "1.2.3 1.2"),
        ({"tags": SEMVER, "flavor": "suffix=-a"}, of_tag("1.2.3"), "1.2.3-a 1.2-a latest"),
        ({"tags": SEMVER, "flavor": "suffix=-a,onlatest=true"}, of_tag("1.2.3"), "1.2.3-a 1.2-a latest-a"),
        ({"tags": "type=semver,pattern={{raw}},value=v1.0.0-rc1\ntype=ref,event=tag"}, of_tag("x"), "v1.0.0-rc1 x"),
        ({"tags": "type=sha\nfoo\ntype=edge\n# a comment"}, {"branch": "main"}, "edge foo sha-0123456"),
        ({"tags": "type=edge\ntype=sha,prefix={{branch}}-,priority=701"}, {"branch": "a/b"}, "a-b-0123456"),
        ({"tags": "type=raw,value=latest,enable={{is_default_branch}}"}, {"branch": "main"}, "latest"),
        ({"tags": "type=raw,value=latest,enable={{is_default_branch}}"}, of_tag("main"), ""),
        ({"tags": "a,enable=${{ startsWith(github.ref, 'refs/tags/') }}\nb"}, {"branch": "x"}, "b"),
        ({"tags": r"type=match,pattern=v(\d+.\d+),group=1"}, of_tag("p1/v1.2.3"), "1.2 latest"),
        ({"tags": "type=match,pattern=.*,suffix=-a"}, {"branch": "main"}, ""),
        ({"flavor": "latest=true\nprefix=x-"}, {"branch": "$(false)*"}, "x--false- latest"),
    ],
)
def test_image_tags_follow_the_rules_of_the_metadata_action(
    inputs: dict[str, str], facts: dict[str, Any], expected: str, tmp_path: Path
) -> None:
    given = json.dumps({"images": "Name/App\nghcr.io/b", "labels": "a=b c", **inputs})
    facts = {**facts, "default_branch": "main", "commit": "0123456".ljust(40, "f")}
    steps = what_runs(workflow(f"{{id: m, uses: docker/metadata-action@v5, with: {given}}}"), **facts)["a"]
    found, names = run(steps, tmp_path, **facts), expected.split()
    assert found["STEPS_M_TAGS"].split() == [f"{image}:{name}" for image in ("name/app", "ghcr.io/b") for name in names]
    assert found["STEPS_M_VERSION"] == expected.partition(" ")[0]
    assert {"a=b c", f"org.opencontainers.image.revision={facts['commit']}"} < set(found["STEPS_M_LABELS"].split("\n"))


def test_label_in_the_json_output_of_the_metadata_action_is_its_last_value(tmp_path: Path) -> None:
    label = "org.opencontainers.image.version"
    meta = f"{{id: m, uses: docker/metadata-action@v5, with: {{images: a, labels: {label}=own}}}}"
    use = json.dumps(f"echo ${{{{ fromJSON(steps.m.outputs.json).labels['{label}'] }}}} >found")
    run(what_runs(workflow(f"{meta}, {{run: {use}}}"))["a"], tmp_path)
    assert (tmp_path / "workspace/found").read_text() == "own\n"


@pytest.mark.jq
def test_bake_file_has_the_tags_and_labels(tmp_path: Path) -> None:
    meta = "{id: m, uses: docker/metadata-action@v5, with: {images: 'A,b', labels: c=d=e}}"
    use = "{run: 'cp ${{ steps.m.outputs.bake-file }} found'}"
    run(what_runs(workflow(f"{meta}, {use}"))["a"][-2:], tmp_path, branch="x")
    target = json.loads((tmp_path / "workspace/found").read_text())["target"]["docker-metadata-action"]
    assert (target["tags"], target["labels"]["c"]) == (["a:x", "b:x"], "d=e")
    assert target["args"] == {"DOCKER_META_IMAGES": "a,b", "DOCKER_META_VERSION": "x"}


def test_site_replaces_the_files_of_the_pages_branch(tmp_path: Path) -> None:
    remote = ["git", "--git-dir", str(tmp_path / "a/b")]
    subprocess.run(["git", "init", "-q", "--bare", remote[2]], check=True)
    inputs = "{personal_token: t, external_repository: a/b, cname: example.org}"
    publish = f"{{uses: peaceiris/actions-gh-pages@v4, with: {inputs}}}"
    facts = {"repository": "a/source", "url": f"{tmp_path}/a/source"}
    for name in ("old", "new"):
        make = f"{{run: 'mkdir -p public/.github; touch public/{name} public/.github/x'}}"
        run(what_runs(workflow(f"{make}, {publish}"), **facts)["a"], tmp_path / name, **facts)
    files = subprocess.check_output([*remote, "ls-tree", "-r", "--name-only", "gh-pages"], text=True)
    assert files.split() == [".nojekyll", "CNAME", "new"]
    assert subprocess.check_output([*remote, "rev-list", "--count", "gh-pages"], text=True) == "2\n"


@pytest.mark.parametrize(
    ("path", "download", "expected"),
    [
        ("out", "pattern: 'bin-*', merge-multiple: true, path: all", "all/sub/x all/sub/y all/x.txt all/y.txt"),
        ("out/*.txt", "pattern: 'bin-*'", "bin-x/x.txt bin-y/y.txt"),
        ("out/${{ matrix.v }}.txt", "name: bin-y", "y.txt"),
        ("out/sub\nout/*.txt", "name: bin-x", "sub/x x.txt"),
        ("out/**\n!out/sub", "name: bin-x", "x.txt"),
    ],
)
def test_artifacts_of_a_matrix_arrive_as_on_github(path: str, download: str, expected: str, tmp_path: Path) -> None:
    text = """
on: push
jobs:
  make:
    runs-on: ubuntu-latest
    strategy: {matrix: {v: [x, y]}}
    steps:
      - run: mkdir -p out/sub; touch out/${{ matrix.v }}.txt out/sub/${{ matrix.v }}
      - {uses: actions/upload-artifact@v4, with: {name: 'bin-${{ matrix.v }}', path: PATH}}
      - run: rm -r out
  use: {runs-on: ubuntu-latest, needs: make, steps: [{uses: actions/download-artifact@v4, with: {INPUTS}}]}
""".replace("PATH", json.dumps(path)).replace("INPUTS", download)
    assert said(text) == ""
    jobs, (make, use) = what_runs(text), plan_at(a_commit(converted(text).text)).tasks
    workspace = tmp_path / "use/workspace"
    for leg in "xy":
        run(jobs[f"make:{leg}"], tmp_path / leg)
        shutil.copytree(
            tmp_path / leg / "workspace" / make.artifacts[0].paths[0], workspace / use.files[0].directory / leg
        )
    run(jobs["use"], tmp_path / "use")
    assert sorted(str(one.relative_to(workspace)) for one in workspace.rglob("*") if one.is_file()) == expected.split()


@pytest.mark.parametrize(("ref", "expected"), [("other", "second"), ("${{ github.base_ref }}", "first")])
def test_checkout_of_another_ref_fetches_it_unless_it_is_empty(ref: str, expected: str, tmp_path: Path) -> None:
    commit = "git -c user.name=a -c user.email=a@example.org commit -qm a"
    make = (
        f"git init -q ../origin; cd ../origin; echo first >a; git add a; {commit}; git clone -q . ../workspace;"
        f" git checkout -qb other; echo second >a; git add a; {commit}"
    )
    steps = f"{{run: '{make}'}}, {{uses: actions/checkout@v4, with: {{ref: '{ref}'}}}}"
    run(what_runs(workflow(steps))["a"], tmp_path)
    assert (tmp_path / "workspace/a").read_text() == f"{expected}\n"


def test_deprecated_set_output_command_still_sets_the_output(tmp_path: Path) -> None:
    steps = what_runs(workflow("""{id: a, run: 'if true; then echo "::set-output name=b::$(echo c | cat)"; fi'}"""))[
        "a"
    ]
    assert run(steps, tmp_path) == {"STEPS_A_B": "c"}
