"""`scripts/bench oci`: the runtime `oci`, with the engine as its peer in the same run."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from benches import oci_pull, oci_steps
from benches.rounds import parts_of


async def oci(directory: Path, rounds: int, parts: str | None, *, is_quick: bool) -> None:
    """Measure the parts that are named, or all."""
    known = {"steps": partial(oci_steps.steps, is_quick=is_quick), "pull": oci_pull.pull}
    for name in parts_of("oci", parts, known):
        (directory / name).mkdir()
        await known[name](directory / name, 1 if is_quick else rounds)
