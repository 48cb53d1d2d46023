"""Tests of `pistage open`, which opens the web console in a browser, against a fake master.

They cover the login link that it prints, and when it starts a browser.
"""

import webbrowser
from typing import Any

import pytest
from aiohttp import web

from pistage.cli.commands.open import has_display, is_unknown_to_browsers
from pistage.cli.root import execute
from tests.support.cli.fake_master import FakeMaster, Pistage


class MasterWithLinks(FakeMaster):
    has_console = True

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if not self.has_console or request.path != "/api/v1/session/links":
            return await super().handle(request)
        path = (await request.json())["path"]
        return web.json_response({"url": f"http://behind-a-proxy/login#CODE{path}", "expires_at": None}, status=201)


@pytest.fixture
def new_master() -> FakeMaster:
    return MasterWithLinks()


@pytest.fixture(autouse=True)
def opened(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace the browser, and return the list of URLs that it is asked to open."""
    addresses: list[str] = []
    for name in ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(webbrowser, "open", lambda url: addresses.append(url) or len(addresses) == 1)
    return addresses


@pytest.mark.parametrize(
    ("what", "page"),
    [
        ([], ""),
        (["demo#1"], "/runs/01hq"),
        (["demo#1/a"], "/runs/01hq?task=a"),
        (["--project", "data"], "/?project=data"),
        (["demo#1/a", "--project", "data"], "/runs/01hq?task=a&project=data"),
    ],
)
def test_login_link_uses_the_configured_master_and_requested_page(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], what: list[str], page: str
) -> None:
    assert pistage("open", *what) == 0
    assert capsys.readouterr().out == f"{master.url}/login#CODE{page}\n"


def test_a_browser_is_started_where_there_is_a_display_or_on_request(
    pistage: Pistage, monkeypatch: pytest.MonkeyPatch, opened: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("open") == 0
    assert opened == []
    assert pistage("open", "--browser") == 0
    assert len(opened) == 1
    monkeypatch.setenv("DISPLAY", ":0")
    assert pistage("open", "--no-browser") == 0
    assert len(opened) == 1
    assert "could not start a browser" not in capsys.readouterr().err
    assert pistage("open") == 0
    assert "could not start a browser" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("environ", "platform", "is_shown"),
    [
        ({}, "linux", False),
        ({"DISPLAY": ""}, "linux", False),
        ({"WAYLAND_DISPLAY": "wayland-0"}, "linux", True),
        ({"BROWSER": "firefox"}, "linux", True),
        ({}, "darwin", True),
        ({}, "win32", True),
        ({"SSH_CONNECTION": "a"}, "darwin", False),
    ],
)
def test_display_is_detected_from_the_environment(environ: dict[str, Any], platform: str, is_shown: bool) -> None:
    assert has_display(environ, platform) is is_shown


def test_open_reports_masters_without_a_console(
    master: FakeMaster, pistage: Pistage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert isinstance(master, MasterWithLinks)
    master.has_console = False
    assert pistage("open") == 5
    assert "these masters have no web console" in capsys.readouterr().err


def test_open_without_a_running_cluster_suggests_dev(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["open"]) == 7
    assert "pistage dev" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("url", "tls_ca", "is_unknown"),
    [("https://a/login", "MII", True), ("https://a/login", "", False), ("http://a/login", "MII", False)],
)
def test_custom_ca_is_flagged_as_unknown_to_browsers(url: str, tls_ca: str, is_unknown: bool) -> None:
    assert is_unknown_to_browsers(url, tls_ca) is is_unknown
