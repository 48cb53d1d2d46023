"""Tests of `pistage run --mount`, which makes a local path available to steps, against a fake master."""

from pathlib import Path

import pytest

from tests.support.cli.fake_master import FakeMaster, Pistage


def test_relative_mount_source_is_sent_as_an_absolute_path(
    pistage: Pistage, master: FakeMaster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "one.yaml").write_text("name: One\nrun: ls /src\n")
    assert pistage("run", "--detach", "--mount", ".:/src/", "--mount", "one.yaml:/etc/one:ro", "one.yaml") == 0
    [body] = [body for method, path, body in master.requests if (method, path) == ("POST", "/runs")]
    assert body["mounts"] == [
        {"source": str(tmp_path), "target": "/src", "read_only": False},
        {"source": str(tmp_path / "one.yaml"), "target": "/etc/one", "read_only": True},
    ]


@pytest.mark.parametrize("text", [".", ".:src", ":/src", ".:/", "nowhere:/src", "~nobody-at-all/x:/src"])
def test_an_invalid_mount_is_refused_before_anything_is_sent(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], text: str
) -> None:
    assert pistage("run", "--mount", text, "Demo") == 2
    assert "Invalid value for '--mount'" in capsys.readouterr().err and master.requests == []
