"""Tests of shell completion against a fake master.

The shell completes files; Pistage completes runs, agents and other names.
"""

from pathlib import Path

import pytest

from pistage.cli.root import execute
from pistage.client import Client
from tests.support.cli.fake_master import FakeMaster, Pistage


@pytest.fixture
def complete(
    pistage: Pistage,
    master: FakeMaster,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
):
    """Return a function that completes the last of the given words and returns the `type,value` lines for the shell."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "first.yaml").write_text("name: First\n")

    def ask(*words: str, server: str = master.url) -> list[str]:
        monkeypatch.setenv("PISTAGE_SERVER", server)
        monkeypatch.setenv("_PISTAGE_COMPLETE", "bash_complete")
        monkeypatch.setenv("COMP_WORDS", " ".join(["pistage", *words]))
        monkeypatch.setenv("COMP_CWORD", str(len(words)))
        capsys.readouterr()
        with pytest.raises(SystemExit):
            execute([])
        return capsys.readouterr().out.split()

    return ask


def test_files_and_run_names_are_completed(complete) -> None:
    assert complete("run", "fi") == ["file,fi"]
    assert complete("logs", "de") == ["plain,demo#1"]
    assert complete("logs", "x") == []


def test_an_example_is_completed_by_its_name(complete) -> None:
    assert complete("example", "show", "de") == ["plain,demo"]


def test_a_state_is_completed_after_its_option(complete) -> None:
    assert complete("ps", "--state", "s") == ["plain,succeeded"]


def test_names_from_the_cluster_are_completed(complete) -> None:
    assert complete("agent", "drain", "b") == ["plain,box"]
    assert complete("webhook", "rm", "") == []  # the master responds with an error


def test_an_alias_is_completed_if_no_name_matches(complete) -> None:
    assert complete("noti") == ["plain,notification"]
    assert complete("cro") == ["plain,cron"]
    assert complete("cron", "del") == ["plain,delete"]


@pytest.mark.parametrize(
    "option",
    [
        "--project shop",
        "--project=shop",
        "--server http://localhost:1",
        "--server http : //localhost : 1",  # as Bash passes it
        "--server = http : //localhost : 1",
    ],
)
def test_completion_continues_after_a_connection_option(complete, option: str) -> None:
    words = option.split()
    assert complete(*words, "noti") == ["plain,notification"]
    assert complete(*words, "ps", "--state", "s") == ["plain,succeeded"]
    assert complete("agent", *words, "drai") == ["plain,drain"]
    assert complete(*words, "example", "show", "de") == ["plain,demo"]  # which does not take the option


def test_connection_options_and_their_files_are_completed_before_the_command(complete) -> None:
    assert complete("--ser") == ["plain,--server"]
    assert complete("repo", "--pro") == ["plain,--project"]
    assert complete("--config", "fi") == ["file,fi"]
    assert complete("--project", "p") == []


def test_a_missing_value_does_not_stop_completion(complete) -> None:
    assert complete("--project", "--token=x", "noti") == ["plain,notification"]


def test_names_come_from_the_typed_server(complete, master: FakeMaster) -> None:
    assert complete("logs", "de", server="") == []
    for url in ([master.url], master.url.replace(":", " : ").split()):  # Bash splits at colons
        assert complete("--server", *url, "logs", "de", server="") == ["plain,demo#1"]
        assert complete("logs", "--server", *url, "de", server="") == ["plain,demo#1"]
        assert complete("agent", "--server", *url, "drain", "b", server="") == ["plain,box"]


def test_names_come_from_the_typed_project_or_configuration_file(
    complete, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    projects = []
    create = Client.__init__

    def record(self: Client, *args, **kwargs) -> None:
        projects.append(kwargs["project"])
        create(self, *args, **kwargs)

    monkeypatch.setattr(Client, "__init__", record)
    (tmp_path / "client.yaml").write_text("project: blog\n")
    complete("--project", "shop", "logs", "de")
    complete("logs", "--config", "client.yaml", "de")
    assert projects == ["shop", "blog"]
