"""Tests of the `pistage notification` commands (alias `notice`), against a fake master.

They manage notification channels, the destinations to which the results of runs are sent.
"""

import json
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from tests.support.cli.fake_master import FakeMaster, Pistage

OPS = {
    "name": "ops",
    "url": "https://hooks.example.org/…",
    "on": ["failed", "lost"],
    "pipelines": None,
    "body": "",
    "headers": ["X-Key"],
    "has_secret": True,
    "owner": "cluster",
    "changed_at": "2024-01-01T00:00:00.000Z",
}


class TellingMaster(FakeMaster):
    """A fake master with the notification channel routes."""

    def __init__(self) -> None:
        super().__init__()
        self.tried: dict[str, Any] = {"is_delivered": True, "status": 204, "reason": ""}
        self.notices: list[dict[str, Any]] = []

    def run(self) -> dict[str, Any]:
        return super().run() | {"notices": self.notices}

    async def handle(self, request: web.Request) -> web.StreamResponse:
        path = request.path.removeprefix("/api/v1")
        match request.method, path.strip("/").split("/"):
            case "GET", ["notices"]:
                chat = {"name": "chat", "on": ["succeeded"], "pipelines": ["a", "b"], "has_secret": False}
                return web.json_response({"items": [OPS | chat, OPS, OPS | {"name": "rare", "pipelines": []}]})
            case "PUT", ["notices", name]:
                self.requests.append(("PUT", path, json.loads(await request.text())))
                return web.json_response(OPS | {"name": name})
            case "POST", ["notices", _, "test"]:
                return web.json_response(self.tried)
            case "DELETE", ["notices", _]:
                self.requests.append(("DELETE", path, ""))
                return web.Response(status=204)
        return await super().handle(request)


@pytest.fixture
def new_master() -> TellingMaster:
    return TellingMaster()


def test_channels_are_listed(pistage: Pistage, master: TellingMaster, capsys: pytest.CaptureFixture[str]) -> None:
    assert pistage("notice", "ls") == 0
    assert capsys.readouterr().out.splitlines() == [
        "CHANNEL  URL                          ON           PIPELINES         SIGNED  OWNER    UNTRUSTED  FORMAT",
        "chat     https://hooks.example.org/…  succeeded    a, b              -       cluster  -          json",
        "ops      https://hooks.example.org/…  failed,lost  all               yes     cluster  -          json",
        "rare     https://hooks.example.org/…  failed,lost  only with notify  yes     cluster  -          json",
    ]
    assert pistage("notice", "ls", "-o", "name") == 0
    assert capsys.readouterr().out == "chat\nops\nrare\n"


def test_channel_is_added_with_exactly_the_given_options(
    pistage: Pistage, master: TellingMaster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    url = "https://hooks.example.org/token"
    assert pistage("notice", "add", "ops", url) == 0
    assert master.requests[-1] == ("PUT", "/notices/ops", {"url": url})
    told = capsys.readouterr()
    assert "ops: https://hooks.example.org/… is notified of failed, lost" in told.err
    secret, body = tmp_path / "secret", tmp_path / "body"
    secret.write_text("a secret of tests\n")
    body.write_text('{"a": {{ run.name | tojson }}}\n')
    options = ("--on", "failed", "--on", "always", "--pipeline", "a", "--header", "X-Key: a: b")
    assert pistage("notice", "add", "ops", url, *options, "--secret-file", str(secret), "--body-file", str(body)) == 0
    assert master.requests[-1][2] == {
        "url": url,
        "headers": {"X-Key": "a: b"},
        "on": ["failed", "always"],
        "pipelines": ["a"],
        "body": body.read_text(),
        "secret": "a secret of tests",
    }
    assert "a secret of tests" not in "".join(capsys.readouterr())
    assert pistage("notice", "add", "ops", url, "--when-named") == 0
    assert master.requests[-1][2]["pipelines"] == []


@pytest.mark.parametrize(
    ("options", "told"),
    [
        (("--when-named", "--pipeline", "a"), "cannot be used together"),
        (("--on", "never"), "never"),
        (("--header", "no colon"), "expected NAME:VALUE"),
        (("--secret-file", "/nowhere"), "cannot read /nowhere"),
        (("--secret-file", "/dev/null"), "/dev/null is empty"),
    ],
)
def test_invalid_channel_is_rejected_before_any_request(
    pistage: Pistage, master: TellingMaster, capsys: pytest.CaptureFixture[str], options: tuple[str, ...], told: str
) -> None:
    assert pistage("notice", "add", "ops", "https://a.example", *options) == 2
    assert told in capsys.readouterr().err and master.requests == []


def test_channel_test_exits_with_1_if_delivery_fails(
    pistage: Pistage, master: TellingMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("notice", "test", "ops") == 0
    assert "ops: delivered, HTTP status 204" in capsys.readouterr().err
    master.tried = {"is_delivered": False, "status": 404, "reason": "it answered 404"}
    assert pistage("notice", "test", "ops") == 1
    assert "ops: not delivered: it answered 404" in capsys.readouterr().err


def test_channel_is_removed(pistage: Pistage, master: TellingMaster, capsys: pytest.CaptureFixture[str]) -> None:
    assert pistage("notice", "rm", "a b") == 0
    assert master.requests[-1] == ("DELETE", "/notices/a b", "")
    assert "a b: removed" in capsys.readouterr().err


def test_show_reports_the_delivery_state_of_notifications(
    pistage: Pistage, master: TellingMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    one = {"receiver": "ops", "url": None, "state": "delivered", "tries": 1, "reason": ""}
    master.notices = [
        one,
        one
        | {"receiver": None, "url": "https://a.example/…", "state": "waiting", "tries": 3, "reason": "no\x1b[31m way"},
        one
        | {
            "receiver": "nobody",
            "state": "given_up",
            "tries": 0,
            "reason": "there is no notification channel 'nobody'",
        },
    ]
    assert pistage("show", "demo#1") == 0
    assert capsys.readouterr().out.splitlines()[-3:] == [
        "  notify   ops  delivered after 1 try",
        "  notify   https://a.example/…  waiting after 3 tries: no way",
        "  notify   nobody  given up: there is no notification channel 'nobody'",
    ]
