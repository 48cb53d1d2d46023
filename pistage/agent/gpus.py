"""Detects this machine's GPUs and allocates them to tasks.

Each GPU is allocated to only one container, or one group of host processes, at a time.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from pistage.file_status import exists
from pistage.value import Frozen, Mutable, replace

Vendor = Literal["nvidia", "amd"]
# A line of NVIDIA's `information` file, such as "GPU UUID: GPU-5f3c1a2b-...".
_UUID = re.compile(r"^GPU UUID:\s*(GPU-[0-9a-fA-F-]{8,64})\s*$", re.MULTILINE)
# A line of AMD's `properties` file, such as "drm_render_minor 128". A CPU has minor 0, which does not match.
_RENDER_NODE = re.compile(r"^drm_render_minor\s+([1-9]\d*)\s*$", re.MULTILINE)
KFD = "/dev/kfd"  # the device through which programs compute on AMD GPUs
#: The prefix of NVIDIA GPU names in CDI (Container Device Interface).
CDI_GPU_PREFIX = "nvidia.com/gpu="


class Gpu(Mutable, not_compared="engine_name"):
    """A GPU of this machine.

    `id` is the name that the vendor's tools use: a UUID or index (NVIDIA), or the path of the render node (AMD).
    `engine_name` is the container engine's name for it. It is set after querying the engine, and ignored in
    comparisons.
    """

    vendor: Vendor
    id: str
    index: int
    engine_name: str = ""


def detect_gpus(root: Path = Path("/")) -> tuple[Gpu, ...]:
    """Detect the GPUs whose drivers are loaded. Return the NVIDIA GPUs if there are any, otherwise the AMD GPUs."""
    return _of_nvidia(root) or _of_amd(root)


def _of_nvidia(root: Path) -> tuple[Gpu, ...]:
    # Sorted by bus address, which is also the order of the driver's own indexes.
    cards = sorted((root / "proc/driver/nvidia/gpus").glob("*/information"))
    if cards:
        return tuple(_nvidia_gpu(card, index) for index, card in enumerate(cards))
    # Inside a container, the device nodes may be visible while /proc/driver/nvidia is not.
    indexes = _device_numbers(root / "dev", "nvidia")
    return tuple(Gpu(vendor="nvidia", id=str(index), index=index) for index in indexes)


def _nvidia_gpu(information_file: Path, index: int) -> Gpu:
    """Return the GPU that the driver's file describes. Its id is its UUID, or its index if the file has no UUID."""
    uuid_line = _UUID.search(_text(information_file))
    return Gpu(vendor="nvidia", id=uuid_line[1] if uuid_line else str(index), index=index)


def _of_amd(root: Path) -> tuple[Gpu, ...]:
    if not exists(root / KFD.removeprefix("/")):
        return ()  # without it the card can display, but not compute
    texts = [_text(node) for node in (root / "sys/class/kfd/kfd/topology/nodes").glob("*/properties")]
    if texts:
        matches = map(_RENDER_NODE.search, texts)
        minors = sorted(int(match[1]) for match in matches if match)
    else:  # without the driver's topology files, go by the device nodes
        minors = _device_numbers(root / "dev/dri", "renderD")
    return tuple(Gpu(vendor="amd", id=f"/dev/dri/renderD{minor}", index=i) for i, minor in enumerate(minors))


def _device_numbers(directory: Path, prefix: str) -> list[int]:
    """Return the sorted numbers of the device nodes in `directory`, such as [0, 1] for nvidia0 and nvidia1."""
    suffixes = (node.name.removeprefix(prefix) for node in directory.glob(f"{prefix}*"))
    return sorted(int(suffix) for suffix in suffixes if suffix.isdigit())


def _text(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def with_cdi_name(gpu: Gpu, described: Collection[str]) -> Gpu:
    """Return `gpu` with its Container Device Interface (CDI) name as its id, if the GPU has such a name.

    `described` lists the available CDI device names. If no name refers to this GPU, return `gpu` unchanged.
    """
    return next((replace(gpu, id=name) for name in _cdi_names(gpu) if name in described), gpu)


def device_request(gpus: Sequence[Gpu]) -> dict[str, Any]:
    """Build the Docker `DeviceRequests` entry that gives a container these NVIDIA GPUs."""
    ids = [gpu.engine_name or gpu.id for gpu in gpus]
    driver = {"Driver": "cdi"} if ids[0].startswith(CDI_GPU_PREFIX) else {}
    return {**driver, "DeviceIDs": ids, "Capabilities": [["gpu"]]}


def _cdi_names(gpu: Gpu) -> tuple[str, str]:
    return f"{CDI_GPU_PREFIX}{gpu.id}", f"{CDI_GPU_PREFIX}{gpu.index}"


def gpus_to_offer(found: Sequence[Gpu], wanted: int | None) -> tuple[Gpu, ...]:
    """Return the GPUs that the agent offers to tasks, given the detected GPUs in `found`.

    `wanted` is the configured number of GPUs, or None to offer all detected GPUs. If `wanted` exceeds the number
    detected, the additional GPUs are assumed to be NVIDIA devices.
    """
    if wanted is None:
        return tuple(found)
    # The engine must know the additional GPUs by the same kind of name as the detected ones: CDI names or indexes.
    prefix = CDI_GPU_PREFIX if found and found[0].engine_name.startswith(CDI_GPU_PREFIX) else ""
    unseen = (
        Gpu(vendor="nvidia", id=str(index), index=index, engine_name=f"{prefix}{index}")
        for index in range(len(found), wanted)
    )
    return (*found[:wanted], *unseen)


def environment_of(gpus: Sequence[Gpu], has_any: Vendor | None) -> Mapping[str, str]:
    """Return the environment variables that restrict a host process to `gpus`, such as CUDA_VISIBLE_DEVICES.

    They are for steps that run without a container. `has_any` is the vendor of the machine's GPUs, or None if the
    machine has no GPUs.
    """
    match has_any:
        case "nvidia":
            ids = ",".join(gpu.id for gpu in gpus)
            return {"CUDA_VISIBLE_DEVICES": ids, "NVIDIA_VISIBLE_DEVICES": ids or "void"}  # NVIDIA's word for no GPU
        case "amd":
            # AMD's runtime (ROCR) selects the GPUs, and its API (HIP) then renumbers them from 0. For example, the GPUs
            # 2 and 5 are "2,5" for ROCR and "0,1" for HIP.
            indexes = ",".join(str(gpu.index) for gpu in gpus)
            return {"ROCR_VISIBLE_DEVICES": indexes, "HIP_VISIBLE_DEVICES": ",".join(map(str, range(len(gpus))))}
        case None:
            return {}


class GpuPool:
    """Allocates this machine's GPUs, each to one container or group of host processes at a time.

    Each allocation has a name, its `holder`.

    If too few GPUs are free, a request waits in a queue instead of failing, since a finished attempt may still be
    releasing its GPUs.
    """

    def __init__(self, gpus: Sequence[Gpu] = ()) -> None:
        self._gpus = {gpu.id: gpu for gpu in gpus}
        self._holders: dict[str, tuple[str, ...]] = {}
        self._waiting: deque[_Request] = deque()

    @property
    def vendor(self) -> Vendor | None:
        """Return the vendor of the GPUs, or None if there are none."""
        return next((gpu.vendor for gpu in self._gpus.values()), None)

    def __len__(self) -> int:
        return len(self._gpus)

    @property
    def free(self) -> tuple[Gpu, ...]:
        """Return the unallocated GPUs."""
        held = {gpu_id for ids in self._holders.values() for gpu_id in ids}
        return tuple(gpu for gpu_id, gpu in self._gpus.items() if gpu_id not in held)

    def claim(self, holder: str, ids: Sequence[str]) -> None:
        """Mark the GPUs `ids` as allocated to `holder`, to restore an allocation from before an agent restart.

        A GPU may be given by its id or by its Container Device Interface (CDI) name.
        """
        ids_by_cdi_name = {name: gpu.id for gpu in self._gpus.values() for name in _cdi_names(gpu)}
        self._holders[holder] = tuple(ids_by_cdi_name.get(one, one) for one in ids)

    def holders(self, prefix: str) -> list[str]:
        """Return the names under which GPUs are currently allocated, limited to names that start with `prefix`."""
        return [holder for holder in self._holders if holder.startswith(prefix)]

    def held_by(self, holder: str) -> tuple[Gpu, ...] | None:
        """Return the GPUs allocated to `holder`, or None if it has no allocation.

        Devices that disappeared are omitted.
        """
        ids = self._holders.get(holder)
        if ids is None:
            return None
        return tuple(self._gpus[gpu_id] for gpu_id in ids if gpu_id in self._gpus)

    async def take(self, holder: str, count: int) -> tuple[Gpu, ...]:
        """Wait until `count` GPUs are free and allocate them to `holder`. The caller must set a timeout.

        Raises ValueError if the agent has fewer than `count` GPUs in total.
        """
        if count > len(self._gpus):
            raise ValueError(f"{count} GPUs were requested, but this agent has {len(self._gpus)}")
        request = _Request(holder, count, asyncio.get_running_loop().create_future())
        self._waiting.append(request)
        self._assign_waiting()
        try:
            await request.assigned
        except asyncio.CancelledError:
            if request in self._waiting:
                self._waiting.remove(request)
            self.release(holder)
            raise
        return self.held_by(holder) or ()

    def release(self, holder: str) -> None:
        """Free the GPUs that are allocated under the name `holder`, and give them to waiting requests."""
        self._holders.pop(holder, None)
        self._assign_waiting()

    def _assign_waiting(self) -> None:
        """Allocate free GPUs to waiting requests in order of arrival.

        Stop at the first request that cannot be satisfied, so that many small requests do not starve a large one.
        """
        while self._waiting:
            request = self._waiting[0]
            if request.assigned.done():  # it was just cancelled, and `take` has not removed it from the queue yet
                self._waiting.popleft()
                continue
            free = self.free
            if len(free) < request.count:
                return
            self._waiting.popleft()
            self._holders[request.holder] = tuple(gpu.id for gpu in free[: request.count])
            request.assigned.set_result(None)


class _Request(Frozen, kw_only=False):
    holder: str
    count: int
    assigned: asyncio.Future[None]
