"""Helpers for running the CLI in local mode, without a server."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from pistage.cli.root import execute
from tests.support.e2e.watching import Engine


class Here:
    """Runs CLI commands as a user with only a Docker engine. They run in-process, because each one starts a master."""

    def __init__(self, home: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.home, self._capsys = home, capsys

    def call(self, *words: str) -> tuple[int, str]:
        code = execute(words)
        out, err = self._capsys.readouterr()
        return code, out or err

    def run(self, text: str, *words: str) -> int:
        (self.home / "file.yaml").write_text(text, encoding="utf-8")
        return self.call("run", "file.yaml", *words)[0]

    def shown(self, run: str) -> dict[str, dict[str, Any]]:
        """Return the tasks of a run by name."""
        code, out = self.call("show", run, "-o", "json")
        assert code == 0, out
        return {task["name"]: task for task in json.loads(out)["tasks"]}

    def printed(self, task: str) -> str:
        return self.call("logs", task)[1]

    def begin_repository(self) -> None:
        (self.home / "src").mkdir()
        self.git("init", "-qb", "main")

    def git(self, *words: str) -> str:
        who = ("-c", "user.name=x", "-c", "user.email=x@example.org")
        return subprocess.run(
            ("git", "-C", "src", *who, *words), cwd=self.home, check=True, capture_output=True, text=True
        ).stdout.strip()

    def commit(self, packages: dict[str, str]) -> str:
        """Commit these packages to the repository `src`, and return the commit id."""
        for name, text in packages.items():
            (self.home / "src/packages" / name).mkdir(parents=True, exist_ok=True)
            (self.home / "src/packages" / name / "x").write_text(f"{text}\n", encoding="ascii")
        self.git("add", ".")
        self.git("commit", "-qm", "packages")
        return self.git("rev-parse", "HEAD")

    def states(self, run: str) -> dict[str, str]:
        return {name: task["state"] for name, task in self.shown(run).items()}


@pytest.fixture
def here(tmp_path: Path, engine: Engine, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Here:
    for name in [name for name in os.environ if name.startswith(("PISTAGE_", "XDG_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("DOCKER_HOST", f"unix://{engine.socket}")
    monkeypatch.setenv("PISTAGE_BIND_PATHS", str(tmp_path / "src"))  # a retry has no --mount
    monkeypatch.chdir(tmp_path)
    return Here(tmp_path, capsys)
