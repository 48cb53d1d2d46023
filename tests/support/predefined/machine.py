"""Runs the steps of a predefined action as plain processes, and checks that they leave nothing behind."""

from __future__ import annotations

import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from pistage.core.plans.env_vars import environment_of
from pistage.predefined import predefined_actions
from tests.support.core.definition.documents import plan_of

#: File names that shells and programs mistake for options, patterns, hosts or other files.
ODD_NAMES = ("-", "-x", "a[1] *?{b,c}", "a:b", "@a", 'it\'s "$HOME" é', "a\\nb")


@dataclass(frozen=True, slots=True)
class Ended:
    code: int
    out: str
    err: str

    def has_failed_with(self, words: str) -> bool:
        return self.code != 0 and words in self.err


class Machine:
    """A workspace, a home and a temporary directory. Programs in `bin` take precedence over the host's."""

    def __init__(self, directory: Path) -> None:
        self.work, self.home, self.temporary, self.bin = (directory / name for name in ("w", "home", "t m p", "bin"))
        for one in (self.work, self.home, self.temporary, self.bin):
            one.mkdir()
        node = Path(shutil.which("node") or "/usr/bin/node").parent  # some distributions install it elsewhere
        path = f"{self.bin}:/usr/bin:/bin:{node}"
        self.env = {"PATH": path, "HOME": str(self.home), "TMPDIR": str(self.temporary), "LANG": "C.UTF-8"}

    def run(self, action: str, **given: object) -> Ended:
        """Run the steps until one fails. Assert that the home is unchanged and that no temporary file is left."""
        before = _contents(self.home)
        (task,) = plan_of(predefined_actions()[action], None, given).tasks
        ended = Ended(0, "", "")
        for step in (step for step in task.steps() if step.skip_reason is None):
            if step.program is not None:
                words = [sys.executable, "-I", "-c", step.program.text]
            else:
                words = ["sh", "-ec", step.script or ""]
            done = self._process(words, environment_of(step))
            ended = Ended(done.returncode, ended.out + done.stdout, ended.err + done.stderr)
            if ended.code:
                break
        assert (_contents(self.home), _contents(self.temporary)) == (before, {}), ended
        return ended

    def output(self, action: str, **given: object) -> str:
        """Run an action that must succeed, and return its output."""
        ended = self.run(action, **given)
        assert ended.code == 0, ended
        return ended.out

    def shell(self, script: str) -> str:
        done = self._process(["/bin/sh", "-ec", script], {})
        assert done.returncode == 0, done.stderr
        return done.stdout

    def write(self, name: str, text: str = "") -> Path:
        file = self.work / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text, encoding="utf-8")
        return file

    def stand_in(self, program: str, script: str) -> None:
        (self.bin / program).write_text(f"#!/bin/sh\n{script}\n")
        (self.bin / program).chmod(0o755)

    def names(self) -> list[str]:
        """Return the top-level names in the workspace."""
        return sorted(file.name for file in self.work.iterdir())

    def _process(self, words: list[str], env: dict[str, str]) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            words,
            cwd=self.work,
            env=self.env | env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            timeout=120,
            check=False,
        )


def _contents(directory: Path) -> dict[Path, bytes | None]:
    return {file: file.read_bytes() if file.is_file() else None for file in directory.rglob("*")}
