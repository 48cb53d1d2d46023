"""Tests of the `pistage registry` commands, which store logins for container registries, against a fake master.

Passwords come from a prompt or stdin and are never shown.
"""

import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from aiohttp import web

from tests.support.cli.fake_master import FakeMaster, Pistage

SHOWN = {"name": "ghcr.io", "username": "ada", "owner": "cluster", "at": "2024-01-01T00:00:00.000Z", "untrusted": False}
PUSH = {"name": "push:ghcr.io", "actions": [], "agents": [], "untrusted": False}
PUSH |= {"repositories": ["shop"], "branches": ["main"], "tags": []}
PASSWORD = "correct horse battery staple"


class KeepingMaster(FakeMaster):
    """A fake master with the registry login routes."""

    async def handle(self, request: web.Request) -> web.StreamResponse:
        path = request.path.removeprefix("/api/v1")
        match request.method, path.strip("/").split("/"):
            case "GET", ["registries"]:
                other = {"name": "quay.io", "username": None, "untrusted": True}
                return web.json_response({"items": [SHOWN, SHOWN | other], "next": None})
            case "PUT", ["registries", name]:
                body = json.loads(await request.text())
                self.requests.append(("PUT", path, body))
                return web.json_response(SHOWN | {"name": name, "untrusted": body.get("untrusted", False)})
            case "GET", ["secrets"]:
                return web.json_response({"items": [PUSH | {"name": "token"}, PUSH], "next": None})
            case "PUT", ["secrets", _]:
                self.requests.append(("PUT", path, json.loads(await request.text())))
                return web.json_response(PUSH)
            case "DELETE", ["registries" | "secrets", _]:
                self.requests.append(("DELETE", path, ""))
                return web.Response(status=204)
        return await super().handle(request)


@pytest.fixture
def new_master() -> KeepingMaster:
    return KeepingMaster()


@pytest.fixture
def standard_input(tmp_path: Path) -> Iterator[Callable[[str], None]]:
    """Yield a function that replaces the standard input of this process with a string."""
    before = os.dup(0)

    def become(text: str) -> None:
        (tmp_path / "input").write_text(text)
        file = os.open(tmp_path / "input", os.O_RDONLY)
        os.dup2(file, 0)
        os.close(file)

    yield become
    os.dup2(before, 0)
    os.close(before)


def test_logins_are_listed(pistage: Pistage, master: KeepingMaster, capsys: pytest.CaptureFixture[str]) -> None:
    assert pistage("registry", "ls") == 0
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert [line[:2] for line in lines] == [["REGISTRY", "USER"], ["ghcr.io", "ada"], ["quay.io", "?"]]
    assert lines[2][-3:] == ["untrusted", "ones", "too"]
    assert pistage("registry", "ls", "-o", "name") == 0
    assert capsys.readouterr().out == "ghcr.io\nquay.io\n"


@pytest.mark.parametrize(
    ("given", "password"),
    [(PASSWORD + "\n", PASSWORD), (PASSWORD, PASSWORD), ('{\n"key": "a"\n}\n', '{\n"key": "a"\n}\n')],
)
def test_a_password_comes_from_standard_input(
    pistage: Pistage,
    master: KeepingMaster,
    standard_input: Callable[[str], None],
    capsys: pytest.CaptureFixture[str],
    *,
    given: str,
    password: str,
) -> None:
    standard_input(given)
    assert pistage("registry", "login", "GHCR.io", "-u", "ada", "--untrusted") == 0
    body = {"username": "ada", "password": password, "untrusted": True}
    assert master.requests[-1] == ("PUT", "/registries/ghcr.io", body)
    told = "".join(capsys.readouterr())
    assert "ghcr.io: images are pulled as ada, for every run, untrusted ones too" in told
    assert password not in told


def test_login_for_pushes_is_a_secret_of_its_own(
    pistage: Pistage, master: KeepingMaster, standard_input: Callable[[str], None], capsys: pytest.CaptureFixture[str]
) -> None:
    standard_input(PASSWORD)
    assert pistage("registry", "login", "GHCR.io", "-u", "ada", "--push", "--repo", "shop", "--branch", "main") == 0
    body = {"value": f"ada:{PASSWORD}", "repositories": ["shop"], "branches": ["main"]}
    assert master.requests == [("PUT", "/secrets/push:ghcr.io", body)]
    assert PASSWORD not in "".join(capsys.readouterr())
    assert pistage("registry", "ls") == 0
    assert capsys.readouterr().err == "ghcr.io: builds push with a stored login, for runs of shop (branch main)\n"
    assert pistage("registry", "logout", "ghcr.io", "--push") == 0
    assert master.requests[1:] == [("DELETE", "/secrets/push:ghcr.io", "")]


def test_login_prompts_for_user_and_password_on_a_terminal(
    pistage: Pistage, master: KeepingMaster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    asked: list[str] = []
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("sys.stdin.readline", lambda: "ada\n", raising=False)
    monkeypatch.setattr("getpass.getpass", lambda prompt: asked.append(prompt) or PASSWORD)
    assert pistage("registry", "login", "https://index.docker.io/v1/") == 0
    body = {"username": "ada", "password": PASSWORD}
    assert master.requests[-1] == ("PUT", "/registries/docker.io", body)
    assert asked == ["Password of ada at docker.io: "]
    assert "User at docker.io: " in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "given", "told"),
    [
        (("https://ghcr.io", "-u", "ada"), PASSWORD, "write ghcr.io"),
        (("ghcr.io/team", "-u", "ada"), PASSWORD, "write ghcr.io"),
        (("ghcr.io",), PASSWORD, "pass it with -u"),
        (("ghcr.io", "-u", "ada:hunter2"), PASSWORD, "give the password separately"),
        (("ghcr.io", "-u", "ada", "--push", "--untrusted"), PASSWORD, "cannot be used with --push"),
        (("ghcr.io", "-u", "ada", "--repo", "shop"), PASSWORD, "need --push"),
        (("ghcr.io", "-u", "ada"), "\n", "the password is empty"),
        (("ghcr.io", "-u", "ada", "hunter2"), PASSWORD, "argument"),
    ],
)
def test_a_wrong_login_is_refused_before_anything_is_sent(
    pistage: Pistage,
    master: KeepingMaster,
    standard_input: Callable[[str], None],
    capsys: pytest.CaptureFixture[str],
    *,
    words: tuple[str, ...],
    given: str,
    told: str,
) -> None:
    standard_input(given)
    assert pistage("registry", "login", *words) != 0
    assert told in capsys.readouterr().err and master.requests == []


def test_logout_removes_stored_logins(
    pistage: Pistage, master: KeepingMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("registry", "logout", "hub.docker.com", "localhost:5000") == 0
    assert [path for _, path, _ in master.requests] == ["/registries/docker.io", "/registries/localhost:5000"]
    assert "docker.io: credentials removed" in capsys.readouterr().err
