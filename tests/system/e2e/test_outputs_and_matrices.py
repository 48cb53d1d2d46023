"""End-to-end tests of outputs, matrices and shared workspaces in realistic pipelines, with failures and retries."""

import hashlib
import json
import shlex

import pytest

from tests.support import nightly
from tests.support.e2e.local_runs import Here

pytestmark = [pytest.mark.engine]

#: A test matrix with a report. One matrix job is allowed to fail, and another fails in the first run.
TEST = """
name: Test
image: alpine
inputs:
  python: {type: list, default: ['3.11', '3.12', '3.13']}
workspace: shared
retry: 0
uses:
  test:
    matrix:
      python: '{{ .python }}'
      include: [{python: 3.14-rc, may_fail: true}]
    max_parallel: 2
    outputs: {passed: {type: integer}}
    steps:
      - run: echo "$PISTAGE_MATRIX_PYTHON" >version
      - image: busybox
        run: |
          case $(cat version) in
            3.12) test "$PISTAGE_RUN_NUMBER" -gt 1 ;;
            3.14-rc) exit 3 ;;
          esac
          echo 7 >"$PISTAGE_OUTPUTS/passed"
  report:
    needs: [test]
    when: always
    env: {LEGS: '{{ .needs.test.legs | tojson }}'}
    steps: [{run: 'echo "$LEGS"'}]
"""

#: A data load over a list that is known only at run time.
LOAD = """
name: Load
image: alpine
retry: 0
uses:
  list:
    outputs: {tables: {type: list, max_items: 500}}
    steps: [{run: PRINT}]
  load:
    needs: [list]
    matrix: {table: '{{ .needs.list.outputs.tables }}'}
    max_parallel: 20
    steps: [{run: 'echo "<$PISTAGE_MATRIX_TABLE>"'}]
  summary:
    needs: [load]
    when: always
    env: {COUNT: '{{ .needs.load.legs | length }}'}
    steps: [{run: 'echo "$COUNT tables"'}]
"""

#: A release that one image clones, another builds, and that is published under the name that a third outputs.
RELEASE = """
name: Release
image: alpine
inputs: {tag: {required: true, pattern: '^v[0-9]+$'}}
retry: 0
uses:
  build:
    workspace: shared
    outputs: [sum]
    steps:
      - {dep: Clone Repository, with: {repo: 'file:///src', path: .}}
      - {image: busybox, run: 'cat packages/*/x | md5sum >"$PISTAGE_OUTPUTS/sum"'}
  image:
    needs: [build]
    env: {SUM: '{{ .needs.build.outputs.sum }}'}
    outputs: [ref]
    steps:
      - run: test "$PISTAGE_RUN_NUMBER" -gt 1
      - run: echo "registry.example.org/app:$PISTAGE_PARAM_TAG@${SUM%% *}" >"$PISTAGE_OUTPUTS/ref"
  deploy:
    needs: [image]
    env: {REF: '{{ .needs.image.outputs.ref }}'}
    steps: [{run: 'echo "set $REF"'}]
"""

#: A monorepo that builds only the packages that a commit changed.
MONOREPO = """
name: Monorepo
image: alpine
inputs: {commit: {required: true}}
workspace: shared
retry: 0
uses:
  changed:
    outputs: {packages: {type: list}}
    steps:
      - {dep: Clone Repository, with: {repo: 'file:///src', path: ., depth: 0}}
      - run: |
          git diff --name-only "origin/main...$PISTAGE_PARAM_COMMIT" >names
          grep ^packages/ names | cut -d/ -f2 | sort -u >"$PISTAGE_OUTPUTS/packages"
  package:
    needs: [changed]
    matrix: {package: '{{ .needs.changed.outputs.packages }}'}
    max_parallel: 1
    fail_fast: true
    steps:
      - {dep: Clone Repository, with: {repo: 'file:///src', ref: '{{ .commit }}', path: .}}
      - run: grep -v broken "packages/$PISTAGE_MATRIX_PACKAGE/x"
"""

#: A training run whose model is published only if it is accurate enough.
TRAIN = """
name: Train
image: alpine
with: {accuracy: 0.95}
retry: 0
uses:
  train:
    outputs: {accuracy: {type: number}}
    steps: [{run: 'echo "$PISTAGE_PARAM_ACCURACY" >"$PISTAGE_OUTPUTS/accuracy"'}]
  publish:
    needs: [train]
    when: .needs.train.outputs.accuracy > 0.92
    steps: [{run: echo published}]
"""

#: A plugin whose settings contain a matrix value and two kinds of secrets.
INSIDE = """
name: Inside
retry: 0
inputs: {token: {secret: true}}
uses:
  push:
    matrix: {user: [ci]}
    image: alpine
    settings:
      logins: [{user: '{{ .matrix.user }}', password: {from_secret: registry}}]
      tokens: [none, '{{ .token }}']
    run: |
      echo "$PLUGIN_LOGINS $PLUGIN_TOKENS"
      echo "$PLUGIN_LOGINS $PLUGIN_TOKENS" | sha256sum
"""


def test_retry_reruns_only_failed_matrix_jobs_but_reports_all(here: Here) -> None:
    assert here.run(TEST) == 1
    tasks = here.shown("Test#1")
    states = {name: task["state"] for name, task in tasks.items()}
    assert states == {
        "test": "failed",
        "report": "succeeded",
        "test:3.11": "succeeded",
        "test:3.12": "failed",
        "test:3.13": "succeeded",
        "test:3.14-rc": "failed",
    }
    assert here.call("retry", "Test#1", "--failed")[0] == 0
    again = here.shown("Test#2")
    assert {name for name, task in again.items() if task["kept_from"]} == {"test:3.11", "test:3.13"}
    report = json.loads(here.printed("Test#2/report"))
    assert [(leg["matrix"]["python"], leg["state"], leg["outputs"]) for leg in report] == [
        ("3.11", "succeeded", {"passed": 7}),
        ("3.12", "succeeded", {"passed": 7}),
        ("3.13", "succeeded", {"passed": 7}),
        ("3.14-rc", "failed", {}),
    ]


def test_retried_release_resumes_at_the_failed_task(here: Here) -> None:
    here.begin_repository()
    here.commit({"a": "1"})
    assert here.run(RELEASE, "--with", "tag=v2", "--mount", "src:/src") == 1
    assert here.states("Release#1") == {"build": "succeeded", "image": "failed", "deploy": "skipped"}
    assert here.call("retry", "Release#1", "--failed")[0] == 0
    assert here.shown("Release#2")["build"]["kept_from"]
    digest = hashlib.md5(b"1\n").hexdigest()
    assert here.printed("Release#2/deploy") == f"set registry.example.org/app:v2@{digest}\n"


def test_the_packages_that_a_commit_changed_are_built(here: Here) -> None:
    here.begin_repository()
    here.commit({"a": "1", "b": "1", "c d": "1"})
    here.git("checkout", "-qb", "feature")
    commits = [here.commit({"a": "2", "c d": "2"}), here.commit({"a": "broken"})]
    here.git("checkout", "-q", "main")
    for commit, code in zip(commits, (0, 1), strict=True):
        assert here.run(MONOREPO, "--with", f"commit={commit}", "--mount", "src:/src") == code
    assert here.states("Monorepo#1") == dict.fromkeys(("changed", "package", "package:a", "package:c d"), "succeeded")
    assert here.states("Monorepo#2") == {
        "changed": "succeeded",
        "package": "failed",
        "package:a": "failed",
        "package:c d": "cancelled",
    }


@pytest.mark.parametrize(
    ("accuracy", "states"),
    [("0.95", ("succeeded", "succeeded")), ("0.9", ("succeeded", "skipped")), ("good", ("failed", "skipped"))],
)
def test_model_is_published_only_if_it_is_accurate_enough(here: Here, accuracy: str, states: tuple[str, str]) -> None:
    assert here.run(TRAIN, "--with", f"accuracy={accuracy}") == int("failed" in states)
    assert tuple(here.states("Train#1").values()) == states


@pytest.mark.parametrize(
    "legs",
    [
        [],
        ["orders"],
        ['my "odd" one', "  b", "it's $HOME"],
        *nightly.only([f"table_{number}" for number in range(25)]),
    ],
)
def test_matrix_has_a_job_for_each_line_of_an_output(here: Here, legs: list[str]) -> None:
    lines = "".join(f"{leg}\n" for leg in legs)
    printed = f'printf %s {shlex.quote(lines)} >"$PISTAGE_OUTPUTS/tables"'
    assert here.run(LOAD.replace("PRINT", json.dumps(printed))) == 0
    tasks = here.shown("Load#1")
    made = [task for task in tasks.values() if task["leg_of"] == "load"]
    assert [task["matrix"]["table"] for task in made] == legs
    assert sorted(here.printed("Load#1/load").splitlines()) == sorted(f"<{leg}>" for leg in legs)
    assert tasks["load"]["state"] == ("succeeded" if legs else "skipped")


def test_secrets_nested_in_plugin_settings_are_passed_but_masked(here: Here) -> None:
    (here.home / "password").write_text('stored "quoted" one', encoding="utf-8")
    assert here.call("secret", "set", "registry", "--file", "password")[0] == 0
    assert here.run(INSIDE, "--with", "token=given-at-the-start") == 0
    got = json.dumps([{"user": "ci", "password": 'stored "quoted" one'}]) + " none,given-at-the-start\n"
    printed = here.printed("Inside#1/push:ci")
    assert hashlib.sha256(got.encode()).hexdigest() in printed
    assert '[{"user": "ci", "password": "***"}] none,***' in printed


REGIONS = """
name: Regions
image: alpine
retry: 0
tasks:
  extract:
    matrix: {region: [eu, us]}
    workdir: '{{ .matrix.region }}'
    artifacts: {rows: rows}
    run: basename "$PWD" >../rows
  load: {needs: extract, matrix: {region: [eu, us]}, files: [extract.rows], run: 'grep -x {{ .matrix.region }} rows'}
  merge: {needs: extract, files: [extract.rows], run: cat rows}
"""


def test_job_gets_the_file_of_its_counterpart_and_another_task_fails(here: Here) -> None:
    assert here.run(REGIONS, "--runtime", "docker") == 1
    tasks = here.shown("Regions#1")
    assert tasks["load"]["state"] == "succeeded"
    assert "extract:eu and extract:us have different contents at rows" in tasks["merge"]["reason"]
