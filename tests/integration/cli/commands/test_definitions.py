"""Tests of the CLI commands that check a pipeline file without running it: `lint` and `plan`.

`plan` prints the pipeline with its parameters and actions (reusable pipelines) filled in. Diagnostics name the file and
line, and the exit code is 0 with warnings and 2 with errors. The tests run with and without a fake master, and also
cover how other commands find files and actions by name.
"""

import json
import os
from pathlib import Path

import pytest
import yaml

from pistage.cli.root import execute
from pistage.cli.screen import findings
from pistage.errors import Code, PistageError
from tests.support.cli.fake_master import FakeMaster, Pistage, step, task

CLONE = "name: Clone Repo\nimage: alpine/git\nrun: git clone {{ .repo }}\n"
BUILD = "name: Build\nuses:\n  main:\n    - dep: Clone Repo\n        with:\n            repo: git@x:a.git\n"


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "build.yaml").write_text(BUILD)
    (tmp_path / "actions").mkdir()
    (tmp_path / "actions" / "clone.yaml").write_text(CLONE)
    (tmp_path / "wrong.yaml").write_text("name: Wrong\nuses:\n  main:\n    - {}\n")
    return tmp_path


def test_lint_exits_with_2_only_for_errors(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["lint", "build.yaml"]) == 0
    out = capsys.readouterr().out
    assert "build.yaml:4:" in out
    assert "warning:" in out
    assert execute(["lint", "wrong.yaml"]) == 2
    assert capsys.readouterr().out.startswith("wrong.yaml:4:")


def test_lint_reports_all_files_even_if_some_are_unreadable(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "latin.yaml").write_bytes(b"name: Gr\xfc\xdfe\nrun: ls\n")
    files = ["latin.yaml", "nowhere.yaml", "actions", "wrong.yaml"]
    assert execute(["lint", *files]) == 2
    assert [line.partition(":")[0] for line in capsys.readouterr().out.splitlines()] == files
    assert execute(["lint", "latin.yaml", "actions/clone.yaml", "-o", "json"]) == 2
    latin, clone = json.loads(capsys.readouterr().out)
    assert "not UTF-8" in latin["findings"][0]["message"] and clone["name"] == "Clone Repo"


def test_lint_shows_how_it_repaired_a_file(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["lint", "build.yaml", "--actions", "actions"]) == 0
    out = capsys.readouterr().out
    assert "      with:\n" in out
    assert "not found" not in out


def test_lint_json_has_every_field_of_a_diagnostic(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["lint", "wrong.yaml", "actions/clone.yaml", "-o", "json"]) == 2
    wrong, clone = json.loads(capsys.readouterr().out)
    assert wrong["file"] == "wrong.yaml"
    assert {"severity", "code", "message", "hint", "path", "line", "column", "action"} <= set(wrong["findings"][0])
    assert clone["findings"] == []
    assert clone["parameters_needed"] == ["repo"]


def test_plan_shows_images_commands_and_where_parameters_came_from(
    here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert execute(["plan", "build.yaml", "--actions", "actions"]) == 0
    out = capsys.readouterr().out
    assert "[alpine/git]" in out
    assert "$ git clone git@x:a.git" in out
    assert "repo = git@x:a.git (" in out


def test_plan_shows_tools_concurrency_and_the_timeouts_that_apply(
    here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (here / "night.yaml").write_text(
        "name: Night\nimage: a\nconcurrency: night\nrun_timeout: 9h\ntasks:\n  rest: {wait: 4h}\n"
        "  load: {retry: 0, concurrency: {group: db, limit: 2}, queue_timeout: 5m, tools: {jq: '1.7'}, run: jq}\n"
    )
    assert execute(["plan", "night.yaml"]) == 0
    lines = [line.strip() for line in capsys.readouterr().out.splitlines()]
    assert lines[1:5] == ["concurrency night, limit 1, overflow queue", "run_timeout 9h00m", "task rest", "waits 4h00m"]
    assert {"task load (timeout 1h00m)", "concurrency db, limit 2", "queue_timeout 5m00s", "tools jq 1.7"} <= set(lines)


def test_with_option_overrides_the_parameter_file(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "with.yaml").write_text("repo: from-file\nport: 0755\n")
    argv = ["plan", "actions/clone.yaml", "--with-file", "with.yaml", "-o", "json"]
    assert execute(argv) == 0
    assert "git clone from-file" in capsys.readouterr().out
    assert execute([*argv, "--with", "repo=from-line"]) == 0
    plan = json.loads(capsys.readouterr().out)["plan"]
    assert plan["tasks"][0]["body"]["children"][0]["script"] == "git clone from-line"
    assert execute([*argv, "--with", "repo"]) == 2
    assert "expected NAME=VALUE" in capsys.readouterr().err


def test_pipeline_file_can_be_a_pipe(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    read_end, write_end = os.pipe()
    with os.fdopen(read_end) as pipe:
        os.write(write_end, b"name: Made\nrun: echo made\n")
        os.close(write_end)
        assert execute(["plan", f"/dev/fd/{pipe.fileno()}"]) == 0
    assert "$ echo made" in capsys.readouterr().out


INPUTS = """name: Scale
image: alpine
inputs:
  size: {type: integer, required: true}
  fast: {type: boolean, default: false}
  zones: {type: list, default: [north]}
run: scale {{ .size }} {{ .fast }} {{ .zones | join('+') }}
"""


def test_parameters_are_converted_to_their_declared_types(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "scale.yaml").write_text(INPUTS)
    (here / "with.yaml").write_text("fast: true\nzones: [a, b]\n")
    (here / "with.json").write_text('{"fast": true, "zones": "a,b"}')
    for file in ("with.yaml", "with.json"):
        assert execute(["plan", "scale.yaml", "--with", "size=3", "--with-file", file]) == 0
        assert "$ scale 3 true a+b" in capsys.readouterr().out


def test_every_invalid_input_is_reported_at_its_declaration(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "scale.yaml").write_text(INPUTS)
    assert execute(["plan", "scale.yaml", "--with", "fast=maybe", "--with", "sise=3"]) == 2
    err = capsys.readouterr().err
    assert "scale.yaml:4:3: error: with.size: the input 'size' is required (provide an integer)" in err
    assert "scale.yaml:5:3: error: with.fast: the input 'fast' must be true or false, not the string 'maybe'" in err
    assert "with.sise: there is no input 'sise' (did you mean 'size'?)" in err
    assert execute(["plan", "scale.yaml", "-o", "json"]) == 2
    assert [finding["path"] for finding in json.loads(capsys.readouterr().out)["findings"]] == ["with.size"]


def test_lint_reports_required_inputs_and_invalid_defaults(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "scale.yaml").write_text(INPUTS)
    assert execute(["lint", "scale.yaml"]) == 0
    assert "needs parameters size" in capsys.readouterr().err
    (here / "scale.yaml").write_text(INPUTS.replace("default: false", "default: maybe"))
    assert execute(["lint", "scale.yaml"]) == 2
    assert "scale.yaml:5:34: error: inputs.fast.default:" in capsys.readouterr().out


def test_rejected_plan_names_the_file_and_line(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["plan", "build.yaml"]) == 2
    assert "build.yaml:4:" in capsys.readouterr().err
    assert execute(["plan", "build.yaml", "-o", "yaml"]) == 2
    refused = yaml.safe_load(capsys.readouterr().out)
    assert refused["plan"] is None
    assert refused["findings"][-1]["severity"] == "error"


def test_actions_are_found_among_unrelated_yaml_and_json_files(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    actions = here / "actions"
    (actions / "docker-compose.yml").write_text("name: x\nservices: {a: !x {image: b}}\n")
    (actions / "package.json").write_text('{"name": "Clone Repo", "version": "1.0.0"}')
    (actions / "list.yaml").write_text("[1, 2]\n")
    (actions / "latin.yaml").write_bytes(b"name: \xe9\n")
    (actions / ".github").mkdir()
    (actions / ".github" / "ci.yaml").write_text("name: Clone Repo\nrun: hidden\n")
    assert execute(["plan", "build.yaml", "--actions", "actions"]) == 0
    found = capsys.readouterr()
    assert "$ git clone git@x:a.git" in found.out
    assert "ignored" not in found.err
    (here / "build.yaml").write_text("name: Build\nuses: {main: [{dep: Clone}]}\n")
    assert execute(["plan", "build.yaml", "--actions", "actions"]) == 2
    assert "ignored actions/docker-compose.yml: line 2" in capsys.readouterr().err


def test_lint_and_plan_mention_the_default_image(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "first.yaml").write_text("name: First\nrun: echo hello\n")
    assert execute(["lint", "first.yaml"]) == 0
    assert "First: ok; no image is named: it runs in the masters' default_image" in capsys.readouterr().err
    assert execute(["plan", "first.yaml"]) == 0
    assert "echo hello — c1 [alpine:3]" in capsys.readouterr().out


def test_a_step_whose_condition_is_false_is_shown_as_skipped(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "a.yaml").write_text("name: A\nuses: {m: [{run: make}, {run: push, when: .push}]}\nwith: {push: false}\n")
    assert execute(["plan", "a.yaml"]) == 0
    assert "push — c1 [alpine:3] — skipped: its condition is false: .push" in capsys.readouterr().out


def test_an_action_may_have_a_slash_in_its_name(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "actions" / "build.yaml").write_text("name: team/build\nrun: make\n")
    assert execute(["plan", "team/build", "--actions", "actions"]) == 0
    assert "$ make" in capsys.readouterr().out


def test_an_action_with_a_slash_is_run_by_its_name(pistage: Pistage, master: FakeMaster) -> None:
    assert pistage("run", "--detach", "team/build") == 0
    assert master.requests[-1] == ("POST", "/runs", {"action": "team/build"})


def test_missing_file_or_unknown_action_exits_with_5(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for target in ("missing.yaml", "dir/missing", "No Such Action"):
        assert execute(["plan", target]) == 5
        assert target in capsys.readouterr().err


def test_a_file_named_without_its_suffix_is_suggested(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "night.yaml").write_text("name: Night\nrun: make\n")
    assert execute(["plan", "night"]) == 5
    assert "did you mean the file night.yaml?" in capsys.readouterr().err


def test_binary_file_is_rejected(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "binary.yaml").write_bytes(b"\xff\xfe\x00")
    assert execute(["lint", "binary.yaml"]) == 2
    assert "not UTF-8" in capsys.readouterr().err


def test_plan_is_delegated_to_a_configured_server(
    here: Path, pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    master.plan["tasks"] = [task("main", step("1", "one") | {"command": None, "entrypoint": None})]
    assert pistage("plan", "build.yaml", "--from", "main") == 0
    assert master.requests[-1][1:] == ("/plan", {"definition": BUILD, "start_node": "main"})
    assert "entrypoint of the image" in capsys.readouterr().out


def test_action_put_uses_the_name_in_the_file(here: Path, pistage: Pistage, master: FakeMaster) -> None:
    assert pistage("action", "put", "actions/clone.yaml") == 0
    assert master.requests[-1] == ("PUT", "/actions/Clone Repo", CLONE)
    assert pistage("action", "put", "wrong.yaml", "actions/clone.yaml") == 0
    (here / "nameless.yaml").write_text("image: a\nrun: b\n")
    assert pistage("action", "put", "nameless.yaml") == 2


def test_diagnostics_are_printed_once_followed_by_their_count(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["plan", "wrong.yaml"]) == 2
    first, last = capsys.readouterr().err.splitlines()
    assert first.startswith("wrong.yaml:4:")
    assert last == "error: wrong.yaml was refused: 1 error"


def test_rejection_message_names_a_pipeline_from_stdin() -> None:
    assert findings.verdict([{"severity": "error"}], "-") == "the pipeline from stdin was refused: 1 error"


def test_lint_with_name_output_prints_errors_to_stderr(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["lint", "wrong.yaml", "-o", "name"]) == 2
    out, err = capsys.readouterr()
    assert out == "Wrong\n"
    assert err.startswith("wrong.yaml:4:")


@pytest.mark.parametrize(
    ("name", "text", "told"),
    [
        ("p.yaml", "a: [\n", "p.yaml:2:1: not valid YAML: "),
        ("p.json", '{"a": }', "p.json:1:7: not valid JSON: "),
        ("p.json", "", "p.json: the file is empty"),
        ("p.yaml", "a: 1\na: 2\n", "p.yaml:2:1: the key 'a' "),
        ("p.yaml", "- a\n", "p.yaml: expected a mapping of names to values"),
    ],
)
def test_invalid_parameter_file_is_reported_on_one_line(
    here: Path, capsys: pytest.CaptureFixture[str], name: str, text: str, told: str
) -> None:
    (here / name).write_text(text)
    assert execute(["plan", "build.yaml", "--with-file", name]) == 2
    assert capsys.readouterr().err.splitlines()[0].startswith(f"error: --with-file {told}")


def test_directory_is_not_accepted_as_a_pipeline_file(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for target in ("./actions", "."):
        assert execute(["plan", target]) == 5
        assert f"{target} is a directory" in capsys.readouterr().err


def test_plan_shows_conditions_timeouts_and_retries(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    common = {"command": None, "entrypoint": None}
    tidy = step("1", "tidy") | common | {"when": "always", "timeout_s": 90.0, "retries": 2}
    plain = step("2", "plain") | common | {"when": "success", "timeout_s": None, "retries": 0}
    terms = {"when": "failure", "timeout_s": 3600.0, "retry": {"limits": {"failure": 1, "lost": 3}}}
    master.plan["tasks"] = [task("main", tidy, plain) | terms]
    assert pistage("plan", "Some Action") == 0
    out = capsys.readouterr().out.splitlines()
    assert "task main (when failure, timeout 1h00m, retry 1)" in out
    assert "  1. tidy — c1 [alpine] (when always, timeout 1m30s, retry 2)" in out
    assert "  2. plain — c1 [alpine]" in out


def test_lint_asks_a_configured_cluster_for_its_actions(
    here: Path, pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    (here / "uses.yaml").write_text("name: Uses\nuses: {main: [{dep: Clone Repo}]}\n")
    assert execute(["lint", "uses.yaml", "--server", ""]) == 0
    assert "the action 'Clone Repo' was not found" in capsys.readouterr().out
    master.action = CLONE
    assert pistage("lint", "uses.yaml") == 0
    printed = capsys.readouterr()
    assert "not found" not in printed.out + printed.err
    assert "'repo'" in printed.out + printed.err or "parameters repo" in printed.err, "it is read, too"


def test_lint_warns_if_it_cannot_fetch_the_cluster_actions(
    here: Path, pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    master.refusal = PistageError(Code.UNAUTHENTICATED, "no valid token")
    (here / "uses.yaml").write_text("name: Uses\nuses: {main: [{dep: One}, {dep: Two}]}\n")
    assert pistage("lint", "uses.yaml") == 0
    printed = capsys.readouterr()
    assert printed.err.count("cannot fetch the cluster's actions: no valid token") == 1
    assert "the action 'Two' was not found" in printed.out


@pytest.mark.parametrize(("name", "encoding"), [("given", "utf-8"), ("given.json", "utf-8-sig"), ("given", "utf-16")])
def test_json_parameter_file_is_read_with_any_name_and_encoding(
    here: Path, capsys: pytest.CaptureFixture[str], name: str, encoding: str
) -> None:
    (here / "say.yaml").write_text("name: Say\ninputs: {a: {}, b: {default: kept}}\nrun: say {{ .a }} {{ .b }}\n")
    (here / name).write_text('{"a": "\\ud83d\\ude80", "b": null}', encoding=encoding)
    assert execute(["plan", "say.yaml", "--with-file", name]) == 0
    assert "$ say 🚀 kept" in capsys.readouterr().out
