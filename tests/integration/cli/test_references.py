"""Tests of short run references in the CLI, against a real master.

A unique suffix of a name selects a run. Read-only commands also accept a pipeline name for its newest run.
"""

import io
import json

import pytest

from pistage.cli.root import execute
from pistage.cli.screen import terminal
from tests.support.cli.served_master import Served, Verb, served, verb  # noqa: F401 - fixtures


@pytest.fixture
def call(served: Served, verb: Verb) -> Verb:  # noqa: F811
    for name in ("Orders", "Orders", "shop", "shop/prices/CI", "shop/prices/CI", "shop/cart/CI"):
        served.do(served.api.submit(f"name: {name}\nimage: busybox\nrun: echo\n"))
    return verb


@pytest.mark.parametrize(
    ("reference", "meant"),
    [
        ("Orders", "Orders#2"),
        ("CI#2", "shop/prices/CI#2"),
        ("cart/CI#1", "shop/cart/CI#1"),
        ("cart/CI", "shop/cart/CI#1"),
    ],
)
@pytest.mark.parametrize("command", ["show", "why"])
def test_a_short_name_finds_its_run(call: Verb, command: str, reference: str, meant: str) -> None:
    run = json.loads(call(f"{command} {reference} --json").out)
    assert f"{run['name']}#{run['number']}" == meant


def test_logs_of_a_pipeline_name_reports_which_run_it_selected(call: Verb) -> None:
    said = call("logs Orders")
    assert (said.code, said.err) == (0, "note: using the newest run, Orders#2\n")
    assert "no task 'nothing'" in call("logs CI#2/nothing").err


@pytest.mark.parametrize("line", ["cancel Orders", "retry Orders", "priority Orders 5", "pin Orders", "rm Orders"])
def test_modifying_command_does_not_select_the_newest_run(call: Verb, line: str) -> None:
    said = call(line)
    assert said.code == 5 and "the newest run is Orders#2" in said.err


@pytest.mark.parametrize("line", ["cancel {}", "retry {}", "approve {}", "resume {}", "unpin {}", "rm {}"])
def test_non_interactive_command_needs_the_full_name_to_change_a_run(call: Verb, line: str) -> None:
    said = call(line.format("CI#2"))
    assert said.code == 5 and "did you mean shop/prices/CI#2?" in said.err


@pytest.mark.parametrize(("answer", "code", "state"), [("y\n", 0, "cancelled"), ("\n", 5, "queued")])
def test_modifying_a_run_by_short_name_asks_for_confirmation(
    call: Verb, monkeypatch: pytest.MonkeyPatch, answer: str, code: int, state: str
) -> None:
    monkeypatch.setattr(terminal, "is_interactive", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    said = call("cancel CI#2")
    assert said.code == code and said.err.startswith("Do you mean shop/prices/CI#2? [y/N] ")
    assert json.loads(call("show shop/prices/CI#2 --json").out)["state"] == state


def test_number_inside_a_pipeline_name_is_not_read_as_a_run_number(
    served: Served,  # noqa: F811
    verb: Verb,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    served.do(served.api.submit("name: Bug#1/Check\nimage: busybox\nrun: echo\n"))
    monkeypatch.setattr(terminal, "is_interactive", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    said = verb("cancel Bug#1/Check")
    assert said.code == 5 and "the newest run is Bug#1/Check#1" in said.err


def test_read_only_command_prints_the_full_run_name(call: Verb) -> None:
    assert call("logs CI#2").err == "note: using shop/prices/CI#2\n"


def test_an_ambiguous_name_lists_the_candidates(call: Verb) -> None:
    said = call("logs CI#1")
    assert said.code == 5 and "use one of shop/cart/CI#1, shop/prices/CI#1" in said.err


@pytest.mark.parametrize("line", ["logs shop/prices/CI#9", "logs I#2", "logs %#2", "logs CI#2 --project other"])
def test_unmatched_reference_is_not_found(call: Verb, line: str) -> None:
    assert call("project add other").code == 0
    said = call(line)
    assert said.code == 5 and " lists the runs of project " in said.err


@pytest.mark.parametrize("name", ["approve", "show", "cancel"])
def test_empty_run_name_is_reported_as_empty(call: Verb, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert call("ps").code == 0
    assert execute([name, ""]) == 5 and "the name of the run is empty" in capsys.readouterr().err
