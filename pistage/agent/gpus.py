"""The GPUs of this machine, and which context holds which of them. No two contexts ever share one."""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from pistage.value import Frozen, Mutable, replace

Vendor = Literal["nvidia", "amd"]
_UUID = re.compile(r"^GPU UUID:\s*(GPU-[0-9a-fA-F-]{8,64})\s*$", re.MULTILINE)
_RENDER_NODE = re.compile(r"^drm_render_minor\s+([1-9]\d*)\s*$", re.MULTILINE)
KFD = "/dev/kfd"
#: How the names of NVIDIA's GPUs begin in CDI (Container Device Interface).
DESCRIBED = "nvidia.com/gpu="


class Gpu(Mutable, not_compared="engine_name"):
    """A GPU. `id` is the name its vendor's tools use: UUID or index (nvidia), path of the render node (amd).

    `engine_name` is what the engine calls it. It is set when the engine has been asked, and is no part of the identity.
    """

    vendor: Vendor
    id: str
    index: int
    engine_name: str = ""


def found_below(root: Path = Path("/")) -> tuple[Gpu, ...]:
    """The GPUs whose drivers are loaded, of one vendor only: NVIDIA's, else AMD's."""
    return _of_nvidia(root) or _of_amd(root)


def _of_nvidia(root: Path) -> tuple[Gpu, ...]:
    # Sorted by bus address, which is also the order of the driver's own indexes.
    cards = sorted((root / "proc/driver/nvidia/gpus").glob("*/information"))
    uuids = [_UUID.search(_text(card)) for card in cards]
    if cards:
        return tuple(
            Gpu(vendor="nvidia", id=uuid[1] if uuid else str(index), index=index) for index, uuid in enumerate(uuids)
        )
    # A container sees the devices, but perhaps not that directory.
    nodes = sorted(int(node.name[6:]) for node in (root / "dev").glob("nvidia*") if node.name[6:].isdigit())
    return tuple(Gpu(vendor="nvidia", id=str(index), index=index) for index in nodes)


def _of_amd(root: Path) -> tuple[Gpu, ...]:
    if not (root / KFD[1:]).exists():
        return ()  # without it the card can display, but not compute
    texts = [_text(node) for node in (root / "sys/class/kfd/kfd/topology/nodes").glob("*/properties")]
    minors = sorted(int(match[1]) for text in texts if (match := _RENDER_NODE.search(text)))  # a CPU has minor 0
    if not texts:
        minors = sorted(int(node.name[7:]) for node in (root / "dev/dri").glob("renderD*") if node.name[7:].isdigit())
    return tuple(Gpu(vendor="amd", id=f"/dev/dri/renderD{minor}", index=i) for i, minor in enumerate(minors))


def _text(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def with_cdi_name(gpu: Gpu, described: Collection[str]) -> Gpu:
    """The GPU under its CDI name if the engine lists one in `described`, else unchanged."""
    return next((replace(gpu, id=name) for name in _cdi_names(gpu) if name in described), gpu)


def device_request(gpus: Sequence[Gpu]) -> dict[str, Any]:
    """What the engine is asked for to give a container these GPUs of NVIDIA."""
    ids = [gpu.engine_name or gpu.id for gpu in gpus]
    driver = {"Driver": "cdi"} if ids[0].startswith(DESCRIBED) else {}
    return {**driver, "DeviceIDs": ids, "Capabilities": [["gpu"]]}


def _cdi_names(gpu: Gpu) -> tuple[str, str]:
    return f"{DESCRIBED}{gpu.id}", f"{DESCRIBED}{gpu.index}"


def offered(found: Sequence[Gpu], wanted: int | None) -> tuple[Gpu, ...]:
    """The GPUs to offer: the first `wanted` of those found. If there are fewer, the rest are assumed to be NVIDIA's."""
    if wanted is None:
        return tuple(found)
    prefix = DESCRIBED if found and found[0].engine_name.startswith(DESCRIBED) else ""
    unseen = (
        Gpu(vendor="nvidia", id=str(index), index=index, engine_name=f"{prefix}{index}")
        for index in range(len(found), wanted)
    )
    return (*found[:wanted], *unseen)


def environment_of(gpus: Sequence[Gpu], has_any: Vendor | None) -> Mapping[str, str]:
    """The variables that restrict a plain process to `gpus`, on a machine that has GPUs of vendor `has_any`."""
    match has_any:
        case "nvidia":
            ids = ",".join(gpu.id for gpu in gpus)
            return {"CUDA_VISIBLE_DEVICES": ids, "NVIDIA_VISIBLE_DEVICES": ids or "void"}
        case "amd":
            indexes = ",".join(str(gpu.index) for gpu in gpus)
            return {"ROCR_VISIBLE_DEVICES": indexes, "HIP_VISIBLE_DEVICES": ",".join(map(str, range(len(gpus))))}
        case None:
            return {}


class GpuPool:
    """Assigns GPUs to holders. Requests that do not fit wait in line: an attempt that ended may still release some."""

    def __init__(self, gpus: Sequence[Gpu] = ()) -> None:
        self._gpus = {gpu.id: gpu for gpu in gpus}
        self._holders: dict[str, tuple[str, ...]] = {}
        self._waiting: deque[_Request] = deque()

    @property
    def vendor(self) -> Vendor | None:
        """The vendor of the GPUs; None if there are none."""
        return next((gpu.vendor for gpu in self._gpus.values()), None)

    def __len__(self) -> int:
        return len(self._gpus)

    @property
    def free(self) -> tuple[Gpu, ...]:
        """The GPUs that are not held."""
        held = {gpu_id for ids in self._holders.values() for gpu_id in ids}
        return tuple(gpu for gpu_id, gpu in self._gpus.items() if gpu_id not in held)

    def claim(self, holder: str, ids: Sequence[str]) -> None:
        """Restore what an earlier agent process assigned to `holder`; it may have used the names of CDI."""
        ids_of = {name: gpu.id for gpu in self._gpus.values() for name in _cdi_names(gpu)}
        self._holders[holder] = tuple(ids_of.get(one, one) for one in ids)

    def holders(self, prefix: str) -> list[str]:
        """The holders whose names begin with `prefix`."""
        return [holder for holder in self._holders if holder.startswith(prefix)]

    def held_by(self, holder: str) -> tuple[Gpu, ...] | None:
        """The GPUs of `holder`, or None if it holds none. Devices that have disappeared are left out."""
        ids = self._holders.get(holder)
        return None if ids is None else tuple(self._gpus[gpu_id] for gpu_id in ids if gpu_id in self._gpus)

    async def take(self, holder: str, count: int) -> tuple[Gpu, ...]:
        """Wait until `count` GPUs are free and assign them to `holder`; the caller sets the deadline.

        ValueError if this agent has fewer in all.
        """
        if count > len(self._gpus):
            raise ValueError(f"{count} GPUs are asked for, and this agent has {len(self._gpus)}")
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
        """Release the GPUs of `holder`."""
        self._holders.pop(holder, None)
        self._assign_waiting()

    def _assign_waiting(self) -> None:
        """Serve requests in order, so that many small ones do not starve a large one."""
        while self._waiting:
            request, free = self._waiting[0], self.free
            # Cancelled in this very iteration of the loop, so it is still in the line.
            is_given_up = request.assigned.done()
            if not is_given_up and len(free) < request.count:
                return
            self._waiting.popleft()
            if is_given_up:
                continue
            self._holders[request.holder] = tuple(gpu.id for gpu in free[: request.count])
            request.assigned.set_result(None)


class _Request(Frozen, kw_only=False):
    holder: str
    count: int
    assigned: asyncio.Future[None]
