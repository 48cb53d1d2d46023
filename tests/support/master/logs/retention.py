"""Helpers for retention tests: finished runs with logs, and retention rules."""

from pathlib import Path
from typing import Any

from tests.support.master.api.chains import work
from tests.support.master.fakes import Api, FakeAgent


async def a_run(api: Api, agent: FakeAgent, data: bytes = b"hello\n", text: str | None = None) -> dict[str, Any]:
    """Complete a run that prints `data`."""
    run = await (api.submit() if text is None else api.submit(text))
    await work(agent, data)
    return await api.ended(run["id"])


async def keep(api: Api, name: str = "Hello", **bounds: object) -> dict[str, Any]:
    status, said = await api.call("PUT", f"/api/v1/retention/{name}", json=bounds)
    assert status == 200, said
    return dict(said)


def has_output(data_dir: Path, run: dict[str, Any]) -> bool:
    return (data_dir / "logs" / run["id"]).exists()
