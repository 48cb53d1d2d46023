"""Tests of detecting parameters that are passed to a pipeline but never used.

Misspelt ones are rejected, and others get a warning.
"""

import json

import pytest

from pistage.core.definition import build_plan, lint_pipeline
from pistage.errors import PistageError
from tests.support.core.definition.documents import library, planned, refused

GREET = "name: a\nimage: i\nrun: echo {{ .who }}\nwith: {who: world}\n"
ACTION = "name: Greet\nimage: i\nrun: echo {{ .who | default('world') }} $PISTAGE_PARAM_LOUD\n"


def told(text: str, **given: object) -> list[tuple[str, str, str | None]]:
    """Return the unused-parameter diagnostics of a file that can still be planned."""
    findings = planned(text, {"Greet": ACTION}, given).findings
    return [(one.severity, one.path, one.hint) for one in findings if one.code == "unused-parameter"]


@pytest.mark.parametrize(
    ("text", "name", "near"),
    [
        (GREET, "whoo", "who"),
        (ACTION, "Who", "who"),
        (ACTION, "wo", "who"),
        (ACTION, "laud", "loud"),
        ("name: a\nimage: i\nrun: x\nwhen: .publish\nwith: {publish: true}\n", "pubilsh", "publish"),
        (
            json.dumps(
                {
                    "name": "a",
                    "pipelineTasks": [
                        {"name": "t", "steps": [{"image": "i", "command": ["sh", "-c", "echo $PISTAGE_PARAM_REGION"]}]}
                    ],
                }
            ),
            "regoin",
            "region",
        ),
    ],
)
def test_a_misspelt_parameter_is_refused(text: str, name: str, near: str) -> None:
    (finding,) = refused(text, None, {name: "x"})
    assert (finding["code"], finding["path"]) == ("unused-parameter", f"with.{name}")
    assert (finding["line"], finding["column"]) == (0, 0), "it stands nowhere in the document"
    assert finding["hint"] == f"did you mean '{near}'?"
    assert build_plan(text, actions=library({}), parameters={name: "x"}, is_unattended=True).findings


def test_unused_parameter_warns_unless_a_step_reads_its_variable() -> None:
    assert told(GREET, colour="red") == [("warning", "with.colour", "steps can read it as PISTAGE_PARAM_COLOUR")]
    assert told(ACTION, loud="!", who="you") == []
    assert told(GREET, who="you", whoo="them")[0][0] == "warning"  # passing both is taken as intentional


def test_misspelt_parameter_of_a_dep_or_run_step_is_rejected() -> None:
    dep = "name: b\nuses: {main: [{dep: Greet, with: {whoo: you}}]}\n"
    (finding,) = refused(dep, {"Greet": ACTION})
    assert (finding["path"], finding["hint"]) == ("uses.main[0].with.whoo", "did you mean 'who'?")
    assert told("name: b\nuses: {main: [{dep: Greet, with: {colour: red}}]}\n")[0][0] == "warning"
    run = "name: b\nwith: {repo: r}\nuses: {main: [{image: i, run: 'clone {{ .repo }}', with: {%s: s}}]}\n"
    assert [one["path"] for one in refused(run % "repoo")] == ["uses.main[0].with.repoo"]
    assert told(run % "colour") == told(run % "repo") == []


def test_misspelt_schedule_parameter_is_reported_with_its_path() -> None:
    text = f"{GREET}schedule: {{cron: '@daily', with: {{whoo: you}}}}\n"
    for parameters in ({}, {"whoo": "you"}):  # the second is what the schedule passes
        assert [one["path"] for one in refused(text, None, parameters)] == ["schedule.with.whoo"]


def test_lint_also_checks_the_parameters_of_a_webhook() -> None:
    assert [one.path for one in lint_pipeline(GREET, actions=None, given=["whoo"]).errors] == ["with.whoo"]
    assert lint_pipeline(GREET, actions=None, given=["who"]).findings == ()


def test_a_thousand_unused_parameters_are_checked_fast() -> None:
    declared = {f"declared number {number}": "" for number in range(500)}
    given = {f"given number {number}": "" for number in range(500)}
    text = json.dumps({"name": "a", "image": "i", "run": "x", "with": declared})
    assert len(planned(text, None, given).findings) == 100


def test_an_invalid_template_uses_no_parameters() -> None:
    text = "name: a\nscript: 'print(\"{{ .who }}\")'\nlanguage: python\n"
    assert told(text, who="x")[0][0] == "warning"


def test_aliased_value_is_scanned_according_to_where_it_is_used() -> None:
    texts = "x-main: &main .branch == 'main'\nx-code: &code 'print(\"{{ .colour }}\")'\n"
    groups = "uses: {a: {image: i, run: x, when: *main}, b: {language: python, script: *code}}\n"
    assert told(f"name: a\n{texts}{groups}", branch="main") == []


def test_error_for_a_run_parameter_has_no_line_number() -> None:
    with pytest.raises(PistageError) as caught:
        planned("name: a\nimage: i\nrun: echo {{ .who }}\nwith: {who: me}\n", parameters={"whoo": "you"})
    assert caught.value.message == "with.whoo: nothing uses the parameter 'whoo'"


@pytest.mark.parametrize("given", ["dry-run", "DRY_RUN"])
def test_a_parameter_in_another_spelling_is_refused_with_the_right_one(given: str) -> None:
    with pytest.raises(PistageError) as caught:
        planned("name: a\nimage: i\nrun: x\nwhen: not .dry_run\nwith: {dry_run: false}\n", parameters={given: True})
    assert caught.value.hint == "did you mean to give 'dry_run'?"
