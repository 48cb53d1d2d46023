"""Readers for `resources` (the CPUs, memory and GPUs of a container) and `shm_size`."""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, level_of
from pistage.core.definition.document.fields import check_keys, count_field, map_field, measure_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.units import bytes_of, parse_millicores
from pistage.core.values.nodes import Node

_GPUS_MAX: Final = 64
RESOURCES: Final = level_of(
    "resources",
    KeySpec("cpus", "The number of CPUs.", schemas.cores(), example=0.5),
    KeySpec("memory", "The amount of memory.", schemas.size(), example="512Mi"),
    KeySpec("gpus", "The number of GPUs.", schemas.count(_GPUS_MAX), example=1),
)


def resources_field(report: DocumentReport, node: Node, label: str) -> tuple[int | None, int | None, int | None] | None:
    """Read `resources` as (millicores, bytes of memory, GPUs), with None for each absent value."""
    asked = map_field(report, node, label, "a mapping with 'cpus', 'memory' or 'gpus'")
    if asked is None:
        return None
    check_keys(report, asked, RESOURCES)
    cpus = asked.get("cpus")
    memory = asked.get("memory")
    return (
        measure_field(report, cpus, "cpus", parse_millicores, expected="a number of cores", sample="0.5, 2 or 500m"),
        measure_field(report, memory, "memory", bytes_of, expected="a size of at least 6m", sample="512Mi or 2g"),
        count_field(report, asked.get("gpus"), "gpus", _GPUS_MAX),
    )


def shm_size_field(report: DocumentReport, node: Node | None, label: str) -> int | None:
    """Read the size of /dev/shm in bytes."""

    def bounded(text: str) -> int | None:
        size = bytes_of(text)
        return size if size and size <= limits.SHM_BYTES_MAX else None

    expected = f"a size from 6m to {limits.SHM_BYTES_MAX // limits.GIB}g"
    return measure_field(report, node, label, bounded, expected=expected, sample="256Mi or 2g")
