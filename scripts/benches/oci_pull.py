"""`scripts/bench oci --parts pull`: an image of 200 MB from a registry on loopback, beside `docker pull`."""

from __future__ import annotations

import json
import random
import statistics
from collections import defaultdict
from functools import partial
from pathlib import Path

from benches.engine import docker
from benches.rounds import show, timed
from pistage.agent.capacity import architecture
from pistage.agent.runtimes.oci.images.store import ImageStore
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.config.services import AgentConfig
from tests.support.agent.runtimes.registries import a_registry
from tests.support.image_archives import CONFIG, LAYER, Pusher
from tests.support.oci_images import Layer, entry

_BYTES = 200_000_000
_FILES = 5_000
_PEER = "docker pull"
_HITS = 200


async def pull(directory: Path, rounds: int) -> None:
    """In four layers, and in one, which only one process can unpack."""
    privileges = await Privileges.open(directory)
    try:
        with a_registry(directory) as address:
            for count in (4, 1):
                name, packed = _push(address, count)
                times = await _compare(ImageStore(AgentConfig(data_dir=directory), privileges), name, rounds)
                title = f"a pull of 200 MB in {_FILES:,} files, layers: {count}, {packed / 1e6:.0f} MB with gzip"
                show(f"{title} (target ≤ 1)", "ms", times, scale=1000)
    finally:
        await privileges.release()


def _push(address: str, count: int) -> tuple[str, int]:
    """The contents compress to about a third, as programs do."""
    rng, layers, pusher = random.Random(count), [], Pusher(address)
    words = [rng.randbytes(8) for _ in range(700)]
    for number in range(count):
        names = (f"usr/{number}/{file // 50}/{file}" for file in range(_FILES // count))
        layers.append(Layer.of(*(entry(name, b"".join(rng.choices(words, k=_BYTES // _FILES // 8))) for name in names)))
    rootfs = {"type": "layers", "diff_ids": [layer.diff_id for layer in layers]}
    config = json.dumps({"architecture": architecture(), "os": "linux", "rootfs": rootfs}).encode()
    blobs = [pusher.blob("bench", layer.blob, f"{LAYER}+gzip") for layer in layers]
    pusher.manifest("bench", str(count), config=pusher.blob("bench", config, CONFIG), layers=blobs)
    return f"{address}/bench:{count}", sum(len(layer.blob) for layer in layers)


async def _compare(store: ImageStore, name: str, rounds: int) -> dict[str, list[float]]:
    times: dict[str, list[float]] = defaultdict(list)
    await store.open()
    try:
        for _ in range(rounds):
            times[_PEER].append(await timed(partial(docker, "pull", name)))
            await docker("rmi", name)
            times["the runtime oci"].append(await timed(partial(store.ensure, "first", name, None)))
            hits = [await timed(partial(store.ensure, str(number), name, None)) for number in range(_HITS)]
            times["when it is there"].append(statistics.median(hits))
            store.sweep(())
            await store.tidy(bytes_max=0)
    finally:
        await store.close()
    return times
