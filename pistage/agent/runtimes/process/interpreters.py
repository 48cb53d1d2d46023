"""Finds the interpreters with which an agent can run scripts without an image."""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.config.services import AgentConfig
from pistage.core.plans.languages import DEFAULTS
from pistage.core.plans.plan import FailureClass


class Interpreters:
    """Finds the interpreters, such as Python, with which this agent can run scripts without an image.

    It considers both the configured interpreters and the default ones. `path` is the PATH in which to search. If
    `within` is given, only interpreters under those directories count, because a sandboxed script cannot see any
    others.
    """

    def __init__(self, settings: AgentConfig, *, path: str, within: Sequence[str] | None = None) -> None:
        configured = {name: one.command for name, one in settings.languages.items() if one.command}
        self._commands = {name: language.command for name, language in DEFAULTS.items()} | configured
        self._path = path
        self._within = within

    def names(self) -> tuple[str, ...]:
        """Return the languages whose interpreters are currently installed."""
        return tuple(name for name in sorted(self._commands) if self.file_of(name) is not None)

    def command_of(self, language: str) -> tuple[str, ...]:
        """Return the interpreter's argv, to which the script file is appended.

        Raises ExecutionError `refused` if missing.
        """
        if self.file_of(language) is None:
            raise ExecutionError(FailureClass.REFUSED, f"this agent has no interpreter for {language}")
        return self._commands[language]

    def file_of(self, language: str) -> str | None:
        """Return the interpreter's real path, or None if it is not installed or not visible to scripts."""
        command = self._commands.get(language)
        found = shutil.which(command[0], path=self._path) if command else None
        if found is None:
            return None
        found_file = os.path.realpath(found)
        is_seen = self._within is None or any(
            Path(found_file).is_relative_to(os.path.realpath(d)) for d in self._within
        )
        return found_file if is_seen else None
