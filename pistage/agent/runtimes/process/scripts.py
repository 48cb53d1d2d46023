"""Prepares scripts for the process runtimes: writes their files per attempt, and installs their packages per agent."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from pistage.agent.runtimes.common import programs
from pistage.agent.runtimes.common.contract import ExecutionError, StepCommand
from pistage.agent.runtimes.common.disk_caches import DiskCache
from pistage.agent.runtimes.common.packages import Packages
from pistage.agent.runtimes.process.child import ChildProcess
from pistage.agent.runtimes.process.interpreters import Interpreters
from pistage.agent.runtimes.process.tree_removal import remove_tree
from pistage.config.services import AgentConfig, Interpreter
from pistage.core.plans.plan import FailureClass, Program
from pistage.file_status import exists, is_dir
from pistage.value import replace
from pistage.wire import new_id

#: Starts a package installer, given its argv, a private directory, and volumes as in `SandboxMounts`.
StartInstaller = Callable[[Sequence[str], Path, Sequence[tuple[Path, str, bool]]], Awaitable[ChildProcess]]
_NO_NETWORK = (
    "its requirements cannot be installed: a sandbox has no network. Name a directory of packages in the agent's "
    "configuration, `languages: {%s: {packages: DIRECTORY}}`, or run it in a container"
)


class ProcessPrograms:
    """Prepares script steps, such as inline Python, to run as child processes: writes their files and installs their
    packages.

    With `is_sandboxed`, scripts run in a sandbox, where their files appear under `programs.ROOT` and there is no
    network.
    """

    def __init__(self, settings: AgentConfig, interpreters: Interpreters, *, is_sandboxed: bool) -> None:
        self.interpreters = interpreters
        self._settings = settings
        self._is_sandboxed = is_sandboxed
        self._root = settings.data_dir / "packages"
        # List the leftover directories at startup, because `sweep` may run after new installations have started.
        self._leftovers = (*self._root.glob("installing-*"), *self._root.glob("removing-*"))
        self._packages = Packages(self._root, self._removed)

    def can_install(self, language: str) -> bool:
        """Return whether requirements can be installed. A sandbox has no network, so it needs a package directory."""
        source = self._settings.languages.get(language)
        return not self._is_sandboxed or (source is not None and source.packages is not None)

    async def prepared(
        self, command: StepCommand, program: Program, directory: Path, *, holder: str, start: StartInstaller
    ) -> StepCommand:
        """Convert a script step's `command` into an ordinary command that runs the script's interpreter.

        The script's required packages are installed first, and the script's files are written under `directory`.
        `holder` is the attempt's id. The packages cannot be evicted until `let_go` is called with that id.
        """
        words = self.interpreters.command_of(program.language)
        packages = ""  # the path at which the script finds its packages, if it has any
        binds: list[tuple[Path, str]] = []
        if program.requirements:
            files = await self._installed(program, words, holder, start)
            packages = programs.PACKAGES if self._is_sandboxed else str(files)
            binds.append((files, programs.PACKAGES))
        target_dir = directory / "programs" / command.key
        _write_script_files(program, target_dir, packages)
        path_for_command = f"{programs.ROOT}/{command.key}" if self._is_sandboxed else str(target_dir)
        binds.append((target_dir, path_for_command))
        return replace(
            command,
            program=None,
            command=tuple(programs.script_command(program, words, path_for_command)),
            env=programs.variables_of(program, command.env, packages),
            binds=tuple(binds) if self._is_sandboxed else (),
            input=programs.input_of(program, path_for_command),
        )

    def disk_cache(self) -> DiskCache:
        return DiskCache(directory=self._root, list_unused=self._packages.list_unused)

    def let_go(self, holder: str) -> None:
        """Record that the attempt `holder` no longer uses its scripts' cached packages, so that they can be evicted."""
        self._packages.let_go(holder)

    async def _installed(self, program: Program, words: Sequence[str], holder: str, start: StartInstaller) -> Path:
        """Install the script's packages unless they are cached, and return their directory.

        `words` is the command line of the script's interpreter.
        """
        source = programs.source_of(self._settings, program)
        if self._is_sandboxed and source.packages is None:
            raise ExecutionError(FailureClass.REFUSED, _NO_NETWORK % program.language)
        interpreter = self.interpreters.file_of(program.language) or ""
        key = programs.packages_key(program, [interpreter, *words], source)
        files = self._root / key

        async def is_there() -> bool:
            return is_dir(files)

        async def make() -> None:
            await self._install(program, words, source, files, start)

        await self._packages.ensure(key, holder, is_there=is_there, make=make)
        return files

    async def _install(
        self, program: Program, words: Sequence[str], source: Interpreter, files: Path, start: StartInstaller
    ) -> None:
        """Run the package manager in a scratch directory, to install the requirements into `files`."""
        index = programs.INDEX if self._is_sandboxed else str(source.packages or "")
        path_for_command = programs.PACKAGES if self._is_sandboxed else str(files)
        argv = programs.install_argv(program, words, source, packages=path_for_command, index=index)
        volumes = [(files, programs.PACKAGES, False)]  # host path, path in the sandbox, and whether it is read-only
        if source.packages is not None:
            if not is_dir(source.packages):
                raise programs.unreadable(source.packages, NotADirectoryError(errno.ENOTDIR, "it is not a directory"))
            volumes.append((source.packages.absolute(), programs.INDEX, True))
        scratch = self._make_scratch(files)
        try:
            installer = await start(argv, scratch, volumes)
            try:
                await programs.install(program, installer.ended)
            finally:  # also on cancellation
                with contextlib.suppress(OSError):
                    await installer.kill()
        finally:
            await asyncio.to_thread(remove_tree, scratch)

    def _make_scratch(self, files: Path) -> Path:
        """Create the directories for installing a script's packages, and return the temporary one.

        `files` is the directory that receives the packages. The result is a new scratch directory for the package
        manager.
        """
        files.mkdir(mode=0o700, parents=True)
        scratch = Path(tempfile.mkdtemp(dir=self._root, prefix="installing-"))
        for name in ("workspace", "tmp"):
            (scratch / name).mkdir()
        return scratch

    async def _removed(self, key: str) -> bool:
        """Delete the installed packages with this key, and return True."""
        files = self._root / key
        if exists(files):
            # Rename first: the caller may be cancelled during the removal, and another caller may reinstall the set.
            aside = files.rename(self._root / f"removing-{new_id()}")
            await asyncio.to_thread(remove_tree, aside)
        return True

    async def sweep(self) -> None:
        """Remove the temporary directories of installations and removals that an earlier agent process left."""
        for left in self._leftovers:
            await asyncio.to_thread(remove_tree, left)


def _write_script_files(program: Program, directory: Path, packages: str) -> None:
    """Write a script's files into `directory`, with the links that it needs to find its `packages`."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, content in programs.files_of(program).items():
        (directory / name).write_bytes(content)
    for name, target in programs.links_of(program, packages).items():
        (directory / name).symlink_to(target)
