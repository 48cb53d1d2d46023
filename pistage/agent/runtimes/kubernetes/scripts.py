"""Prepares script steps for the kubernetes runtime.

A script's files are sent to the pod together with the request that starts it. Each attempt installs the required
packages in its own pod.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from pistage.agent.runtimes.common import programs
from pistage.agent.runtimes.common.contract import ExecutionError, Exit, Sink, StepCommand
from pistage.agent.runtimes.common.file_trees import ContentChunk
from pistage.agent.runtimes.kubernetes.command import PodSupervisor
from pistage.agent.runtimes.kubernetes.pod import RunningPod
from pistage.agent.runtimes.supervisor.file_requests import EndpointTree
from pistage.agent.runtimes.supervisor.requests import program_orders
from pistage.config.services import AgentConfig, Interpreter
from pistage.core import limits
from pistage.core.plans.plan import FailureClass, Program
from pistage.file_status import is_file
from pistage.wire.bundles import BundleEntry

_INDEX_BYTES_MAX: Final = limits.GIB  # the package directory is copied into each pod that needs it


class PodScripts:
    """Prepares the script steps of one container in a pod."""

    def __init__(self, pod: RunningPod, container: str, settings: AgentConfig, env: Mapping[str, str]) -> None:
        self._installer_env = {"HOME": "/tmp", **env}
        self._supervisor = PodSupervisor(pod, container)
        self._settings = settings
        self._lock = asyncio.Lock()
        self._installed: set[str] = set()

    async def prepared(self, command: StepCommand, program: Program) -> tuple[StepCommand, list[bytes]]:
        """Prepare a script step to run in the pod, installing the script's required packages.

        Return the command that runs the script, and the step supervisor requests that write the script's files.
        """
        directory = programs.directory_of(command, program)
        packages = await self._install(program) if program.requirements else ""
        return programs.in_container(command, program, packages), list(program_orders(program, directory, packages))

    async def _install(self, program: Program) -> str:
        """Install a script's required packages if necessary, and return their directory."""
        source = programs.source_of(self._settings, program)
        if source.packages is None and "@" in urlsplit(source.index or "").netloc:
            reason = "the URL of the agent's package index contains a password, which steps could read in a pod"
            raise ExecutionError(FailureClass.REFUSED, reason)
        key = programs.packages_key(program, program.command, source)
        packages = f"{programs.PACKAGES}/{key}"
        async with self._lock:
            if key not in self._installed:
                await self._run_installer(program, source, key, packages)
                self._installed.add(key)
        return packages

    async def _run_installer(self, program: Program, source: Interpreter, key: str, packages: str) -> None:
        index = f"{programs.INDEX}/{key}"
        words = programs.install_argv(program, program.command, source, packages=packages, index=index)
        command = self._supervisor.command(f"install-{key}")

        async def run(sink: Sink) -> Exit:
            if source.packages is not None:
                await self._copy(source.packages, index)
            await command.start(words, self._installer_env, workdir="/")
            return await command.ended(sink)

        await programs.install(program, run, stop=lambda: command.signal("KILL"))

    async def _copy(self, directory: Path, index: str) -> None:
        """Copy the agent's local directory of installable packages into the pod, at the path `index`.

        A copy is needed because the pod cannot mount the agent's directories.
        """
        try:
            sizes = await asyncio.to_thread(_sizes_in, directory)
            if sum(sizes.values()) > _INDEX_BYTES_MAX:
                reason = f"the agent's package directory {directory} has more than 1 GiB: set `index` instead"
                raise ExecutionError(FailureClass.REFUSED, reason)

            async def contents() -> AsyncIterator[ContentChunk]:
                for file, size in sizes.items():
                    if size:
                        yield file

            entries = [BundleEntry(path=file.name, size=size, mode=0o644) for file, size in sizes.items()]
            await EndpointTree(self._supervisor, top=index).write(entries, contents())
        except OSError as error:
            raise programs.unreadable(directory, error) from None


def _sizes_in(directory: Path) -> dict[Path, int]:
    return {file: file.stat().st_size for file in sorted(directory.iterdir()) if is_file(file)}
