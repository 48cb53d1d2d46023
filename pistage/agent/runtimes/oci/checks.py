"""Tests whether the `oci` runtime works on this machine, for `pistage doctor` and for choosing a runtime.

The tests use a temporary directory, so that they do not disturb a running agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

from pistage.agent.runtimes.oci.images.store import ImageStore
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.agent.runtimes.oci.runtime import OciRuntime
from pistage.background import running
from pistage.config.services import AgentConfig
from pistage.wire import new_id


async def try_runtime(settings: AgentConfig) -> tuple[str, tuple[str, ...]]:
    """Open the runtime, and return the path of runc or crun and the features that the machine lacks.

    Raise `PistageError` if no container can be started.
    """
    with _scratch(settings) as directory:
        own = settings.model_copy(update={"data_dir": directory, "images_dir": None})
        runtime = OciRuntime(own, logs_lacks=False, is_trial=True)
        background: asyncio.Future[asyncio.TaskGroup] = asyncio.get_running_loop().create_future()
        try:
            async with running(_run_task_group(background)):
                await runtime.open(await background)
                return runtime.program, runtime.lacks
        finally:
            await runtime.close()


@contextlib.asynccontextmanager
async def image_store(settings: AgentConfig) -> AsyncIterator[tuple[ImageStore, str]]:
    """Open the image store for temporary use outside any attempt, and yield the store and a new id.

    Pass that id to the store wherever an attempt id is expected. Images requested with the id are protected from
    eviction until the `with` block exits.
    """
    async with unopened_store(settings) as store:
        await store.open()
        holder = new_id()
        try:
            yield store, holder
        finally:
            store.release(holder)


@contextlib.asynccontextmanager
async def unopened_store(settings: AgentConfig) -> AsyncIterator[ImageStore]:
    """Yield the image store for these agent settings for reading only, without creating its directory."""
    async with contextlib.AsyncExitStack() as stack:
        directory = stack.enter_context(_scratch(settings))
        privileges = await Privileges.open(directory)
        stack.push_async_callback(privileges.release)
        own = {"data_dir": directory, "images_dir": settings.images_dir or settings.data_dir / "images"}
        store = ImageStore(settings.model_copy(update=own), privileges)
        stack.push_async_callback(store.close)
        yield store


@contextlib.contextmanager
def _scratch(settings: AgentConfig) -> Iterator[Path]:
    """Yield a temporary directory on the same file system as the agent's data directory.

    The file system matters, because not all of them can hold containers.
    """
    candidates = (settings.data_dir, *settings.data_dir.absolute().parents)  # the data directory may not exist yet
    nearest = next(path for path in candidates if os.access(path, os.F_OK))
    with tempfile.TemporaryDirectory(prefix=".pistage-trial-", dir=nearest, ignore_cleanup_errors=True) as name:
        yield Path(name)


async def _run_task_group(lent: asyncio.Future[asyncio.TaskGroup]) -> None:
    """Create a task group for the background tasks of the runtime that is being checked.

    The caller receives the group as the result of the future `lent`. The group stays open until this coroutine is
    cancelled.
    """
    async with asyncio.TaskGroup() as group:
        lent.set_result(group)
        await asyncio.Event().wait()
