"""Tests of `pistage action accept`, with which an admin marks an action (a reusable pipeline) as reviewed.

The command must accept exactly the text that it displayed. The master is fake.
"""

import io
import json

import pytest
from aiohttp import web

from tests.support.cli.fake_master import FakeMaster, Pistage

SHA256 = "ab" * 32
ACCEPTANCE = ("POST", "/actions/Lint/accept", {"sha256": SHA256})


class AcceptingMaster(FakeMaster):
    """A fake master with an action that has not been accepted."""

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if request.path == "/api/v1/actions/Lint":
            text = "run: evil \x1b[2K\rrun: good\n"
            return web.json_response({"version": 2, "sha256": SHA256, "is_accepted": False, "text": text})
        if request.path == "/api/v1/actions/Lint/accept":
            self.requests.append(("POST", "/actions/Lint/accept", json.loads(await request.text())))
            return web.Response(status=204)
        return await super().handle(request)


class Keyboard(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def new_master() -> AcceptingMaster:
    return AcceptingMaster()


@pytest.mark.parametrize(("kind", "typed", "code"), [(Keyboard, "y", 0), (Keyboard, "", 2), (io.StringIO, "y", 2)])
def test_control_characters_are_shown_before_acceptance(
    pistage: Pistage,
    master: FakeMaster,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    *,
    kind: type[io.StringIO],
    typed: str,
    code: int,
) -> None:
    monkeypatch.setattr("sys.stdin", kind(f"{typed}\n"))
    assert pistage("action", "accept", "Lint") == code
    printed = capsys.readouterr()
    assert r"run: evil \x1b[2K\rrun: good" in printed.out
    assert (ACCEPTANCE in master.requests, f"--sha256 {SHA256}" in printed.err) == (not code, bool(code))


def test_action_can_be_accepted_by_its_hash(pistage: Pistage, master: FakeMaster) -> None:
    assert pistage("action", "accept", "Lint", "--sha256", SHA256) == 0
    assert master.requests[-1] == ACCEPTANCE
