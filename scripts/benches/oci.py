"""`scripts/bench oci`: the runtime `oci`, with the engine as its peer in the same run."""

from __future__ import annotations

from pathlib import Path

from benches import oci_pull

PARTS = {"pull": oci_pull.pull}


async def oci(directory: Path, rounds: int, parts: str | None) -> None:
    """Measure the parts that are named, or all."""
    names = parts.split(",") if parts else list(PARTS)
    if unknown := [name for name in names if name not in PARTS]:
        raise SystemExit(f"oci has no part {unknown[0]}: they are {','.join(PARTS)}")
    for name in names:
        (directory / name).mkdir()
        await PARTS[name](directory / name, rounds)
