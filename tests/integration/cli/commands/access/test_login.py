"""Tests of `pistage login` and `logout` against a real master, and of when commands use the saved token."""

import asyncio
import json
import os
import stat
import webbrowser
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from pistage.cli.arguments import options
from pistage.cli.commands.access import login
from pistage.cli.process.background import run_service_in_thread
from pistage.cli.root import execute
from pistage.config.layers import read_token
from pistage.config.saved_tokens import SavedLogin, read_logins, write_logins
from pistage.core import limits
from pistage.errors import PistageError
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.cli.fake_master import Pistage
from tests.support.master.api.browsers import a_browser, log_in
from tests.support.master.fakes import Api, a_master
from tests.support.master.passwords import PASSWORD, a_person, an_invitation
from tests.support.master.users import a_project, a_user

ONE = SavedLogin(["https://one-a", "https://one-b"], "AUTHORITY", "ada", "1", "token-of-one")
TWO = SavedLogin(["https://two"], "", "ada", "2", "token-of-two")


@dataclass
class MasterBeside:
    """A master that runs in a background thread, because CLI commands need the main thread."""

    api: Api
    loop: asyncio.AbstractEventLoop

    def do(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(120)

    def token_ids(self) -> set[str]:
        return {token.id for token in list(self.api.master.context.directory.tokens.values())}


@asynccontextmanager
async def serving(data_dir: Path, **settings: Any) -> AsyncIterator[MasterBeside]:
    async with a_master(data_dir, **settings) as api:
        yield MasterBeside(api, asyncio.get_running_loop())


@pytest.fixture
def real(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MasterBeside]:
    monkeypatch.setattr(limits, "LOGIN_REFUSAL_S", 0.0)
    with run_service_in_thread(serving(tmp_path / "master"), when_failed=lambda _: None) as made:
        yield made


@pytest.fixture
def typed(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Return a function that sets the text that `login` reads from standard input."""
    return lambda text: monkeypatch.setattr(login, "read_text", lambda _: text)


def whoami(capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    capsys.readouterr()
    assert execute(["whoami", "-o", "json"]) == 0
    return dict(json.loads(capsys.readouterr().out))


def test_invited_user_logs_in_starts_a_run_and_logs_out(
    real: MasterBeside, typed: Callable[[str], None], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    real.do(a_user(real.api, "ada", default="editor"))
    link = f"{real.api.url}/login#{real.do(an_invitation(real.api, 'ada'))}"
    typed("short\n")
    assert execute(["login", link]) == 2
    typed(f"{PASSWORD}\n")
    assert execute(["login", link]) == 0
    (kept,) = read_logins(options.logins_file())
    said = capsys.readouterr()
    assert f"logged in to {real.api.url} as ada, for all your projects, until 20" in said.err
    assert kept.token not in said.err + said.out
    assert stat.S_IMODE(options.logins_file().stat().st_mode) == 0o600
    assert [file.name for file in options.logins_file().parent.iterdir()] == ["logins.json"]
    (tmp_path / "hello.yaml").write_text("name: Hello\nrun: echo hello\n")
    assert execute(["run", "--detach", str(tmp_path / "hello.yaml")]) == 0
    assert real.do(real.api.call("GET", "/api/v1/runs"))[1]["items"][0]["owner"] == "ada"
    assert execute(["logout"]) == 0
    assert (read_logins(options.logins_file()), kept.token_id in real.token_ids()) == ([], False)
    assert execute(["logout"]) == 0
    assert execute(["ps", "--server", real.api.url]) == 4
    assert "pistage login" in capsys.readouterr().err


def test_password_login_replaces_the_previous_login(
    real: MasterBeside, typed: Callable[[str], None], capsys: pytest.CaptureFixture[str]
) -> None:
    real.do(a_project(real.api, "data"))
    real.do(a_person(real.api, "ada", default="viewer", data="editor"))
    options.user_config_file().parent.mkdir(parents=True)
    options.user_config_file().write_text(text := f"# mine\nserver: {real.api.url}/\ntoken: an-old-one\n")
    typed("wrong\n")
    assert execute(["login", "--user", "ada"]) == 4
    typed(f"{PASSWORD}\r\n")
    assert execute(["login", "--user", "ada"]) == 0
    (first,) = read_logins(options.logins_file())
    assert [one["name"] for one in whoami(capsys)["projects"]] == ["default", "data"]
    assert execute(["login", "--user", "ada", "--project", "data"]) == 0
    assert [one["name"] for one in whoami(capsys)["projects"]] == ["data"]
    assert (len(read_logins(options.logins_file())), first.token_id in real.token_ids()) == (1, False)
    assert options.user_config_file().read_text() == text
    assert execute(["logout"]) == 0  # a token for a single project can also revoke itself


def test_data_dir_is_named_as_the_reason_that_a_login_is_not_used(
    real: MasterBeside,
    typed: Callable[[str], None],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    real.do(a_person(real.api, "ada", default="viewer"))
    monkeypatch.setenv("PISTAGE_DATA_DIR", str(tmp_path / "empty"))
    typed(f"{PASSWORD}\n")
    reason = "saved logins are ignored, because data_dir (environment PISTAGE_DATA_DIR) selects a local cluster"
    assert execute(["login", "--server", real.api.url, "--user", "ada"]) == 0
    assert f"{reason}; add --server {real.api.url}" in capsys.readouterr().err
    assert execute(["whoami"]) == 7
    assert reason in capsys.readouterr().err
    assert execute(["whoami", "--server", real.api.url]) == 0


def test_ca_certificate_is_saved_with_the_token(
    typed: Callable[[str], None], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    make_key_file(tmp_path / "key")
    service = serving(tmp_path / "master", tls="on", cluster_key_file=tmp_path / "key")
    with run_service_in_thread(service, when_failed=lambda _: None) as real:
        real.do(a_person(real.api, "ada"))
        (authority := tmp_path / "authority.pem").write_text(real.api.master.context.authority)
        typed(PASSWORD)
        assert execute(["login", "--server", real.api.url, "--tls-ca", str(authority), "--user", "ada"]) == 0
        authority.unlink()
        assert execute(["login", "--user", "ada"]) == 0
        assert (real.api.url[:6], whoami(capsys)["owner"]) == ("https:", "ada")
        assert execute(["logout"]) == 0


def test_browser_login_waits_for_confirmation(
    real: MasterBeside, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def confirm(url: str) -> bool:
        async with a_browser(real.api.url) as browser:
            await log_in(browser, user="ada", password=PASSWORD)
            code = url.removeprefix(f"{real.api.url}/device?code=")
            return (await browser.call("POST", f"/api/v1/device-logins/{code}/confirm"))[0] == 204

    assert execute(["login", "--server", real.api.url]) == 2
    assert "pistage user add" in capsys.readouterr().err
    real.do(a_person(real.api, "ada"))
    monkeypatch.setattr(webbrowser, "open", lambda url: real.do(confirm(url)))
    monkeypatch.setenv("PISTAGE_TOKEN", "another")
    assert execute(["login", "--server", real.api.url, "--browser"]) == 0
    assert "commands use another token, from environment PISTAGE_TOKEN" in capsys.readouterr().err
    monkeypatch.delenv("PISTAGE_TOKEN")
    assert whoami(capsys)["owner"] == "ada"


def test_failed_login_explains_the_reason(pistage: Pistage, capsys: pytest.CaptureFixture[str]) -> None:
    for words, code, said in (
        (["--server", ""], 2, "pistage login --server URL"),
        (["ada"], 2, "expected an invitation link"),
        (["http://127.0.0.1/login#CODE", "--user", "ada"], 2, "--user cannot be used with an invitation link"),
        ([], 5, "does not support user accounts"),  # the fake master acts as an earlier release
    ):
        assert pistage("login", *words) == code
        assert said in capsys.readouterr().err


def test_logout_discards_a_token_that_it_cannot_revoke(pistage: Pistage, capsys: pytest.CaptureFixture[str]) -> None:
    write_logins(options.logins_file(), [TWO, SavedLogin([os.environ["PISTAGE_SERVER"]], "", "ada", "1f", "token")])
    assert pistage("logout") != 0
    assert "pistage token rm 1f" in capsys.readouterr().err
    assert read_logins(options.logins_file()) == [TWO]


@pytest.mark.parametrize(
    ("flags", "servers", "token", "tls_ca"),
    [
        ({}, ONE.servers, ONE.token, "AUTHORITY"),
        ({"server": "https://one-b/"}, ["https://one-b/"], ONE.token, "AUTHORITY"),
        ({"server": "https://two"}, TWO.servers, TWO.token, ""),
        ({"server": "http://two"}, ["http://two"], None, ""),
        ({"server": "https://two/other"}, ["https://two/other"], None, ""),
        ({"server": "https://one-a,https://two"}, ["https://one-a", "https://two"], None, ""),
        ({"token": "mine"}, ONE.servers, "mine", "AUTHORITY"),
        ({"data_dir": "/srv/dev"}, [], None, ""),
        ({"server": ""}, [], None, ""),
    ],
)
def test_saved_token_is_sent_only_to_the_masters_that_issued_it(
    flags: dict[str, str], servers: list[str], token: str | None, tls_ca: str
) -> None:
    write_logins(options.logins_file(), [ONE, TWO])
    settings = options.load_client(None, flags).settings
    assert (list(settings.server), read_token(settings), settings.tls_ca) == (servers, token, tls_ca)


def test_saved_login_is_ignored_by_dev_and_explicit_config_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_logins(options.logins_file(), [TWO])
    (tmp_path / "script.yaml").write_text("server: https://two\ntoken: of-the-script\n")
    assert options.load_client(tmp_path / "script.yaml", {}).settings.token == "of-the-script"
    tokens = []

    async def dev(home: object, config: Any, *others: object, **named: object) -> None:
        tokens.append(read_token(config.settings))

    monkeypatch.setattr("pistage.cli.commands.cluster.dev._dev", dev)
    monkeypatch.setattr("pistage.cli.commands.cluster.dev.start_logging", lambda *_, **__: None)
    assert (execute(["dev", "--listen", "127.0.0.1:0"]), tokens) == (0, [None])


@pytest.mark.parametrize(
    "text",
    [
        *("", "{}x", "5", "[1]", '[{"token": "secret"}]'),
        *(json.dumps([TWO._asdict() | one]) for one in ({"servers": []}, {"token": "\ud800"}, {"token_id": "\ud800"})),
        pytest.param("[" * 100_000, id="deep"),
    ],
)
def test_damaged_logins_file_error_shows_the_path_but_not_the_content(text: str) -> None:
    write_logins(options.logins_file(), [])
    options.logins_file().write_text(text)
    with pytest.raises(PistageError, match=r"^\S+logins.json is damaged \(remove it, and run `pistage login` again\)$"):
        options.load_client(None, {})
