"""Tests of converting GitLab CI files and crontabs to Pistage pipeline files.

The result must behave like the original, or have a `todo` key that marks what must be ported by hand.
"""

import json
from random import Random
from typing import Any

import pytest

from pistage.core import demand
from pistage.core.definition import lint_pipeline
from pistage.core.features import Feature
from pistage.core.plans.git import GitEvent
from pistage.core.plans.plan import Task
from pistage.core.repositories.commits import PushedChanges
from pistage.errors import PistageError
from pistage.importers.crontab import CronMachine
from pistage.importers.importing import import_foreign_file
from pistage.value import replace
from tests.support.core.definition.commits import a_commit, of_pull_request, of_tag, plan_at
from tests.support.importers.imports import converted, said, what_runs, workflow

MERGES = "\nmr: {script: x, only: [merge_requests]}"


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("", "main topic tag"),
        ("rules: []", "main topic tag"),
        ("only: [tags, main]", "main tag"),
        ("only: {variables: [$A == 'b']}", "main topic tag"),
        ("only: ['/^v[0-9]+$/', '/^M.in$/i']", "main tag"),
        ("only: ['/.*/']", "main topic tag"),
        ("only: [main@shop/prices, tags@other/prices]", "main"),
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


@pytest.mark.parametrize(
    ("condition", "values"),
    [
        ("$CI_MERGE_REQUEST_DRAFT == 'true'", {"is_draft": True}),
        ("$CI_MERGE_REQUEST_LABELS == 'a,b'", {"labels": ("a", "b")}),
        ("$CI_MERGE_REQUEST_LABELS =~ /full/", {"labels": ("a", "ci::full")}),
        ("$CI_MERGE_REQUEST_DIFF_BASE_SHA == 'abc'", {"base_commit": "abc"}),
    ],
)
def test_rules_read_drafts_labels_and_the_base_commit(condition: str, values: dict[str, object]) -> None:
    text, usual = f'image: i\na: {{script: x, rules: [{{if: "{condition}"}}]}}{MERGES}', {"base_commit": "def"}
    events = [of_pull_request(**usual | values), of_pull_request(**usual), {}]
    assert ["a" in what_runs(text, **facts) for facts in events] == [True, False, False]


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
        ("script: ['TARGET=1 make', 'rm -r $TARGET/']", "nothing in this file sets $TARGET"),
        ("script: x, variables: {TARGET: $TARGET}", "nothing in this file sets $TARGET"),
        ("script: ['TARGET=$TARGET/x', 'rm -r $TARGET']", "nothing in this file sets $TARGET"),
        ("script: ['run -e TARGET=1', 'rm -r $TARGET']", "nothing in this file sets $TARGET"),
        ("script: ['TARGET=$(realpath $TARGET)']", "nothing in this file sets $TARGET"),
        ("script: ['export TARGET=https://$TARGET']", "nothing in this file sets $TARGET"),
        ("script: x, variables: {TARGET: $TARGET-test}", "nothing in this file sets $TARGET"),
        ("script: ['rm -r $TARGET/', 'TARGET=1']", "nothing in this file sets $TARGET"),
        ("script: ['make all TARGET=1 --env TARGET=1', 'rm -r $TARGET/']", "nothing in this file sets $TARGET"),
        ("script: ['echo waiting for TARGET, read TARGET', 'rm -r $TARGET/']", "nothing in this file sets $TARGET"),
        ("script: docker run -e TARGET i, services: ['docker:dind']", "nothing in this file sets $TARGET"),
        ("script: ls $DOCKER_CERT_PATH/, services: ['docker:dind'], variables: {DOCKER_CERT_PATH: /c}", "no TLS"),
        ("script: x, needs: [r]}\nr: {script: x, when: on_failure", "'r' runs only after a failure"),
        ("script: echo $CI_JOB_TOKEN", "$CI_JOB_TOKEN"),
        ("script: 'if ! timeout 9 docker compose up -d; then x; fi'", "engine of the runner's machine"),
        ("script: x, rules: [{exists: ['*.py']}]", "'exists'"),
        ("script: x, rules: [{if: $DEPLOY}]", "$DEPLOY has no value"),
        ("script: x, rules: [{changes: [a], when: never}, {when: on_success}]", "did not change"),
        ("script: x, rules: [{if: $CI_COMMIT_BRANCH, changes: [a]}, {changes: [b]}]", "differ in both"),
        ("script: x, only: ['/^(?!main)/']", "rewrite the condition"),
        ("script: x, allow_failure: {exit_codes: 3}", "exit codes"),
        ("script: x, artifacts: {reports: {dotenv: a}}", "'outputs'"),
        ("script: x, extends: a", "extends itself"),
        ("script: [!reference [a, script]]", "references are circular"),
        ("script: x, needs: [w]}\nw: {script: x, tags: [windows]", "there is no task 'w'"),
        ("script: x, tags: [my gpu]", "'agent'"),
        ("script: x}\ninclude: {template: Jobs/Build.yml", "Jobs/Build.yml"),
    ],
)
def test_unsupported_feature_becomes_a_todo(keys: str, todo: str) -> None:
    assert todo in said(f"image: i\na: {{{keys}}}")


def test_undefined_variable_with_a_secret_like_name_becomes_a_secret() -> None:
    assert converted("a: {image: i, script: 'f $DEPLOY_TOKEN ${FLAGS:-}'}").secrets == ("deploy-token",)


def test_secret_passed_on_under_its_own_name_is_detected() -> None:
    script = 'NPM_TOKEN="$NPM_TOKEN" A=${A:-1} B="$B -O2"; f $A $B'
    text = f"a: {{image: i, variables: {{API_TOKEN: $API_TOKEN}}, script: '{script}'}}"
    assert converted(text).secrets == ("api-token", "npm-token") and not said(text)


def test_variables_that_are_not_passed_to_a_service_are_reported() -> None:
    text = "a: {image: i, script: x, services: [postgres], variables: {A: b, POSTGRES_DB: t_$CI_COMMIT_SHA}}"
    assert "'postgres' does not get POSTGRES_DB:" in said(text, "changed")


def tasks_of(text: str, changed: str = "", **facts: Any) -> dict[str, Task]:
    """Import `text`, which must pass `lint`, and return the tasks that a push of the file `changed` does not skip."""
    pipeline = converted(text).text
    assert lint_pipeline(pipeline, actions=None).findings == (), pipeline
    commit = replace(a_commit(pipeline, **facts), pushed=PushedChanges(paths=(changed,)))
    return {task.name: task for task in plan_at(commit).tasks if task.skip_reason is None}


@pytest.mark.parametrize(
    ("patterns", "expected"),
    [
        ("[VERSION]", "VERSION"),
        ("['db/*']", "db/1.sql"),
        ("['db/**']", "db/1.sql"),
        ("[db]", ""),
        ("['db/old/*', 'db/*']", "db/1.sql db/old/2.sql"),
        ("['**/*.{sql,md}', 'db/*']", "a.md db/1.sql db/old/2.sql"),
    ],
)
def test_changes_select_the_same_files_as_in_gitlab(patterns: str, expected: str) -> None:
    text = f"a: {{image: i, script: x, only: {{changes: {patterns}}}}}"
    files = ("VERSION", "a.md", "db/1.sql", "db/old/2.sql", ".pistage/ci.yaml")
    assert [file for file in files if tasks_of(text, file)] == expected.split()
    assert tasks_of(text, **of_tag("v1")) and "a new branch" in said(text, "changed")


def test_rule_without_changes_runs_the_job_whatever_changed() -> None:
    text = "a: {image: i, script: x, rules: [{if: $CI_COMMIT_BRANCH == 'main'}, {changes: [db.sql]}]}"
    assert tasks_of(text, "x") and tasks_of(text, "db.sql", branch="b") and not tasks_of(text, "x", branch="b")


def test_changes_of_the_workflow_filter_the_event() -> None:
    assert "changed: [VERSION.txt]" in converted("workflow: {rules: [{changes: [VERSION.txt]}]}\na: {script: x}").text


def test_rules_with_different_outcomes_become_tasks_that_exclude_each_other() -> None:
    text = """
image: i
variables: {TO: test}
a: {stage: build, script: x, rules: [{if: $CI_COMMIT_TAG, variables: {TO: live}}, {when: manual}]}
b: {script: x, needs: [a]}
"""
    tagged, pushed = tasks_of(text, **of_tag("v1")), tasks_of(text)
    assert (list(tagged), list(pushed)) == (["a", "b"], ["a (manual)", "b"])
    assert tagged["a"].approval is None and next(tagged["a"].steps()).env["TO"] == "live"
    assert pushed["a (manual)"].approval and next(pushed["a (manual)"].steps()).env["TO"] == "test"
    assert "a (manual)" in pushed["b"].needs


def test_rejecting_a_manual_job_stops_the_jobs_that_need_it() -> None:
    assert not tasks_of("image: i\na: {script: x, when: manual}\nb: {script: x, needs: [a]}")["a"].may_fail


def test_variables_of_workflow_rules_reach_scripts_and_rules() -> None:
    text = """
workflow: {rules: [{if: $CI_COMMIT_TAG, variables: {TO: live}}, {when: always}]}
a: {image: i, script: echo $TO, rules: [{if: $TO != null}]}
"""
    assert what_runs(text, **of_tag("v1"))["a"][0].env["TO"] == "live" and not what_runs(text)


def test_variables_of_the_form_become_inputs() -> None:
    text = """
variables:
  TARGET: {value: none, options: [none, staging], description: Where}
  NOTE: {description: Why}
  API_URL: {value: u, description: Address}
a: {image: 'i:$TARGET', script: echo $NOTE, services: [postgres], rules: [{if: $TARGET == "staging"}]}
"""
    (step,) = what_runs(text, event=GitEvent.MANUAL, parameters={"TARGET": "staging", "NOTE": "n"})["a"]
    assert (step.context, step.env) == ("i:staging", {"TARGET": "staging", "NOTE": "n", "API_URL": "u"})
    assert not what_runs(text) and "API_URL always has its default" in said(text, "changed")
    assert "NOTE is free text" in said(text.replace("i:$TARGET", "i:$NOTE"))


@pytest.mark.parametrize(
    ("keys", "remark"),
    [
        ("only: [triggers]", "'a' can never run"),
        ("only: [api, tags]", "no run has the source 'api'"),
        ("rules: [{if: $CI_PIPELINE_SOURCE == 'pipeline'}], when: always", "'a' can never run"),
        ("rules: [{if: $CI_PIPELINE_TRIGGERED}]", "'a' can never run"),
        ("variables: {SHIP: 'no'}, rules: [{if: $SHIP == 'yes'}]", "'a' can never run"),
        ("rules: [{exists: [Dockerfile]}]", "'a' can never run"),
        ("when: on_failure", "'a' can never run"),
        ("needs: [b]}\nb: {image: i, script: x, only: [main]", "need 'b' run even if it is skipped"),
        ("needs: [b]}\nb: {image: i, script: x, only: {changes: [c]}", "need 'b' run even if it is skipped"),
        ("before_script: ['export PYTHONPATH=$PYTHONPATH:src']", "treats it as optional"),
        ("only: [schedules]", "whether 'a' runs depends on a schedule"),
        ("variables: {V: 1.0.$CI_PIPELINE_IID}", "starts again at 1"),
    ],
)
def test_job_that_behaves_differently_is_reported(keys: str, remark: str) -> None:
    assert remark in said(f"a: {{image: i, script: x, {keys}}}", "changed")


@pytest.mark.parametrize("name", ["DEPLOY_PATH", "APP_HOME", "target", "USER"])
def test_variable_that_an_image_could_set_is_guarded(name: str) -> None:
    text = f"a: {{image: i, script: [first, 'rm -r ${name}/']}}"
    assert what_runs(text)["a"][0].script == f'first\n: "${{{name}:?}}"\nrm -r ${name}/\n'
    assert converted(text).variables == (name,) and name in said(text, "changed")


@pytest.mark.parametrize(
    "script",
    [
        "for f in *; do read -r a b <$f; echo $a $b $HOME; done",
        "x | awk '{print $NF}'; echo '$text'  # plain\n# $NOTE",
        "export PATH=$PATH:src; local n; n=1; echo $n",
        'export A="a b" B=$(c | d) C=1; if x; then D=1; fi; case $A in a) E=1 ;; esac; echo $A $B $C $D $E',
        "x | while IFS= read -r A; do echo $A; done; for ((I=0; I<3; I++)); do echo $I; done",
        "ALL=$(for f in *; do N=1; echo $f $N; done); echo $ALL; sh -c 'for F in *; do echo $F; done'",
        "f() { local -r A=1 B=2; echo $A $B $LATER; }\nLATER=1\nf",
        "cat <<'END'\nproxy_set_header Host $host;\nEND",
        'ssh h "cd app && docker compose up -d && systemctl restart x"; apk add docker; echo docker',
        "ssh h <<END\ndocker pull x\nEND",
    ],
)
def test_script_without_outside_needs_is_copied_unchanged(script: str) -> None:
    text = f"a: {{image: i, script: {json.dumps(script)}}}"
    assert not converted(text).remarks and (what_runs(text)["a"][0].script or "").strip() == script


def test_repeated_keys_and_merge_keys_override_what_stands_above_them() -> None:
    text = """
.a: &a {image: first, variables: {A: first}}
.b: &b {image: second}
j: {script: lost}
j:
  variables: {A: own}
  <<: *a
  <<: *b
  script: lost
  script: kept
k: {<<: [*a, *b], script: x}
"""
    (j,), (k,) = what_runs(text).values()
    assert (j.context, j.env, j.script, k.context) == ("second", {"A": "first"}, "kept", "first")
    assert "'script' appears twice" in said(text, "changed")
    with pytest.raises(PistageError, match="appears twice"):
        converted(workflow(top="on: push\non: pull_request"))


def test_jobs_after_a_spec_header_are_not_lost() -> None:
    files = {"b.yml": "spec: {inputs: {}}\n---\nb: {script: x}"}
    assert list(what_runs("include: b.yml\nimage: i\na: {script: x}", files)) == ["b", "a"]


def test_todo_of_the_whole_file_blocks_every_task_and_that_of_a_job_only_later_ones() -> None:
    def needs(text: str) -> dict[str, tuple[str, ...]]:
        return {task.name: task.needs for task in plan_at(a_commit(converted(f"image: i\n{text}").text)).tasks}

    assert needs("workflow: {rules: [{if: $UNKNOWN}]}\na: {script: x}") == {"todo": (), "a": ("todo",)}
    found = needs("pages: {stage: deploy, script: x}\na: {script: x}\nb: {stage: .post, script: x}")
    assert (found["a"], found["b"]) == ((), ("pages",))


def test_dind_becomes_a_private_engine_with_the_registry_variables() -> None:
    text = """
variables: {DOCKER_HOST: 'tcp://docker:2376', DOCKER_TLS_CERTDIR: /certs}
a:
  image: docker
  services: ['docker:27-dind']
  tags: [docker, big]
  script: ['docker login -u x -p $CI_JOB_TOKEN $CI_REGISTRY', 'docker build -t $CI_REGISTRY_IMAGE .']
"""
    task = tasks_of(text, url="https://gitlab.com/Shop/prices", repository="Shop/prices")["a"]
    assert task.has_docker and next(task.steps()).env == {
        "CI_REGISTRY": "registry.gitlab.com",
        "CI_REGISTRY_IMAGE": "registry.gitlab.com/shop/prices",
    }
    assert what_runs(text, url="https://git.example.org/a")["a"][0].env["CI_REGISTRY"] == "registry.invalid"
    result = converted(text)
    assert (result.secrets, result.permissions) == (("ci-job-token",), ("allow_docker",))
    assert "agent: [big]" in result.text


@pytest.mark.parametrize("services", ["[]", "[{name: 'docker:dind', alias: engine}]"])
@pytest.mark.parametrize("host", ["ssh://live", "tcp://live:2376"])
def test_remote_docker_host_is_kept(host: str, services: str) -> None:
    text = f"a: {{image: i, services: {services}, variables: {{DOCKER_HOST: '{host}'}}, script: docker compose up -d}}"
    task = tasks_of(text)["a"]
    assert not task.has_docker and next(task.steps()).env == {"DOCKER_HOST": host}


def test_docker_host_that_names_the_alias_of_dind_is_replaced() -> None:
    text = "a: {image: i, variables: {DOCKER_HOST: 'tcp://engine:2375'}, script: x $DOCKER_HOST, services: [SERVICE]}"
    task = tasks_of(text.replace("SERVICE", "{name: 'docker:dind', alias: engine}"))["a"]
    assert task.has_docker and not next(task.steps()).env
    assert "write docker: true" in said(text.replace("SERVICE", "").replace("engine", "docker"), "dropped")


def test_manual_job_gets_the_artifacts_of_an_optional_manual_job() -> None:
    tasks = tasks_of("""
image: i
a: {stage: build, script: x, when: manual, artifacts: {paths: [dist]}}
b: {script: x}
c: {stage: deploy, script: x, when: manual}
""")
    assert (tasks["b"].needs, tasks["c"].needs, [one.task for one in tasks["c"].files]) == ((), ("b", "a"), ["a"])


def test_job_that_excludes_pushes_can_be_started_by_hand() -> None:
    assert "manual: true" in converted("a: {image: i, script: x, except: [pushes]}").text


@pytest.mark.parametrize(("more", "is_build"), [("--build-arg A=b", True), ("--reproducible", False), ("&& x", False)])
def test_plain_kaniko_job_becomes_a_build_step(more: str, is_build: bool) -> None:
    text = f"""
a:
  image: {{name: 'gcr.io/kaniko-project/executor:debug', entrypoint: ['']}}
  script:
    - echo "$CI_REGISTRY_PASSWORD" >/kaniko/.docker/config.json
    - /kaniko/executor --context $CI_PROJECT_DIR --dockerfile "${{CI_PROJECT_DIR}}/ci/Dockerfile"
      --destination=$CI_REGISTRY_IMAGE:$CI_COMMIT_SHA {more}
b: {{image: i, script: x}}
"""
    (step,) = tasks_of(text)["a"].steps()
    assert (step.build is not None) is is_build is (converted(text).permissions == ("allow_build",))
    assert not is_build or all(one in repr(step.build) for one in ("'ci/Dockerfile'", f"/shop/prices:{'a' * 40}"))


def test_what_jobs_share_is_written_once() -> None:
    text = """
default: {image: base, before_script: [prepare one, prepare two]}
variables: {A: shared}
a: {stage: build, script: 'echo {{ a', artifacts: {paths: [dist/]}}
b: {script: b, variables: {A: own}}
c: {script: c, image: other}
"""
    written, tasks = converted(text).text, tasks_of(text)
    assert [written.count(word) for word in ("prepare one", "base", "shared")] == [1, 1, 1]
    steps = [steps[0] for steps in what_runs(text).values()]
    assert [(one.context, one.env["A"], (one.script or "").split()[3:]) for one in steps] == [
        ("base", "shared", ["two", "echo", "{{", "a"]),
        ("base", "own", ["two", "b"]),
        ("other", "shared", ["two", "c"]),
    ]
    assert [(one.task, one.keeps_paths) for one in tasks["b"].files] == [("a", True)]


def test_artifacts_at_their_original_paths_need_a_recent_agent() -> None:
    text = "image: i\na: {stage: build, script: x, artifacts: {paths: [dist]}}\nb: {script: x}"
    demands = map(demand.from_json, demand.demands_of(plan_at(a_commit(converted(text).text))))
    assert [Feature.ORIGINAL_PATHS in one.features for one in demands] == [False, True]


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
    checked = [lint_pipeline(one.text, actions=None) for one in files]
    assert [[one.message.split()[1] for one in result.findings] for result in checked] == [
        [],
        [],
        ["'MAILTO':"],
        ["'@reboot'"],
    ]
    times = [(one.cron, one.timezone) for result in checked[:2] for one in result.schedules.values()]
    assert times == [("30 2 * * mon", "Europe/Berlin"), ("@daily", "Asia/Tokyo")]
    assert not any("a b" in one.text for one in files)


@pytest.mark.parametrize("key", ["on_stop: stop", "action: stop"])
def test_a_job_that_stops_an_environment_is_pointed_to_retires(key: str) -> None:
    assert "retires: review/NAME" in said(f"a: {{image: alpine, script: x, environment: {{name: review/a, {key}}}}}")
