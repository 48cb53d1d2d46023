"""Tests that a user who starts a repository's pipeline manually cannot use its inputs to choose which code runs.

That user may lack push access. "Free text" is an input that accepts any string, unlike a list of options, a number or a
version.
"""

import json
from typing import Any

import pytest

from pistage.core.definition import lint_pipeline
from pistage.core.demand import demands_of
from pistage.core.features import Feature
from pistage.core.field_versions import versions_in
from pistage.core.plans.git import GitEvent
from pistage.predefined import predefined_actions
from tests.support.core.definition.commits import a_commit, errors_at, plan_at
from tests.support.core.definition.documents import library

ACTIONS = predefined_actions() | {
    "Quotes": "name: Quotes\nimage: a\ninputs: {v: {}}\nrun: sh -c {{ .v | q }}",
    "Pulls": "name: Pulls\nimage: '{{ .v }}'\nrun: x",
    "Nests": "name: Nests\nwith: {w: 'a{{ .v }}'}\nuses: {a: {dep: Pulls, with: {v: '{{ .w }}'}}}",
    "Lists": "name: Lists\ninputs: {v: {options: ['1']}}\nimage: 'a:{{ .v }}'\nrun: x",
    "Says": 'name: Says\nimage: a\ninputs: {v: {}}\nrun: echo "$PISTAGE_PARAM_V"',
}
#: Tasks in which the value at @ would choose code or where a secret is sent.
CHOOSING = [
    "run: 'echo {{ @ | q }}'",
    "command: [tool, '{{ @ }}']",
    "{run: x, image: 'app:{{ @ }}'}",
    "{run: x, when: false, image: \"{{ 'a' ~ @ | string | lower }}\"}",
    "{run: x, env: {LD_PRELOAD: '{{ @ }}'}}",
    "{run: x, env: {node_options: '{{ @ }}'}}",
    "{run: x, agent: {pool: '{{ @ }}'}}",
    "{run: x, secrets: {KEY: 'key-{{ @ }}'}}",
    "{run: x, deploys: 'to-{{ @ }}'}",
    "{run: x, workdir: '/{{ @ }}'}",
    "{run: x, services: {db: {image: 'db:{{ @ }}'}}}",
    "{run: x, workdir: 'src/{{ @ }}'}",
    "{run: x, env: {URL: '{{ @ }}'}}",
    "{run: x, services: {db: {image: db, env: {NOTE: '{{ @ }}'}}}}",
    "{run: x, services: {db: {image: db, command: [serve, '{{ @ }}']}}}",
    "{run: x, matrix: {on: [{tag: '{{ @ }}'}]}}",
    "{run: x, matrix: {os: [a], include: [{os: b, tag: '{{ @ }}'}]}}",
    "{run: x, matrix: {tag: ['{{ @ }}']}}",
    "{run: x, artifacts: {out: 'a/{{ @ }}'}}",
    "steps: [{image: plugin, settings: {script: 'echo {{ @ }}'}}]",
    "steps: [{run: x, with: {v: [a, '{{ @ }}']}, image: '{{ .v[1] }}'}]",
    "{dep: Quotes, with: {v: '{{ @ }}'}}",
    "{dep: Nests, with: {v: '{{ @ }}'}}",
    "{dep: ./lib/pulls.yaml, with: {v: '{{ @ }}'}}",
    "{dep: Run Python Script, with: {script: 'print({{ @ }})'}}",
]
SHOWING = [
    "{run: x, env: {NOTE: '{{ @ }}'}}",
    "{run: x, when: \"@ != 'a'\"}",
    "{run: x, approve: {message: 'Ship {{ @ }}?'}}",
    "{run: x, image: \"{{ 'a' if @ == 'b' else 'c' }}\"}",
    "{dep: Says, with: {v: '{{ @ }}'}}",
    "{dep: Lists, with: {v: '{{ @ }}'}}",
    "{dep: Post to Slack, with: {text: '{{ @ }}'}}",
]
FILES = {"lib/pulls.yaml": "image: '{{ .v }}'\nrun: x"}
OUTPUT = ".needs.first.outputs.out"


def a_file(task: str, value: str = ".note", declared: str = "{}", output: str = "{}", on: str = "manual") -> str:
    task = "{needs: first, " + (task if task[0] == "{" else f"{{{task}}}")[1:].replace("@", value)
    first = f"{{run: x, outputs: {{out: {output}}}}}"
    return f"on: [{on}]\nimage: a\ninputs: {{note: {declared}}}\nuses:\n  first: {first}\n  second: {task}\n"


def started(text: str, **given: object) -> dict[str, Any]:
    commit = a_commit(text, FILES, event=GitEvent.MANUAL)
    return {"commit": commit, "actions": ACTIONS, "parameters": given, "foreign": tuple(given)}


@pytest.mark.parametrize("task", CHOOSING)
def test_free_text_that_chooses_code_is_rejected_everywhere(task: str) -> None:
    text = a_file(task, declared="{pattern: '^[0-9]$', default: '2'}", on="manual, push")
    assert "free-text" in {one.code for one in errors_at(**started(text, note="1"))}
    assert "free-text" in {one.code for one in errors_at(a_commit(text, FILES), ACTIONS)}
    assert "free-text" in {
        one.code for one in lint_pipeline(text, actions=library(ACTIONS), commit=a_commit(text, FILES)).errors
    }


@pytest.mark.parametrize("task", CHOOSING)
@pytest.mark.parametrize("declared", ["{options: ['1', '2']}", "{type: integer}", "{type: version}"])
def test_option_number_or_version_input_is_allowed_anywhere(task: str, declared: str) -> None:
    assert plan_at(**started(a_file(task, declared=declared), note="1")).tasks


@pytest.mark.parametrize("task", SHOWING)
@pytest.mark.parametrize("value", [".note", OUTPUT])
def test_free_text_may_be_displayed_compared_and_passed_on(task: str, value: str) -> None:
    assert plan_at(**started(a_file(task, value), note="1")).tasks


@pytest.mark.parametrize("task", CHOOSING)
def test_output_cannot_choose_code_in_a_run_with_free_text(task: str) -> None:
    assert "free-text" in {one.code for one in errors_at(**started(a_file(task, OUTPUT), note="1"))}


def test_output_may_name_an_image_if_it_has_options_or_the_run_has_no_free_text() -> None:
    task = "{run: x, image: 'app:{{ @ }}'}"
    assert plan_at(**started(a_file(task, OUTPUT, output="{options: [a, b]}"), note="1")).tasks
    assert plan_at(**started(a_file(task, OUTPUT))).tasks
    assert plan_at(**started(a_file(task, OUTPUT, declared="{default: a}"), note="a")).tasks


def test_lint_detects_free_text_in_an_input_without_a_value() -> None:
    (error,) = lint_pipeline(a_file("run: \"echo {{ @ | default('') | q }}\""), actions=None).errors
    assert error.code == "free-text" and '"$PISTAGE_PARAM_NOTE"' in (error.hint or "")


def test_without_a_manual_trigger_only_untrusted_parameters_are_free_text() -> None:
    text = a_file("{run: x, image: 'app:{{ @ }}'}", declared="{default: a}", on="push")
    assert plan_at(a_commit(text), parameters={"note": "b"}).tasks[1].contexts[0].image == "app:b"
    assert [one.code for one in errors_at(a_commit(text), parameters={"note": "b"}, foreign=["note"])] == ["free-text"]


def test_free_text_may_name_the_run_and_its_concurrency_group() -> None:
    text = a_file("run: x") + "title: 'For {{ .note }}'\nconcurrency: {group: 'of-{{ .note }}'}\n"
    assert "For a" in repr(plan_at(**started(text, note="a"), has_caption=True).caption)


@pytest.mark.parametrize(
    "task",
    [
        "{run: x, shell: '{{ @ }}'}",
        "{run: x, env: {KEY: {from_secret: '{{ @ }}'}}}",
        "{run: x, env: ['{{ @ }}=1']}",
        "{run: x, services: {db: {image: db, volumes: ['{{ @ }}:/data']}}}",
    ],
)
def test_free_text_cannot_name_a_shell_secret_variable_or_volume(task: str) -> None:
    assert errors_at(**started(a_file(task), note="bash"))


@pytest.mark.parametrize("version", ["1", "1.10", "v1.4.0", "2.0.0-rc.1", "3.13.0b2", "2026.03.31"])
def test_version_input_reaches_the_image_tag_unchanged(version: str) -> None:
    text = a_file("{run: x, image: 'app:{{ @ }}'}", declared="{type: version, default: 1.10}")
    assert plan_at(**started(text, note=version)).tasks[1].contexts[0].image == f"app:{version}"
    assert plan_at(**started(text)).tasks[1].contexts[0].image == "app:1.10"


@pytest.mark.parametrize(
    "version", ["", "latest", "1.dev", "1.0-a.example.org", "1.0\n", "-1", "1/../2", "\u0661", ["1"]]
)
def test_version_input_rejects_arbitrary_text(version: object) -> None:
    (error,) = errors_at(**started(a_file("run: x", declared="{type: version}"), note=version))
    assert "a version" in error.message


@pytest.mark.parametrize("note", ["a\nBASH_ENV=b", "a\\nBASH_ENV=b"])
def test_free_text_cannot_inject_lines_into_github_env(note: str) -> None:
    task = "{compat: github, run: 'echo \"NOTE=$PISTAGE_PARAM_NOTE\" >>$GITHUB_ENV'}"
    assert [one.code for one in errors_at(**started(a_file(task), note=note))] == ["free-text"]
    assert errors_at(**started(a_file(task, declared="{type: list}", on="push"), note=["a", note]))
    assert plan_at(**started(a_file(task), note="a=b; c")).tasks
    assert plan_at(**started(a_file(task, declared=f"{{default: {json.dumps(note)}}}"), note=note)).tasks
    assert plan_at(**started(a_file("run: x"), note=note)).tasks


def test_lint_warns_about_inputs_that_no_trigger_can_supply() -> None:
    def codes(text: str, **files: str) -> list[str]:
        commit = a_commit(text, {f"{name}.yaml": one for name, one in files.items()})
        return [one.code for one in lint_pipeline(text, actions=None, commit=commit).findings]

    text = "image: a\ninputs: {note: {default: a}}\nrun: x\n"
    assert codes(text) == ["no-start"]
    assert codes(text + "on: manual") == codes(text + "schedule: '0 3 * * *'") == []
    assert codes(text, other="on: push\ndep: ./ci.yaml") == []


@pytest.mark.parametrize(("kind", "is_new"), [("version", True), ("date", True), ("integer", False)])
def test_newer_output_type_requires_newer_masters_and_agents(kind: str, is_new: bool) -> None:
    plan = plan_at(a_commit(a_file("run: x", output=f"{{type: {kind}}}", on="push")))
    assert (max(versions_in(plan.tasks[0].outputs)) == 5) is is_new
    assert (Feature.DATES in demands_of(plan)[0]) is is_new


@pytest.mark.parametrize("task", CHOOSING)
def test_lint_warns_about_an_output_that_a_start_with_free_text_rejects(task: str) -> None:
    def warnings(text: str) -> list[str]:
        found = lint_pipeline(text, actions=library(ACTIONS), commit=a_commit(text, FILES))
        return [one.severity for one in found.findings if one.code == "free-text"]

    text = a_file(task, OUTPUT, declared="{default: a}")
    is_always_rejected = not lint_pipeline(text, actions=library(ACTIONS), commit=a_commit(text, FILES)).is_ok
    assert is_always_rejected or set(warnings(text)) == {"warning"}
    assert warnings(a_file(task, OUTPUT, output="{options: ['1']}")) == []
    assert warnings(a_file(task, OUTPUT, declared="{type: integer}")) == []
    assert warnings(a_file(task, OUTPUT, on="push")) == []


def test_lint_warns_about_an_input_that_a_manual_start_of_a_schedule_rejects() -> None:
    text = a_file("{run: x, image: 'app:{{ @ }}'}", declared="{default: a}", on="push") + "schedule: '0 3 * * *'\n"
    (warning,) = lint_pipeline(text, actions=None).findings
    assert (warning.severity, warning.code, "will be rejected" in warning.message) == ("warning", "free-text", True)


@pytest.mark.parametrize(
    ("image", "rest", "codes"),
    [
        ("{{ .v }}", "secrets: {KEY: key}", ["free-text"]),
        ("app:{{ .v }}", "secrets: {KEY: key}", []),
        ("{{ .v }}", "", []),
    ],
)
def test_lint_warns_about_an_image_that_a_runner_cannot_choose(image: str, rest: str, codes: list[str]) -> None:
    text = f"name: A\ninputs: {{v: {{default: a}}}}\nimage: '{image}'\nrun: x\n{rest}"
    assert [one.code for one in lint_pipeline(text, actions=None).findings] == codes


HARMLESS = """
PYTHON_VERSION NODE_VERSION java_version TICKET_URL JIRA_TICKET_URL RELEASE_NOTES_URL TRANSCRIPT LESSON MAKER
PGP_KEY_ID RUBYIST ADOPT CREDITOR NUTSHELL GIT_TAG DOCKER_TAG NODE_ENV EMAIL_ADDRESS FEATURE_FLAGS
"""
GUARDED = """
PATH PYTHONPATH PYTHONSTARTUP PYTHON_BASIC_REPL PERL5OPT PERL5LIB RUBYOPT RUBYLIB MAKEFILES MAKEFLAGS LESSOPEN LESS
BASH_ENV ENV SHELL SHELLOPTS PROMPT_COMMAND LD_PRELOAD LD_AUDIT NODE_OPTIONS GIT_SSH_COMMAND GIT_DIR PGHOST PGPASSFILE
NPM_CONFIG_TAG PLUGIN_TAG UV_PYTHON DEPLOY_SCRIPT EDITOR SVN_EDITOR DATABASE_URL SENTRY_URL VAULT_ADDR IMAGE
KUBECONFIG
"""


@pytest.mark.parametrize("variable", (HARMLESS + GUARDED).split())
def test_free_text_is_rejected_only_in_variables_that_select_code_or_a_server(variable: str) -> None:
    found = lint_pipeline(a_file(f"{{run: x, env: {{{variable}: '{{{{ @ }}}}'}}}}"), actions=None)
    assert [one.code for one in found.findings] == (["free-text"] if variable in GUARDED.split() else [])


def test_cache_that_only_manual_runs_use_gets_a_warning() -> None:
    def codes(on: str, other: str = "") -> list[str]:
        text = f"image: a\n{on}\n{cache}"
        return [
            one.code for one in lint_pipeline(text, actions=None, commit=a_commit(text, {"other.yaml": other})).findings
        ]

    cache = "cache: {paths: [vendor], key: gems}\nrun: x\n"
    assert codes("on: manual") == codes("on: manual", cache.replace("gems", "npm")) == ["cache-not-stored"]
    assert codes("on: [manual, push]") == codes("on: manual\nschedule: '0 3 * * *'") == []
    assert codes("on: manual", f"on: push\n{cache}") == []
