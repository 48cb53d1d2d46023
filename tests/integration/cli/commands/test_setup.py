"""Tests of the CLI commands for setting up an installation of Pistage and checking its configuration.

They cover `config`, `completion` and `version`, and settings that `serve` rejects.
"""

import json
import re
from pathlib import Path

import pytest

from pistage import __version__
from pistage.cli.root import execute


def test_config_shows_values_and_origins_but_not_the_token(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "master.yaml"
    file.write_text("lease: 5s\n")
    monkeypatch.setenv("PISTAGE_TOKEN", "very secret")
    argv = ["config", "--role", "master", "--config", str(file), "--listen", "127.0.0.1:1", "-o", "json"]
    assert execute(argv) == 0
    out = capsys.readouterr().out
    rows = {row["key"]: row for row in json.loads(out)}
    assert (rows["lease"]["value"], rows["lease"]["origin"]) == (5.0, f"file {file}")
    assert rows["listen"]["origin"] == "flag"
    assert rows["token"]["origin"] == "environment PISTAGE_TOKEN"
    assert "very secret" not in out


def test_config_hides_the_values_of_default_variables(capsys: pytest.CaptureFixture[str]) -> None:
    given = "{env: {HTTPS_PROXY: 'http://ann:s3cret@proxy', RETRIES: 3}, inherit: false}"
    for form in ("table", "json"):
        assert execute(["config", "--role", "agent", "--step-defaults", given, "-o", form]) == 0
        out = capsys.readouterr().out
        assert "HTTPS_PROXY" in out and "s3cret" not in out


def test_user_config_file_is_read_by_default(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    file = tmp_path / "config" / "pistage" / "client.yaml"
    file.parent.mkdir(parents=True)
    file.write_text("server: http://127.0.0.1:9\n")
    assert execute(["config", "-o", "json"]) == 0
    rows = {row["key"]: row for row in json.loads(capsys.readouterr().out)}
    assert rows["server"] == {
        "key": "server",
        "value": ["http://127.0.0.1:9"],
        "origin": f"file {file}",
        "about": rows["server"]["about"],
    }


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_prints_install_advice_only_on_a_terminal(
    shell: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for is_person in (False, True):  # without a terminal, a shell reads the output at each start
        monkeypatch.setattr("sys.stdout.isatty", lambda is_person=is_person: is_person)
        assert execute(["completion", shell]) == 0
        out, err = capsys.readouterr()
        assert "_PISTAGE_COMPLETE" in out
        assert ("to install it" in err) is is_person


def test_version_prints_the_package_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["version"]) == 0
    assert capsys.readouterr().out == f"{__version__}\n"


def test_serve_refuses_a_network_address_without_a_token(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    argv = ["serve", "--role", "master", "--data-dir", str(tmp_path / "data")]
    for listen in ("0.0.0.0:0", ":0", "[::]:0", "192.0.2.1:0"):
        assert execute([*argv, "--listen", listen]) == 2
        err = capsys.readouterr().err
        assert "no token" in err
        assert "token_file" in err
    assert not (tmp_path / "data").exists()


def test_serve_rejects_a_master_setting_for_the_agent_role(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["serve", "--role", "agent", "--lease", "3s"]) == 2
    assert "--lease is not a setting of the agent" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("given", "told"),
    [("90s", "90s"), ("2m", "2m"), ("1.5", "1.5s"), ("3600", "1h"), ("500ms", "0.5s")],
)
def test_config_shows_durations_in_readable_units(given: str, told: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["config", "--role", "master", "--lease", given]) == 0
    assert re.search(rf"^lease +{told} +flag", capsys.readouterr().out, re.MULTILINE)


@pytest.mark.parametrize(
    ("given", "told"), [("2G", "2Gi"), ("1536Mi", "1536Mi"), ("1000", "1000"), ("0", "0"), ("2048", "2Ki")]
)
def test_config_shows_sizes_in_readable_units(given: str, told: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["config", "--role", "agent", "--memory", given]) == 0
    assert re.search(rf"^memory +{told} +flag", capsys.readouterr().out, re.MULTILINE)
    assert execute(["config", "--role", "agent", "--memory", given, "-o", "json"]) == 0
    items = {item["key"]: item["value"] for item in json.loads(capsys.readouterr().out)}
    assert isinstance(items["memory"], int)


def test_invalid_duration_or_size_error_gives_an_example(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["config", "--role", "master", "--lease", "abc"]) == 2
    assert "lease (flag): expected a duration such as 90s or 1h30m" in capsys.readouterr().err
    assert execute(["config", "--role", "agent", "--memory", "lots"]) == 2
    assert "memory (flag): expected a size such as 512Mi" in capsys.readouterr().err
