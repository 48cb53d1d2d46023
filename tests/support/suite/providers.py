"""Installs and starts what jobs provide. Only CI installs anything; elsewhere the machine's programs are used."""

import asyncio
import os
from collections.abc import Iterable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from tests.support.paths import ROOT
from tests.support.suite.commands import SetUpError, announce, run_quietly
from tests.support.suite.needs import NEED_THE_ENGINE, NEEDS, is_ci, is_declined

_ENGINE: Final = "scripts/engine"
_KUBERNETES: Final = "scripts/services/kubernetes"
_MACHINE: Final = "scripts/services/machine"
_PODMAN: Final = "scripts/services/podman"


class Providers:
    """Prepares each need once for all jobs. Servers that use CPU time while idle run only during their job."""

    def __init__(self, scratch: Path, cleanup: AsyncExitStack) -> None:
        self._scratch = scratch
        self._cleanup = cleanup
        self._prepared: dict[str, str | SetUpError] = {}
        self._lock = asyncio.Lock()  # apt allows one caller at a time

    async def install_packages(self, names: Iterable[str]) -> None:
        """Install the Debian packages of the needs that are missing."""
        needs = [NEEDS[name] for name in names if NEEDS[name].packages and not is_declined(name)]
        if is_ci() and (packages := {one for need in needs if not need.find() for one in need.packages}):
            async with self._lock:
                await run_quietly("scripts/services/apt", *sorted(packages))

    async def prepare(self, name: str) -> str:
        """Download or build a need unless that was tried before, and return its path or address."""
        if name in NEED_THE_ENGINE:
            await self.prepare("engine")
        if name not in self._prepared:
            async with self._lock:
                try:
                    self._prepared[name] = self._prepared.get(name) or await self._prepare(name)
                except SetUpError as error:
                    self._prepared[name] = error
        if isinstance(prepared := self._prepared[name], SetUpError):
            raise prepared
        return prepared

    async def provide(self, name: str, job_cleanup: AsyncExitStack) -> str:
        """Return the path or address of a need that is ready for use, or raise `SetUpError`."""
        if NEEDS[name].packages or name == "root":
            return _find(name)
        prepared, directory = await self.prepare(name), self._scratch / name
        script = {"kubernetes": _KUBERNETES, "machine": _MACHINE}.get(name)
        if script and prepared == str(directory):
            job_cleanup.push_async_callback(_clean_up, script, "stop", directory)
            try:
                await run_quietly(script, "start", directory)
            except SetUpError as error:
                logs = (f"{log.name}: {log.read_text(errors='replace')[-600:]}" for log in directory.glob("logs/*.log"))
                raise SetUpError("\n".join([str(error), *logs])) from None
            await run_quietly(script, "images", directory, DOCKER_HOST=str(self._prepared["engine"]))
        return prepared

    async def _prepare(self, name: str) -> str:
        need, directory = NEEDS[name], self._scratch / name
        match name:
            case "engine":
                return await self._start_engine(directory)
            case "podman":
                return await self._start_podman(directory)
            case "executable":
                await run_quietly("scripts/binary")
                return str(ROOT / "dist/pistage")
            case "real_images":
                await run_quietly(_ENGINE, "real-images", self._scratch / "engine")
            case "kubernetes":
                await run_quietly(_KUBERNETES, "install" if is_ci() else "usable")
            case "machine" if is_ci() and not need.find():
                await run_quietly("scripts/services/apt", "mmdebstrap", "e2fsprogs")
                await run_quietly(_MACHINE, "install", directory)
            case "package_index":
                pass  # the one that pip is set to
            case _ if need.installer and is_ci() and not need.find():
                return await run_quietly(need.installer, "install", directory)
            case _:
                return _find(name)
        return str(directory)

    async def _start_engine(self, directory: Path) -> str:
        if os.geteuid() != 0:
            raise SetUpError("only root can start the engine of the tests")
        if is_ci():
            await run_quietly(_ENGINE, "install")
        self._cleanup.push_async_callback(_clean_up, _ENGINE, "remove", directory)
        self._cleanup.push_async_callback(_clean_up, _ENGINE, "stop", directory)
        export = await run_quietly(_ENGINE, "start", directory)
        await run_quietly(_ENGINE, "images", directory)
        return export.partition("=")[2]

    async def _start_podman(self, directory: Path) -> str:
        program = await run_quietly(_PODMAN, *(("install", self._scratch / "podman-program") if is_ci() else ()))
        self._cleanup.push_async_callback(_clean_up, _PODMAN, "stop", directory)
        address = await run_quietly(_PODMAN, "start", directory, PISTAGE_TEST_PODMAN_PROGRAM=program)
        images = ("busybox:latest", "docker:29-dind")
        await run_quietly(_PODMAN, "images", directory, *images, DOCKER_HOST=str(self._prepared["engine"]))
        return address


def _find(name: str) -> str:
    if found := NEEDS[name].find():
        return str(found)
    raise SetUpError(NEEDS[name].hint)


async def _clean_up(*words: object) -> None:
    try:
        await run_quietly(*words)
    except SetUpError as error:
        announce(f"could not clean up: {error}")
