"""Runs pipeline files on a `pistage dev` server of any release, and collects what users can observe."""

import asyncio
import json
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support import program
from tests.support.engine import require_engine

_TIMEOUT_S = 300


class DevServer:
    """The local server of one version, and that version's own command line."""

    def __init__(self, command: Sequence[str], home: Path) -> None:
        self._command, self._home = command, home
        self._environ = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "PISTAGE_DATA_DIR": str(home / "data"),
            "DOCKER_HOST": require_engine("alpine", "python:3.12-slim"),
        }

    @contextmanager
    def running(self) -> Iterator[DevServer]:
        words = ["dev", "--listen", "127.0.0.1:0", "--runtime", "docker"]
        with (log := self._home / "dev.log").open("wb") as output:
            process = program.start(words, self._environ, output, program=self._command)
        try:
            deadline = time.monotonic() + _TIMEOUT_S
            while not (self._home / "data/endpoint.json").exists():
                assert process.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(0.1)
            yield self
        finally:
            process.terminate()
            process.wait(_TIMEOUT_S)

    async def run(self, file: Path) -> dict[str, Any]:
        """Run a file, and return the exit code, the states, the outputs and the contents of the artifacts."""
        code, run = await self._call("run", str(file))
        print(self._command, run["state"], run["reason"], [task["reason"] for task in run["tasks"]])  # for a failure
        result = {"exit code": code, "state": run["state"]}
        for task in run["tasks"]:
            attempts = [[(step["state"], step["exit_code"]) for step in one["steps"]] for one in task["attempts"]]
            result[f"task {task['name']}"] = (task["state"], attempts, task.get("outputs"))
        if (await self._call("artifact", "ls", run["id"]))[1]:
            await self._call("artifact", "get", run["id"], "-o", str(top := self._home / run["id"]))
            result |= {f"file {one.relative_to(top)}": one.read_bytes() for one in top.rglob("*") if one.is_file()}
        return result

    async def _call(self, *words: str) -> tuple[int, Any]:
        async with asyncio.timeout(_TIMEOUT_S):
            code, out, err = await program.call(
                [*words, "--json"], self._environ, directory=self._home, program=self._command
            )
        assert out and (code == 0 or (code, words[0]) == (1, "run")), (self._command, (out + err).decode())
        return code, json.loads(out)
