"""Installs the packages that scripts require in the oci runtime.

Each package set is installed once, in a dedicated container, and mounted read-only into step containers.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress

from pistage.agent.runtimes.common import programs
from pistage.agent.runtimes.common.contract import Exit, Provisions, Sink
from pistage.agent.runtimes.common.packages import Packages
from pistage.agent.runtimes.oci.container import OciContainer
from pistage.agent.runtimes.oci.images.store import StoredImage
from pistage.agent.runtimes.oci.machine import OciMachine, container_creation_error, make_directory
from pistage.agent.runtimes.oci.mounts import bundles_in
from pistage.agent.runtimes.oci.specification import DirectoryMount, OciContainerOptions
from pistage.agent.runtimes.supervisor.command import SupervisedCommand
from pistage.core.plans.plan import Program
from pistage.file_status import is_dir


class OciPackages:
    """The agent's cache of installed package sets for scripts."""

    def __init__(self, machine: OciMachine) -> None:
        self._machine = machine
        # `shelf` tracks which attempts use each set of packages, and calls `_removed` to evict a set.
        self.shelf = Packages(machine.packages, self._removed)

    def path_of(self, program: Program, image: StoredImage) -> str:
        """Return the path of a script's packages inside a container, or "" if it requires none."""
        return f"{programs.PACKAGES}/{self._key(program, image)}" if program.requirements else ""

    async def mount_of(
        self,
        program: Program,
        image: StoredImage,
        holder: str,
        container: Callable[[str], OciContainer],
        provisions: Provisions,
    ) -> DirectoryMount:
        """Return a read-only mount of the packages that a script requires.

        Packages that are not cached are first installed in a temporary container. The callback `container` takes a name
        and returns the handle for that temporary container. `holder` is the id of the attempt that uses the packages.
        """
        key = self._key(program, image)
        directory = self._machine.packages / key

        async def is_there() -> bool:
            return is_dir(directory)

        async def make() -> None:
            installer = container(f"install-{key}")
            try:
                await installer.remove()  # a container may be left from before an agent restart
                await self._machine.remove(directory)
                mount = DirectoryMount(source=make_directory(directory), target=programs.PACKAGES)
                await self._install(program, image, installer, mount, provisions)
            finally:
                await installer.remove()

        try:
            await self.shelf.ensure(key, holder, is_there=is_there, make=make)
        except OSError as error:
            raise container_creation_error(error) from None
        return DirectoryMount(source=directory, target=self.path_of(program, image), is_read_only=True)

    def _key(self, program: Program, image: StoredImage) -> str:
        source = programs.source_of(self._machine.settings, program)
        return programs.packages_key(program, [image.id, *program.command], source)

    async def _install(
        self,
        program: Program,
        image: StoredImage,
        installer: OciContainer,
        packages: DirectoryMount,
        provisions: Provisions,
    ) -> None:
        """Install the packages that a script requires, by running pip or npm in the container `installer`.

        `packages` is the mount that receives the packages. The container gets no variables, mounts or commands from the
        pipeline file, because other runs reuse the installed packages.
        """
        source = programs.source_of(self._machine.settings, program)
        words = programs.install_argv(
            program, program.command, source, packages=programs.PACKAGES, index=programs.INDEX
        )
        mounts = [packages]
        if source.packages is not None:
            mounts.append(DirectoryMount(source=source.packages.absolute(), target=programs.INDEX, is_read_only=True))
        await installer.start(image, OciContainerOptions(mounts=mounts), ())
        nonce = os.urandom(12).hex()
        command = SupervisedCommand(installer, "install", nonce)

        async def run(sink: Sink) -> Exit:
            await command.start(words, {"HOME": "/tmp", **provisions.installer_env}, workdir="/", before=())
            return await command.ended(sink)

        await programs.install(program, run)

    async def _removed(self, key: str) -> bool:
        """Delete the cached script packages with this `key`, unless a container still mounts them.

        Return whether they were deleted.

        Mounts are found in the containers' config.json files, because the cache does not track containers from before
        an agent restart.
        """
        for bundle in (one for attempt in self._machine.attempts.glob("*") for one in bundles_in(attempt)):
            with suppress(FileNotFoundError):
                if key.encode() in (bundle / "config.json").read_bytes():
                    return False
        await self._machine.remove(self._machine.packages / key)
        return True
