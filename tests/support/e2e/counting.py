"""Steps that print a counter until the test releases them, so that their duration is independent of machine speed."""

from __future__ import annotations

from typing import Final

from tests.support.e2e.fleets import EngineClient
from tests.support.e2e.processes import until

#: The script prints its final count, which reveals missing or duplicated lines.
COUNTING: Final = 'i=0; until [ -e /go ]; do i=$((i+1)); echo "line $i"; sleep 0.1; done; echo "$i lines"'


def counted(output: bytes) -> bytes:
    """Return the expected output of a step, given the final count in its actual output."""
    lines = int(output.split()[-2])
    return b"".join(b"line %d\n" % n for n in range(1, lines + 1)) + b"%d lines\n" % lines


async def let_go(docker: EngineClient, *run_ids: str) -> None:
    """Release the steps of these runs that are in containers, whether or not their agent is watching."""
    for run_id in run_ids:
        containers = await docker.containers(f"pistage.run={run_id}")
        assert containers, f"{run_id} has not begun"
        for container in containers:
            await docker.touch(container["Id"], "/go")


async def let_end(docker: EngineClient, *run_ids: str) -> None:
    """Release the steps and wait until their containers have exited. Containers that steps share do not exit."""
    await let_go(docker, *run_ids)

    async def have_ended() -> bool:
        found = [one for run_id in run_ids for one in await docker.containers(f"pistage.run={run_id}")]
        return all(one["State"] != "running" for one in found)

    await until(have_ended)
