"""GPU allocation for one attempt.

Each context (a container in which steps run) retains its GPUs while it exists, even across agent restarts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from pistage.agent import gpus
from pistage.agent.gpus import Gpu, GpuPool
from pistage.agent.runtimes.common.contract import AttemptNotes, ExecutionError
from pistage.core.plans.plan import Context, FailureClass

_NOTE = "gpus:"  # journal key prefix, followed by a context id; the value lists the ids of its GPUs
#: The variables with which a vendor's container runtime selects devices. A step that could set them could use any GPU.
_CHOOSES_DEVICES = frozenset({"NVIDIA_VISIBLE_DEVICES", "AMD_VISIBLE_DEVICES"})


class AttemptGpus:
    """Assigns GPUs from the agent's pool to the containers of one attempt.

    Each assignment is saved in the journal before it is used, so that it survives an agent restart.
    """

    def __init__(self, pool: GpuPool, attempt_id: str, notebook: AttemptNotes) -> None:
        self._pool = pool
        self._attempt_id = attempt_id
        self._notes = notebook
        self._locks: dict[str, asyncio.Lock] = {}

    async def of(self, context: Context) -> tuple[Gpu, ...]:
        """Return the GPUs assigned to a container (`context`).

        The first call waits until as many GPUs as the container requests are free, and then assigns them.
        """
        async with self._locks.setdefault(context.id, asyncio.Lock()):  # parallel steps share one allocation
            return await self._held_or_taken(context)

    async def _held_or_taken(self, context: Context) -> tuple[Gpu, ...]:
        holder = self._holder(context.id)
        if (held := self._pool.held_by(holder)) is not None:
            return held
        if context.resources.gpus <= 0:
            return ()
        try:
            taken = await self._pool.take(holder, context.resources.gpus)
        except ValueError as error:
            raise ExecutionError(FailureClass.REFUSED, str(error)) from None
        self._notes.write(_NOTE + context.id, [gpu.id for gpu in taken])
        return taken

    def environment(self, taken: tuple[Gpu, ...]) -> Mapping[str, str]:
        """Return the environment variables that restrict a host process to the GPUs `taken`."""
        return gpus.environment_of(taken, self._pool.vendor)

    def container_environment(self, env: Mapping[str, str], taken: Sequence[Gpu]) -> Mapping[str, str]:
        """Return the environment `env`, changed so that the container sees only its assigned GPUs, `taken`.

        This overrides any device selection by the step or the image, such as NVIDIA_VISIBLE_DEVICES.
        """
        own = {name: value for name, value in env.items() if name not in _CHOOSES_DEVICES}
        if self._pool.vendor != "nvidia":
            return own
        names = ",".join(gpu.id for gpu in taken)
        return own | {"NVIDIA_VISIBLE_DEVICES": names or "void"}  # "void" is NVIDIA's value for no GPUs

    def release(self, context: Context) -> None:
        """Return the GPUs of a finished container (`context`) to the agent's pool, so that other steps can use them."""
        self._pool.release(self._holder(context.id))

    def release_all(self) -> None:
        """Release all GPUs of the attempt."""
        attempt_prefix = self._holder("")  # all holders of this attempt start with it
        for holder in self._pool.holders(attempt_prefix):
            self._pool.release(holder)

    def _holder(self, context_id: str) -> str:
        return f"{self._attempt_id}/{context_id}"


def release(pool: GpuPool, attempt_id: str) -> None:
    """Return all GPUs that an attempt has reserved to the agent's `pool`.

    This is the equivalent of `AttemptGpus.release_all`, for callers that have only the attempt's id.
    """
    for holder in pool.holders(f"{attempt_id}/"):
        pool.release(holder)


def claim(pool: GpuPool, attempt_id: str, notebook: AttemptNotes, contexts: set[str]) -> None:
    """Restore an attempt's GPU reservations in `pool` after an agent restart.

    The reservations are read from `notebook`, the attempt's journal entries. `contexts` holds the ids of the containers
    whose reservations are restored.
    """
    for key, ids in notebook.notes(_NOTE):
        context_id = key.removeprefix(_NOTE)
        if context_id in contexts:
            pool.claim(f"{attempt_id}/{context_id}", ids)
