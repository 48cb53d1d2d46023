"""Tests of `pistage init` and `pistage example`, which write working starter pipelines and never overwrite a file."""

import json
import subprocess
from pathlib import Path

import pytest
import yaml
from jsonschema import Draft202012Validator

from pistage.cli.root import execute
from pistage.core.definition import ActionText, build_plan, lint_pipeline
from pistage.predefined import example, examples, predefined_actions


def test_init_writes_a_self_contained_pipeline(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert execute(["init", str(tmp_path / "new" / "one")]) == 0
    file = tmp_path / "new" / "one" / "pipeline.yaml"
    found = lint_pipeline(file.read_text(encoding="utf-8"), actions=None)
    assert (found.findings, found.parameters_needed, found.images_missing) == ((), (), ())
    assert f"pistage run {file}" in capsys.readouterr().err


def test_pipeline_from_init_matches_the_schema(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    assert execute(["init"]) == 0
    text = Path("pipeline.yaml").read_text(encoding="utf-8")
    assert text.startswith("# yaml-language-server: $schema=pistage.schema.json\n")
    capsys.readouterr()
    assert execute(["schema"]) == 0
    Draft202012Validator(json.loads(capsys.readouterr().out)).validate(yaml.safe_load(text))


def test_init_defaults_to_the_current_directory(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    assert execute(["init"]) == 0
    assert {file.name for file in tmp_path.iterdir()} == {"pipeline.yaml", "pistage.schema.json"}


@pytest.mark.parametrize(
    ("argv", "way_out"),
    [
        (["init"], "pistage init DIRECTORY"),
        (["example", "copy", "demo", "pipeline.yaml"], "pistage example copy demo FILE"),
    ],
)
def test_existing_file_is_not_overwritten(
    argv: list[str], way_out: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pipeline.yaml").write_text("mine")
    assert execute(argv) == 2
    assert (tmp_path / "pipeline.yaml").read_text() == "mine"
    said = capsys.readouterr().err
    assert "pipeline.yaml already exists" in said
    assert way_out in said


def test_init_reports_a_directory_that_cannot_be_created(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    assert execute(["init", str(tmp_path / "file" / "below")]) == 2
    assert "Not a directory" in capsys.readouterr().err


def test_examples_are_listed_and_shown(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["example", "ls", "-o", "name"]) == 0
    assert capsys.readouterr().out.split() == [one.name for one in examples()]
    for one in examples():
        assert one.about
        assert execute(["example", "show", one.name]) == 0
        assert capsys.readouterr().out == one.text


@pytest.mark.parametrize(
    ("words", "written"),
    [(["demo"], "demo.yaml"), (["pipeline", "sub"], "sub/pipeline.json"), (["demo", "own.yml"], "own.yml")],
)
def test_an_example_is_copied_under_its_own_name_unless_another_is_given(
    words: list[str], written: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "sub").mkdir()
    assert execute(["example", "copy", *words]) == 0
    assert (tmp_path / written).read_text() == next(one.text for one in examples() if one.name == words[0])


def test_unknown_example_suggests_a_similar_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["example", "show", "dema"]) == 5
    assert "did you mean 'demo'?" in capsys.readouterr().err


@pytest.mark.parametrize(("before", "parts"), [("HEAD~1", ["web"]), ("HEAD", []), ("", ["api", "web"])])
def test_monorepo_example_finds_the_changed_directories(before: str, parts: list[str], tmp_path: Path) -> None:
    source, outputs = tmp_path / "source", tmp_path / "outputs"
    outputs.mkdir()
    git = ["git", "-C", str(source), "-c", "user.name=a", "-c", "user.email=a@b"]
    subprocess.run(["git", "init", "-q", str(source)], check=True)
    for part in ("api", "web"):
        (source / part).mkdir()
        (source / part / "file").write_text(part)
        subprocess.run([*git, "add", "."], check=True)
        subprocess.run([*git, "commit", "-qm", part], check=True)
    texts = predefined_actions()
    plan = build_plan(
        example("changed").text, actions=lambda name: ActionText(name=name, text=texts[name], version=0)
    ).plan
    script = list(plan.tasks[0].steps())[-1].script
    env = {"PISTAGE_PARAM_BEFORE": before, "PISTAGE_OUTPUTS": str(outputs), "PATH": "/usr/bin:/bin"}
    subprocess.run(["/bin/sh", "-ec", str(script)], cwd=source, env=env, check=True, stderr=subprocess.DEVNULL)
    assert (outputs / "parts").read_text().split() == parts
