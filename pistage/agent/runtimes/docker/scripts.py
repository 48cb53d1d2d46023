"""Prepares script steps for the docker runtime.

Script files are unpacked into the container. Required packages are installed into volumes that the agent caches and
mounts read-only.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common import programs
from pistage.agent.runtimes.common.contract import ExecutionError, Exit, Sink, StepCommand
from pistage.agent.runtimes.common.packages import Packages
from pistage.agent.runtimes.common.registry.attempt_images import AttemptImages
from pistage.agent.runtimes.docker import policy
from pistage.agent.runtimes.docker.command import DockerContainer
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.resource_exhaustion import retry_during_shortage
from pistage.agent.runtimes.docker.networks_and_volumes import remove_unused_volume
from pistage.agent.runtimes.supervisor.command import SupervisedCommand
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import Context, FailureClass, Program, RegistryAuth
from pistage.value import replace
from pistage.wire import Assign

#: Creates a named container, given registry credentials and approved bind sources. The caller must remove it.
Create = Callable[[str, policy.ContainerSpec, RegistryAuth | None, Sequence[str]], Awaitable[str | None]]


class DockerPackages:
    """The volumes in which the agent caches packages for scripts. They outlive runs, so they carry no run labels."""

    def __init__(self, engine: Engine, settings: AgentConfig, agent_id: Callable[[], str]) -> None:
        self._engine = engine
        self._agent_id = agent_id
        self.settings = settings
        # `shelf` tracks which attempts use each set of packages, and calls `removed` to evict a set.
        self.shelf = Packages(settings.data_dir / "packages", self.removed)

    def volume_of(self, key: str) -> str:
        """Return the name of the volume that holds the installed script packages with this cache `key`."""
        return f"pistage-packages-{self._agent_id()}-{key}"

    async def is_there(self, key: str) -> bool:
        """Return whether the volume that caches the script packages with this `key` exists."""
        return await self._engine.volume(self.volume_of(key)) is not None

    def installer_of(self, key: str) -> str:
        """Return the name of the container that installs the package set `key`.

        The name is derived from the key, so that a container left by a killed agent can be found.
        """
        return f"pistage-install-{self._agent_id()}-{key}"

    async def make(self, key: str) -> None:
        """Create an empty volume in which to install a script's packages, replacing any partly installed one.

        Raise `ExecutionError` (`lost`) if a container still uses the old volume.
        """
        await self._engine.remove(self.installer_of(key))
        if not await self.removed(key):
            raise ExecutionError(FailureClass.LOST, "a partly installed package volume is still in use")
        body = {"Name": self.volume_of(key), "Labels": {"pistage.packages": self._agent_id()}}
        await self._engine.create_volume(body)

    async def removed(self, key: str) -> bool:
        """Delete the volume that holds the installed script packages with this cache `key`.

        Return True if the volume is gone, and False if a container is still using the volume.
        """
        return await remove_unused_volume(self._engine, self.volume_of(key))


class DockerPrograms:
    """Prepares the script steps of one attempt: their files, command lines and required packages."""

    def __init__(
        self,
        engine: Engine,
        images: AttemptImages[dict[str, Any]],
        packages: DockerPackages,
        assign: Assign,
        *,
        create: Create,
    ) -> None:
        self._engine = engine
        self._images = images
        self._packages = packages
        self._assign = assign
        self._create = create

    async def prepared(self, context: Context, command: StepCommand, program: Program) -> StepCommand:
        """Convert a script step's `command` into one that a container can run, with the script's files attached as an
        archive.

        The packages that the script requires are not in the archive. The method `mounts` provides them.
        """
        directory = programs.directory_of(command, program)
        packages = f"{programs.PACKAGES}/{await self._key(context, program)}" if program.requirements else ""
        archive = programs.archive_of(program, directory, packages)
        return replace(programs.in_container(command, program, packages), archive=archive)

    async def mounts(self, context: Context, env: Mapping[str, str]) -> list[policy.VolumeMount]:
        """Return read-only mounts of the packages that the scripts in one container require, installing them if
        necessary. `env` holds the installer's variables.
        """
        steps = self._assign.task.steps_in(context)
        found = {}
        for step in steps:
            program = step.program
            if program is None or not program.requirements:
                continue
            key = await self._key(context, program)
            if key not in found:
                await self._ensure(context, program, key, env)
                found[key] = policy.VolumeMount(
                    source=self._packages.volume_of(key), target=f"{programs.PACKAGES}/{key}", is_read_only=True
                )
        return list(found.values())

    def let_go(self) -> None:
        """Release the attempt's package volumes, so that they can be evicted."""
        self._packages.shelf.let_go(self._assign.attempt_id)

    async def _key(self, context: Context, program: Program) -> str:
        """Return the cache key of a script's packages, which also depends on the image and the interpreter."""
        image = await self._images.ensure(context.image, context.auth)
        source = programs.source_of(self._packages.settings, program)
        return programs.packages_key(program, [str(image.get("Id")), *program.command], source)

    async def _ensure(self, context: Context, program: Program, key: str, env: Mapping[str, str]) -> None:
        async def make() -> None:
            await self._packages.make(key)
            await self._install(context, program, key, env)

        is_there = partial(self._packages.is_there, key)
        await self._packages.shelf.ensure(key, self._assign.attempt_id, is_there=is_there, make=make)

    async def _install(self, context: Context, program: Program, key: str, env: Mapping[str, str]) -> None:
        """Install the packages that a script requires into a cache volume, using a separate container.

        That container gets no variables, mounts or commands from the pipeline file, because other runs reuse the
        installed packages.

        The URL of a package index may contain a password. The installer's command is therefore not part of the
        container's configuration. It is sent to Pistage's step supervisor, which is the container's main process.
        """
        source = programs.source_of(self._packages.settings, program)
        words = programs.install_argv(
            program, program.command, source, packages=programs.PACKAGES, index=programs.INDEX
        )
        mounts = [policy.VolumeMount(source=self._packages.volume_of(key), target=programs.PACKAGES)]
        if source.packages is not None:
            path = str(source.packages.absolute())
            mounts.append(policy.VolumeMount(source=path, target=programs.INDEX, is_read_only=True, is_bind=True))
        spec = policy.ContainerSpec(
            image=context.image,
            entrypoint=(supervisor.PATH, "init"),
            command=("",),
            workdir="/",
            user="0",
            labels={"pistage.context": context.id},
            mounts=mounts,
            resources=context.resources,
        )
        command = StepCommand(key="install", script=None, env={"HOME": "/tmp", **env}, workdir="/", has_secrets=True)
        approved_bind_sources = [mount.source for mount in mounts if mount.is_bind]
        # The next attempt that installs this package set uses the same container name. Remove the container here, while
        # the set is still locked. Closing an attempt does not remove it.
        name = self._packages.installer_of(key)
        try:
            container = await self._create(name, spec, context.auth, approved_bind_sources)
            assert container is not None, "the name is free: an earlier container was removed, and the key is locked"
            await programs.install(program, partial(self._run, container, command, words))
        finally:
            await self._engine.remove(name)

    async def _run(self, container: str, command: StepCommand, words: Sequence[str], sink: Sink) -> Exit:
        await self._engine.unpack(container, supervisor.archive(self._engine.architecture))
        await retry_during_shortage(lambda: self._engine.start(container))
        nonce = os.urandom(12).hex()
        running = SupervisedCommand(DockerContainer(self._engine, container), command.key, nonce)
        # `ended` finds that the container does not know the command yet, and calls `relaunch` to start it.
        running.relaunch = partial(running.start, words, command.env, workdir=command.workdir)
        return await running.ended(sink)
