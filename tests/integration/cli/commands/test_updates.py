"""Tests that the commands which update a stored object send only what their options name, against a fake master."""

import shlex
from typing import Any

import pytest
from aiohttp import web

from tests.support.cli.fake_master import FakeMaster, Pistage


class RecordingMaster(FakeMaster):
    """A fake master that records the body of a PUT request, and then refuses it."""

    sent: Any = None

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if request.method == "PUT":
            self.sent = await request.json()
            return web.json_response({"code": "conflict", "detail": "recorded"}, status=409)
        if "/webhooks/" in request.path:
            return web.json_response({"stopped": ""})
        return await super().handle(request)


@pytest.fixture
def new_master() -> RecordingMaster:
    return RecordingMaster()


CRON = {"cron": "@daily"}


@pytest.mark.parametrize(
    ("command", "sent"),
    [
        ("environment set live --branch main", {"branches": ["main"]}),
        ("environment set live --no-approval --any-ref", {"approved_by": [], "branches": []}),
        ("environment set live --no-rule --repo shop", {"repositories": []}),
        ("environment set live --no-approval --approved-by ada", None),
        ("environment set live --no-rule --branch main", None),
        ("webhook add hook act", {"action": "act"}),
        ("webhook add hook act --unset when --unset untrusted", {"action": "act", "when": {}, "untrusted": False}),
        ("webhook add hook act --unset when --when a=b", None),
        ("notification add ops https://a.example", {"url": "https://a.example"}),
        ("notification add ops https://a.example --unset header", {"url": "https://a.example", "headers": {}}),
        ("schedule add job act --cron @daily", {"action": "act", "schedule": CRON}),
        (
            "schedule add job act --cron @daily --unset from --unset with",
            {"action": "act", "start_node": None, "schedule": CRON | {"with": None}},
        ),
        ("repo add git/shop/web", {"forge": "git", "path": "shop/web"}),
        ("repo add git/shop/web --unset poll", {"forge": "git", "path": "shop/web", "poll_s": None}),
    ],
)
def test_a_command_sends_only_what_it_names(pistage: Pistage, master: RecordingMaster, command: str, sent: Any) -> None:
    assert pistage(*shlex.split(command)) != 0
    assert master.sent == sent
