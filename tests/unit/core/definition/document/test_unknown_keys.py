"""Tests of detecting typos and unknown keys in pipeline files.

Misspellings and keys of other CI tools are rejected on submission, with a suggestion, as are similar slips in values.
Keys that only annotate the file are accepted. A stored file is one that the server accepted earlier.
"""

import json

import pytest

from pistage.core.definition import Catalogue, build_plan, lint_pipeline
from pistage.core.definition.inputs import parsing
from pistage.core.definition.inputs.parsing import INPUT, ITEMS
from pistage.errors import PistageError, closest_match
from tests.support.core.definition.documents import library, only_step, plan_of, planned, planned_as_stored, refused
from tests.support.paths import ROOT

LEAF = "name: a\nimage: i\nrun: x\n"


def in_step(key: str, value: str = "1") -> str:
    return f"name: a\nuses:\n  main:\n    - image: i\n      run: x\n      {key}: {value}\n"


def in_group(key: str, value: str = "1") -> str:
    return f"name: a\nuses:\n  main:\n    {key}: {value}\n    steps: [{{image: i, run: x}}]\n"


def in_task(key: str) -> str:
    task = {"name": "t", key: ["x"], "steps": [{"image": "i"}]}
    return json.dumps({"name": "a", "pipelineTasks": [task]})


def said(text: str) -> str:
    """Return the message and hint of the file's only error."""
    (finding,) = refused(text)
    return f"{finding['message']} | {finding['hint']}"


@pytest.mark.parametrize(
    ("text", "known"),
    [
        (in_group("need", "[main]"), "needs"),
        (in_group("whne", "always"), "when"),
        (in_step("enviromnent"), "env"),
        (in_step("on-partition"), "on_partition"),
        (in_step("timeuot"), "timeout"),
        (in_step("Retry"), "retry"),
        (f"{LEAF}shedule: '* * * * *'\n", "schedule"),
        (f"{LEAF}iamge: x\n", "image"),
        (f"{LEAF}resources: {{memroy: 1g}}\n", "memory"),
        (f"{LEAF}resources: {{cpu: 1}}\n", "cpus"),
        (f"{LEAF}concurrency: {{group: a, over_flow: refuse}}\n", "overflow"),
        (f"{LEAF}inputs: {{a: {{requierd: true}}}}\n", "required"),
        (in_task("dependancies"), "dependencies"),
        ("name: a\nimage: i\ntask: {main: {run: x}}\n", "tasks"),
    ],
)
def test_a_misspelt_key_is_refused_with_a_suggestion(text: str, known: str) -> None:
    assert f"'{known}'" in said(text)


@pytest.mark.parametrize(
    ("key", "here"),
    [
        ("if", "when"),
        ("only", "when"),
        ("rules", "when"),
        ("except", "when"),
        ("depends_on", "needs"),
        ("needs", "belongs to a task"),
        ("runs-on", "agent"),
        ("nodeSelector", "agent"),
        ("tags", "agent"),
        ("uses", "dep"),
        ("environment", "env"),
        ("timeout-minutes", "timeout"),
        ("working-directory", "workdir"),
        ("shell", "script"),
        ("continue-on-error", "may_fail: true"),
        ("allow_failure", "may_fail: true"),
        ("strategy", "matrix: {"),
        ("on_failure", "when"),
        ("only_if", "when"),
        ("run_if", "when"),
        ("skip_if", "when"),
        ("waitFor", "needs"),
        ("branch", "when"),
        ("os", "agent"),
        ("lock", "concurrency"),
        ("commands", "run"),
        ("caches", "cache"),
        ("detach", "async"),
        ("container", "image"),
        ("cron", "schedule"),
    ],
)
def test_a_key_of_another_tool_is_refused_with_its_equivalent(key: str, here: str) -> None:
    assert here in said(in_step(key))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("name: a\njobs:\n  b:\n    steps: [{run: x}]\n", "'jobs' is called 'tasks' here"),
        ("name: a\nsteps: [{run: x}]\n", "write tasks: {main: […]}"),
        ("name: a\nuses: {main: [{image: i, run: x, on: push}]}\n", "pistage webhook add"),
        (f"{LEAF}on: {{push: {{branches: [main], paths: [a]}}}}\n", "write push: ['main']"),
        (f"{LEAF}concurrency: {{group: a, cancel-in-progress: true}}\n", "overflow: cancel-old"),
        (in_group("run", "make"), "belongs to a step"),
        (in_task("depends_on"), 'write "dependencies"'),
        (in_task("when"), "a pipeline file with 'tasks' supports it"),
        (in_task("env"), "env: {NAME: value}"),
        (in_group("after", "build"), "to order tasks, use 'needs'"),
        (f"{LEAF}schedule: '0 3 * * *'\ntimezone: Asia/Tokyo\n", "schedule: {cron: '30 2 * * *', timezone:"),
        (f"{LEAF}schedule: {{cron: '0 3 * * *', tz: Asia/Tokyo}}\n", "'tz' is called 'timezone' here"),
        (f"{LEAF}schedule: {{cron: '0 3 * * *', suspend: true}}\n", "enabled: false"),
        (f"{LEAF}schedule: {{cron: '0 3 * * *', if: x}}\n", "'when' of the pipeline"),
        (f"{LEAF}after: {{pipeline: Build, status: failed}}\n", "'status' is called 'state' here"),
        (f"{LEAF}after: {{pipeline: Build, branches: [main]}}\n", "'branches' is called 'branch' here"),
        (in_task("if"), "a pipeline file with 'tasks' supports it"),
    ],
)
def test_a_misplaced_key_is_reported_with_its_right_place(text: str, expected: str) -> None:
    assert expected in said(text)


def test_title_key_on_a_step_or_task_is_misplaced() -> None:
    for text in (in_step("title"), in_group("title")):
        assert [(one.severity, one.code) for one in planned_as_stored(text).findings] == [("warning", "misplaced-key")]


@pytest.mark.parametrize("key", ["id", "comment", "comments", "notes", "owner", "version", "x-team", "x-needs", "说明"])
def test_note_needs_the_prefix_of_custom_keys(key: str) -> None:
    for text in (in_step(key), in_group(key), f"{LEAF}{key}: 1\n"):
        findings = lint_pipeline(text, actions=None).findings
        assert [(one.severity, one.code) for one in findings] == [("error", "unknown-key")] * (key[:2] != "x-")


@pytest.mark.parametrize(
    ("keys", "hint"),
    [
        ("when:false", "write 'when: '"),
        ("needs:a", "write 'needs: '"),
        ("needs a", "write 'needs: '"),
        ("<: {when: false}", "did you mean '<<'?"),
    ],
)
def test_typo_in_the_key_separator_is_rejected(keys: str, hint: str) -> None:
    text = f"name: a\nimage: i\nuses:\n  a: {{run: x}}\n  b: {{run: deploy, {keys}}}\n"
    assert hint in str(lint_pipeline(text, actions=None).errors[-1].hint)
    assert lint_pipeline(text, actions=None, is_stored=True).is_ok


def test_a_misspelt_key_is_refused_even_without_a_value() -> None:
    assert {one.severity for one in planned_as_stored(in_step("if", "")).findings} == {"warning"}


def test_misspelt_key_in_a_stored_file_is_only_a_warning() -> None:
    text = in_group("need", "[main]")
    for found in (
        build_plan(text, actions=library({}), is_stored=True).findings,
        lint_pipeline(text, actions=None, is_stored=True).findings,
        planned("name: b\nuses: {main: [{dep: a}]}\n", {"a": text}).findings,
    ):
        (warning,) = found
        assert (warning.severity, warning.hint) == ("warning", "did you mean 'needs'?")
        assert warning.message.endswith("it is ignored")


def test_json_exported_by_the_original_project_is_accepted() -> None:
    task = {"_id": "1", "name": "t", "alias": "T", "dependencies": [], "nextPipelines": [], "steps": [{"image": "i"}]}
    exported = {"_id": "1", "_class": "Pipeline", "name": "a", "isAvailable": 1, "finished": False, "pipeline": [task]}
    assert planned(json.dumps(exported)).findings == ()


def test_json_pipeline_needs_a_name_only_if_it_has_a_trigger() -> None:
    old = {"networks": [{"name": "n"}], "pipeline": [{"name": "t", "steps": [{"image": "i"}]}]}
    result = planned(json.dumps(old))
    assert (result.plan.name, [one.code for one in result.findings]) == ("pipeline", ["no-name"])
    for kept in ({"crontab": "0 2 * * *"}, {"after": "Build"}):
        assert [one["code"] for one in refused(json.dumps(old | kept))] == ["no-name"]


@pytest.mark.parametrize(
    ("text", "severity", "expected"),
    [
        ("name: a\nimage: i\nrun: |\n  #!/bin/bash\n  make\n", "error", "first line names bash"),
        ("name: a\nimage: i\nrun: ['#!/usr/bin/env python3', 'print(1)']\n", "error", "first line names python"),
        ("name: a\nimage: 'alpine,3'\nrun: make\n", "error", "it contains ','"),
    ],
)
def test_unusable_image_or_interpreter_is_reported_before_the_run(text: str, severity: str, expected: str) -> None:
    (finding,) = lint_pipeline(text, actions=None).findings
    assert (finding.severity, expected in finding.message) == (severity, True)
    (stored,) = build_plan(text, actions=library({}), is_stored=True).findings
    assert (stored.severity, stored.message) == ("warning", finding.message)


@pytest.mark.parametrize("when", ["faliure", "'{{ .w }}'"])
def test_a_misspelt_word_in_when_is_refused(when: str) -> None:
    text = f"name: a\nimage: i\nrun: x\nwhen: {when}\nwith: {{w: faliure}}\n"
    assert [one.hint for one in lint_pipeline(text, actions=None).errors] == ["did you mean 'failure'?"]


def test_a_step_is_not_named_after_its_interpreter_line() -> None:
    assert only_step("name: a\nimage: i\nrun: |\n  #!/bin/sh -e\n  make all\n").name == "make all"


def test_a_misspelt_action_is_refused_with_a_suggestion() -> None:
    actions = Catalogue(library({}), lambda: ["Clone Repository"])
    text = "name: a\nuses: {main: [{dep: Clone Repositry}]}\n"
    with pytest.raises(PistageError) as caught:
        build_plan(text, actions=actions)
    assert caught.value.hint == "did you mean 'Clone Repository'?"
    assert [one.hint for one in lint_pipeline(text, actions=actions).findings] == [caught.value.hint]


@pytest.mark.parametrize("key", ["tags", "labels"])
def test_top_level_tags_are_not_mistaken_for_agent_labels(key: str) -> None:
    text = f"name: a\nimage: i\nrun: x\n{key}: [daily]\n"
    (finding,) = lint_pipeline(text, actions=None).findings
    assert (finding.severity, finding.message) == ("error", f"'{key}' is not recognized in a pipeline file")
    assert "'x-'" in finding.hint
    assert not lint_pipeline(text.replace(key, f"x-{key}"), actions=None).findings


@pytest.mark.parametrize("key", ["cache", "artifacts", "files", "reports"])
def test_hint_for_misplaced_file_keys_gives_a_valid_example(key: str) -> None:
    is_cache = key == "cache"
    (finding,) = refused(in_group(key) if is_cache else in_step(key))
    place, _, example = str(finding["hint"]).partition(f"{key}: ")
    assert ("in a step" if is_cache else "in the task") in place
    first = "  build: {artifacts: {dist: x}, steps: [{image: i, run: x}]}\n"
    text = in_step(key, example) if is_cache else in_group(key, example) + f"    needs: [build]\n{first}"
    assert planned(text).findings == ()


@pytest.mark.parametrize(
    ("word", "known", "expected"),
    [
        ("need", ["needs", "steps"], "needs"),
        ("Clone Repositry", ["Clone Repository"], "Clone Repository"),
        ("repoUrl", ["repo_url"], "repo_url"),
        ("tto", ["to"], "to"),
        ("retreis", ["retry", "retries"], "retries"),
        ("id", ["if"], None),
        ("host1", ["host2"], None),
        ("sources", ["resources"], None),
        ("a", [], None),
        ("comment", ["command"], None),
        ("构建镜像", ["构建产品"], None),
        ("same", ["same"], None),
        ("x" * 10_000, ["y" * 10_000], None),
    ],
)
def test_closest_match_finds_misspellings_and_nothing_else(word: str, known: list[str], expected: str | None) -> None:
    assert closest_match(word, known) == expected


def test_keys_of_inputs_match_the_keys_of_their_types() -> None:
    bounds = frozenset().union(*parsing.KEYS_OF_TYPES.values())
    assert bounds | {"type", "title", "description"} == ITEMS.keys
    assert ITEMS.keys | {"required", "default", "secret"} == INPUT.keys


SEE_REFERENCE = "see docs/reference/pipeline-keys.md for all keys; custom keys start with 'x-'"


def only_hint(text: str) -> str:
    (finding,) = lint_pipeline(text, actions=None).findings
    assert (finding.code, finding.severity) == ("unknown-key", "error")
    return str(finding.hint)


@pytest.mark.parametrize(
    ("text", "nearest"),
    [
        (f"{LEAF}hard_timeout: 1\n", "the nearest keys are 'timeout', 'run_timeout', 'queue_timeout'"),
        (in_group("time_limit"), "the nearest keys are 'timeout', 'split'"),
        (in_step("time_limit"), "the nearest key is 'timeout'"),
    ],
)
def test_unknown_key_names_the_nearest_keys_and_the_reference_page(text: str, nearest: str) -> None:
    assert only_hint(text) == f"{nearest}; {SEE_REFERENCE}"


@pytest.mark.parametrize("key", ["gate", "owner", "maintainer", "所有者"])
def test_unknown_key_that_resembles_none_names_only_the_reference_page(key: str) -> None:
    assert only_hint(in_step(key)) == SEE_REFERENCE


def test_keys_without_effect_are_not_suggested() -> None:
    step = {"name": "a", "image": "alpine", "command": ["true"]}
    tasks = [{"name": "a", "steps": [step]}]
    assert "_class" not in only_hint(json.dumps({"name": "a", "classification": 1, "pipelineTasks": tasks}))


def test_reference_page_of_the_hint_exists() -> None:
    assert (ROOT / only_hint(in_step("所有者")).split()[1]).is_file()


def test_unknown_key_of_a_small_mapping_lists_its_keys() -> None:
    hint = only_hint(f"{LEAF}retry: {{memory: {{most: 1g}}}}\nresources: {{memory: 1g}}\n")
    assert hint == "retry.memory can have factor, max; custom keys start with 'x-'"


def test_all_unknown_keys_are_reported_at_once() -> None:
    with pytest.raises(PistageError, match="and 2 more"):
        plan_of("name: a\nuses: {main: {need: a, if: b, steps: [{image: i, run: x, retires: 1}]}}\n")


@pytest.mark.parametrize(("key", "near"), [("Run: echo", "run"), ("Uses: {a: [{run: echo}]}", "uses")])
def test_capitalized_key_gets_a_suggestion(key: str, near: str) -> None:
    found = lint_pipeline(f"name: X\nimage: busybox\n{key}\n", actions=None).errors
    assert any(f"did you mean '{near}'?" in str(one.hint) for one in found), found


@pytest.mark.parametrize(
    ("run", "is_warned"),
    [
        ('echo "by {{ .by | q }}"', True),
        ("echo 'by {{ .by | q }}'", True),
        ("echo by {{ .by | q }}", False),
        ('echo "by" {{ .by | q }}', False),
        ('echo "by {{ .by }}"', False),
    ],
)
def test_quotes_around_a_value_with_the_filter_q_get_a_warning(run: str, is_warned: bool) -> None:
    text = f"name: X\nimage: busybox\nwith: {{by: ada}}\nrun: |\n  true\n  {run}\n"
    assert ("quoted-twice" in [one.code for one in lint_pipeline(text, actions=None).findings]) is is_warned


def test_hint_to_remove_quotes_is_given_only_for_quoted_values() -> None:
    assert said(in_step("may_fail", "yes")).endswith("| write true or false")
    assert said(in_step("may_fail", "'true'")).endswith("| write it without quotes")
