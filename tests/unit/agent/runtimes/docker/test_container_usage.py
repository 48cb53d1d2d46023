"""Tests of reading a container's resource usage from a remote engine."""

from types import SimpleNamespace

import pytest

from pistage.agent.runtimes.docker.main_process import ContainerUsage
from pistage.core.usage import StepUsage


@pytest.mark.parametrize(
    "memory",
    [{"usage": 9000, "stats": {"anon": 4000, "file_mapped": 96, "file": 5000}}, {"usage": 4096, "limit": 1 << 30}],
    ids=["docker", "podman"],
)
async def test_usage_is_read_from_the_statistics_of_each_engine(memory: dict) -> None:
    async def answer(*_: object, **__: object) -> dict:
        return {"cpu_stats": {"cpu_usage": {"total_usage": 60_000_000}}, "memory_stats": memory}

    usage = ContainerUsage(SimpleNamespace(socket_path=None, json=answer), "container")
    assert await usage.read() == StepUsage(cpu_ms=60, memory_bytes=4096)
