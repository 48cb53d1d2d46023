"""Runs an agent in a separate process, for tests that kill it."""

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Iterator, Sequence

from tests.support import program
from tests.support.agent.fake_master import TOKEN


class AgentProcess:
    """Starts successive agents on one data directory. `kill` simulates a power failure."""

    def __init__(self, settings: dict[str, object], prefix: Sequence[str] = ()) -> None:
        self._settings = settings
        self._prefix = prefix
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, command: Sequence[str] = program.PISTAGE) -> None:
        flags = flags_of(self._settings)
        clean = {name: value for name, value in os.environ.items() if not name.startswith("PISTAGE_")}
        self._process = program.start(
            ["serve", "--role", "agent", *flags], clean | {"PISTAGE_TOKEN": TOKEN}, prefix=self._prefix, program=command
        )

    def kill(self) -> None:
        self._end(signal.SIGKILL)

    def stop(self) -> None:
        """Stop the agent at once. After SIGTERM it would finish its tasks and leave the cluster."""
        self._end(signal.SIGINT)

    def _end(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)
            self._process.wait(timeout=60)
            self._process = None


@contextlib.contextmanager
def agent_process(settings: dict[str, object], prefix: Sequence[str] = ()) -> Iterator[AgentProcess]:
    process = AgentProcess(settings, prefix)
    try:
        yield process
    finally:
        process.stop()


def flags_of(settings: dict[str, object]) -> list[str]:
    return [word for key, value in settings.items() for word in _flag(key, value)]


def _flag(key: str, value: object) -> list[str]:
    flag = "--" + key.replace("_", "-")
    match value:
        case True:
            return [flag]
        case False:
            return ["--no-" + flag[2:]]
        case list():
            return [flag, ",".join(map(str, value))]
        case dict():
            return [flag, json.dumps(value, default=str)]
        case _:
            return [flag, str(value)]
