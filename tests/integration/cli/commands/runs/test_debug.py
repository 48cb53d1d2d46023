"""Tests of the CLI commands for debugging a paused task, against a fake master.

A hold pauses a failed step: `debug` opens a shell in it, and `resume` continues it. `why` and `logs` report that the
task is waiting for a user or for a disconnected agent.
"""

import asyncio
import json
from typing import Any

import pytest
from aiohttp import web

from pistage.cli.commands.runs import debug
from pistage.errors import Code, PistageError
from tests.support.cli.fake_master import AT, FakeMaster, Pistage

RUNNING = {"agent_name": "box", "agent_id": "1", "attempt": 1, "is_accepted": True, "since": AT.format(0)}
OLDER = {"name": "a", "state": "running", "running": RUNNING, "attempts": [{"number": 1, "finished_at": None}]}
AWAY = OLDER | {"running": RUNNING | {"is_connected": False}}
BACK = OLDER | {"running": RUNNING | {"is_connected": True}}
LOST = {"number": 1, "finished_at": AT.format(2), "state": "lost", "reason": "agent box was not heard of for 29 s"}
WAITS = "note: the agent box is not connected; waiting for it (Ctrl-C: do not wait)\n"


class HoldingMaster(FakeMaster):
    """A fake master with the routes that these commands use. It rejects every request for a shell."""

    def __init__(self) -> None:
        super().__init__()
        self.state = "running"
        self.told: list[dict[str, Any]] = [AWAY]  # one task per `why` request; the last one repeats
        self.has_read_events = asyncio.Event()

    async def handle(self, request: web.Request) -> web.StreamResponse:
        match request.path.rpartition("/")[2]:
            case "why":
                task = self.told.pop(0) if len(self.told) > 1 else self.told[0]
                return web.json_response(self.run() | {"tasks": [task]})
            case "events" if "Last-Event-ID" in request.headers:
                self.has_read_events.set()
                await asyncio.Event().wait()
            case "events":  # end the stream, so that the reconnect proves that the events were read
                events = (f"id: 1\nevent: {one['kind']}\ndata: {json.dumps(one)}\n\n" for one in self.events)
                return web.Response(text="".join(events), content_type="text/event-stream")
            case "logs":
                await asyncio.wait_for(self.has_read_events.wait(), 120)
                self.state = "succeeded"
            case "resume":
                return web.json_response(self.run(), status=202)
            case "shells":
                return web.json_response(PistageError(Code.FORBIDDEN, "a shell was asked for").to_problem(), status=403)
        return await super().handle(request)


@pytest.fixture
def new_master(monkeypatch: pytest.MonkeyPatch) -> HoldingMaster:
    monkeypatch.setattr(debug, "_LOOK_EVERY_S", 0.01)
    return HoldingMaster()


@pytest.mark.parametrize(("told", "note"), [([AWAY, AWAY, BACK], WAITS), ([BACK], ""), ([OLDER], "")])
def test_debug_requests_a_shell_once_the_agent_is_connected(
    pistage: Pistage, master: HoldingMaster, capsys: pytest.CaptureFixture[str], told: list[Any], note: str
) -> None:
    master.told = list(told)
    assert pistage("debug", "demo#1/a") == 4
    assert (capsys.readouterr(), len(master.told)) == (("", f"{note}error: a shell was asked for\n"), 1)


@pytest.mark.parametrize(
    ("then", "hint"),
    [
        (
            BACK | {"attempts": [LOST | {"retried_at": AT.format(2)}, {"number": 2}]},
            "the task is retried from its first step; see pistage why 'demo#1'",
        ),
        (
            {"state": "lost", "running": None, "attempts": [LOST | {"retried_at": None}]},
            "pistage retry --failed --hold 30m 'demo#1' reruns it and pauses when a step fails",
        ),
    ],
)
def test_debug_reports_a_lost_attempt_instead_of_opening_a_shell(
    pistage: Pistage, master: HoldingMaster, capsys: pytest.CaptureFixture[str], then: dict[str, Any], hint: str
) -> None:
    master.told = [AWAY, then]
    assert pistage("debug", "demo#1/a") == 7
    error = "error: attempt 1 of demo#1/a has ended: agent box was not heard of for 29 s"
    assert capsys.readouterr().err == f"{WAITS}{error}\nhint: {hint}\n"


def test_debug_waits_for_a_limited_time(
    pistage: Pistage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(debug, "_AGENT_WAIT_S", 0.0)
    assert pistage("debug", "demo#1/a") == 7
    assert capsys.readouterr().err.startswith(f"{WAITS}error: the agent box is not connected\nhint: start the agent")


@pytest.mark.parametrize("verb", ["resume", "why"])
def test_resume_and_why_report_a_disconnected_agent(
    pistage: Pistage, master: HoldingMaster, capsys: pytest.CaptureFixture[str], verb: str
) -> None:
    master.told = [AWAY, BACK]
    for is_away in (True, False):
        assert pistage(verb, "demo#1/a") == 0
        assert ("the agent box is not connected" in "".join(capsys.readouterr())) == is_away


def test_followed_logs_print_hold_and_approval_notes_to_stderr(
    pistage: Pistage, master: HoldingMaster, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    master.events = [
        {"kind": "approval_asked", "task": "b", "reason": "waits", "message": "", "command": "pistage approve b"},
        {"kind": "step_held", "task": "a", "attempt": "at", "number": 1, "reason": "exit code 1"},
    ]
    assert pistage("logs", "-f", "demo#1") == 0
    out, err = capfdbinary.readouterr()
    assert out == b"hello\n"
    assert err.startswith(b"task b: waits\n  to continue: pistage approve b\ntask a: paused: exit code 1\n")
    assert b"pistage resume 'demo#1/a'" in err
