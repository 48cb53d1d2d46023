"""Waits for a Docker run's output, and for the cleanup of its resources."""

from typing import Any

from tests.support.e2e.processes import output_of, until
from tests.support.master.fakes import Api


async def printed(api: Api, run_id: str, count: int) -> None:
    """Wait until the run has printed `count` lines."""

    async def has_printed() -> bool:
        return (await output_of(api, run_id)).count(b"\n") >= count

    await until(has_printed)


def attempts_of(run: dict[str, Any]) -> list[dict[str, Any]]:
    return [attempt for task in run["tasks"] for attempt in task["attempts"]]


async def nothing_left(engine: Any) -> None:
    """Wait until the test's containers, networks and volumes are gone.

    The agent removes them just after a run finishes.
    """

    async def is_clean() -> bool:
        return not await engine.leftovers()

    await until(is_clean)
