"""Tests of converting GitLab CI files and crontabs to Pistage pipeline files.

The result must behave like the original, or have a `todo` key that marks what must be ported by hand.
"""

import json
from random import Random

import pytest

from pistage.core.definition import lint
from pistage.core.definition.importers.crontab import CronMachine
from pistage.core.definition.planner.importing import import_foreign_file
from tests.support.core.definition.commits import a_commit, of_pull_request, of_tag, plan_at
from tests.support.core.definition.imports import converted, said, what_runs

MERGES = "\nmr: {script: x, only: [merge_requests]}"


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("", "main topic tag"),
        ("only: [tags, main]", "main tag"),
        ("only: {variables: [$A == 'b']}", "main topic tag"),
        ("except: ['/^(top|x)/']", "main tag"),
        ("only: {refs: [branches], variables: [$A == 'b']}", "main topic"),
        ("rules: [{if: $CI_COMMIT_TAG, when: never}, {when: on_success}]", "main topic merge"),
        ("rules: [{if: $CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH}, {if: $CI_MERGE_REQUEST_IID}]", "main merge"),
        ("rules: [{if: '\"push\" != $CI_PIPELINE_SOURCE'}]", "merge"),
        ("rules: [{if: $CI_COMMIT_TAG == null && ($A == 'c' || $CI_COMMIT_REF_NAME =~ /PIC$/i)}]", "topic merge"),
        ("rules: [{if: $CI_COMMIT_TAG != ''}]", "main topic tag merge"),  # an unset variable is null
    ],
)
def test_job_runs_for_the_same_events_as_in_gitlab(keys: str, expected: str) -> None:
    text = f"image: i\nvariables: {{A: b}}\na: {{script: x, {keys}}}{MERGES}"
    events = {"main": {}, "topic": {"branch": "topic"}, "tag": of_tag("v1"), "merge": of_pull_request()}
    ran = [name for name, facts in events.items() if "a" in what_runs(text, default_branch="main", **facts)]
    assert ran == expected.split()


def _condition(random: Random, depth: int) -> tuple[str, bool]:
    """Return a random `rules:if` expression, and whether it is true for a push to `topic` with `A: b`."""
    if depth:
        (a, x), (b, y), (c, z) = (_condition(random, depth - 1) for _ in range(3))
        return random.choice([(f"({a} || {b} && {c})", x or (y and z)), (f"(({a} || {b}) && {c})", (x or y) and z)])
    name, value = random.choice([("$A", "b"), ("$CI_COMMIT_BRANCH", "topic"), ("$CI_COMMIT_TAG", None)])
    word = random.choice(["b", "top", "topic"])
    tests = {
        name: bool(value),
        f"{name} == null": value is None,
        f"'{word}' == {name}": word == value,
        f"{name} =~ /^{word.upper()}/i": (value or "").startswith(word),
        f"{name} !~ /{word}$/": not (value or "").endswith(word),
    }
    return random.choice(list(tests.items()))


@pytest.mark.parametrize("seed", range(30))
def test_first_matching_rule_decides(seed: int) -> None:
    random = Random(seed)
    rules = [(*_condition(random, depth), random.choice(["never", "on_success"])) for depth in (1, 1, 0)]
    written = json.dumps([{"if": source, "when": when} for source, _, when in rules])
    ran = what_runs(f"image: i\nvariables: {{A: b}}\na: {{script: x, rules: {written}}}", branch="topic")
    assert ("a" in ran) is next((when != "never" for _, holds, when in rules if holds), False)


def test_includes_extends_references_and_defaults_are_merged() -> None:
    files = {"ci/base.yml": ".base: {variables: {A: far, B: far}, script: [far]}\n.more: {script: [shared]}"}
    text = """
include: /ci/base.yml
default: {image: 'i:$B', before_script: [before]}
variables: {C: $A-c}
.anchor: &anchor {timeout: 1 hour 30 minutes}
a:
  <<: *anchor
  extends: .base
  variables: {A: near}
  script: [!reference [.more, script], own]
  after_script: [after]
"""
    script, after = what_runs(text, files)["a"]
    assert (script.context, script.script, after.script) == ("i:far", "before\nshared\nown\n", "after")
    assert script.env == {"A": "near", "B": "far", "C": "near-c"} and "timeout: 90m" in converted(text, files).text


def test_job_waits_for_earlier_stages_except_optional_manual_jobs() -> None:
    text = """
image: i
stages: [one, two, three]
a: {stage: one, script: x}
b: {stage: two, script: x, needs: []}
m: {stage: two, script: x, when: manual, needs: []}
c: {stage: three, script: x}
"""
    tasks = {task.name: task for task in plan_at(a_commit(converted(text).text)).tasks}
    assert tasks["c"].needs == ("a", "b") and tasks["m"].approval is not None and tasks["m"].may_fail
    assert tasks["m"].approval.allows_self  # at GitLab, the pusher can start a manual job


def test_a_matrix_sets_variables() -> None:
    jobs = what_runs("a: {image: 'i:$V', script: x, parallel: {matrix: [{V: [3.9, 3.10], W: w}, {V: x, W: y}]}}")
    assert [(steps[0].context, steps[0].env["W"]) for steps in jobs.values()] == [
        ("i:3.9", "w"),
        ("i:3.10", "w"),
        ("i:x", "y"),
    ]


@pytest.mark.parametrize(
    ("keys", "todo"),
    [
        ("script: x, trigger: other", "'trigger'"),
        ("script: x, novel: 1", "'novel'"),
        ("script: echo $TARGET", "nothing in this file sets $TARGET"),
        ("script: make TARGET=$TARGET", "nothing in this file sets $TARGET"),
        ("script: x, variables: {TARGET: $TARGET}", "nothing in this file sets $TARGET"),
        ("script: echo $CI_JOB_TOKEN", "$CI_JOB_TOKEN"),
        ("script: x, services: ['docker:dind']", "no Docker engine"),
        ("script: x, rules: [{exists: [a]}]", "'exists'"),
        ("script: x, rules: [{if: $DEPLOY}]", "$DEPLOY has no value"),
        ("script: x, rules: [{if: $CI_COMMIT_TAG, when: manual}, {when: on_success}]", "rules differ"),
        ("script: x, when: manual, rules: [{if: $CI_COMMIT_TAG, when: on_success}, {if: $CI_COMMIT_SHA}]", "differ"),
        ("script: x, only: ['/^v[0-9]+/']", "no regular expressions"),
        ("script: x, allow_failure: {exit_codes: 3}", "exit codes"),
        ("script: x, artifacts: {reports: {dotenv: a}}", "'outputs'"),
        ("script: x, extends: a", "extends itself"),
        ("script: [!reference [a, script]]", "references are circular"),
        ("script: x, needs: [w]}\nw: {script: x, tags: [windows]", "there is no task 'w'"),
        ("script: x, tags: [gpu]", "'agent'"),
        ("script: x}\ninclude: {template: Jobs/Build.yml", "Jobs/Build.yml"),
    ],
)
def test_unsupported_feature_becomes_a_todo(keys: str, todo: str) -> None:
    assert todo in said(f"image: i\na: {{{keys}}}")


def test_undefined_variable_with_a_secret_like_name_becomes_a_secret() -> None:
    assert converted("a: {image: i, script: 'f $DEPLOY_TOKEN ${FLAGS:-}'}").secrets == ("deploy-token",)


def test_secret_passed_on_under_its_own_name_is_detected() -> None:
    script = 'NPM_TOKEN="$NPM_TOKEN" A=${A:-1} B="$B -O2" f $A $B'
    text = f"a: {{image: i, variables: {{API_TOKEN: $API_TOKEN}}, script: '{script}'}}"
    assert converted(text).secrets == ("api-token", "npm-token") and not said(text)


def test_variables_that_are_not_passed_to_a_service_are_reported() -> None:
    text = "a: {image: i, script: x, services: [postgres], variables: {A: b, POSTGRES_DB: t_$CI_COMMIT_SHA}}"
    assert "'postgres' does not get POSTGRES_DB:" in said(text, "changed")


def test_program_named_like_a_user_is_not_taken_for_a_user_field() -> None:
    assert "  mysql -e 'flush logs'" in converted("0 2 * * * mysql -e 'flush logs'").text


def test_each_crontab_line_becomes_a_pipeline_with_its_variables() -> None:
    text = """# m h
30 2 * * mon /opt/backup.sh >>/var/log/backup 2>&1
CRON_TZ=Asia/Tokyo
DB_PASSWORD = "a b"
@daily cd /srv && nice -n 5 python3 report.py
MAILTO=ops@example.org
*/5 * * * * /opt/backup.sh
MAILTO=""
@reboot start
"""
    files = import_foreign_file(text, "crontab", read={}.get, machine=CronMachine(host="web", timezone="Europe/Berlin"))
    assert [(one.name, one.secrets) for one in files] == [
        ("backup", ()),
        *((name, ("db-password",)) for name in ("report", "backup-3", "start")),
    ]
    checked = [lint(one.text, actions=None) for one in files]
    assert [[one.message.split()[1] for one in result.findings] for result in checked] == [
        [],
        [],
        ["'MAILTO':"],
        ["'@reboot'"],
    ]
    times = [(one.cron, one.timezone) for result in checked[:2] for one in result.schedules.values()]
    assert times == [("30 2 * * mon", "Europe/Berlin"), ("@daily", "Asia/Tokyo")]
    assert not any("a b" in one.text for one in files)
