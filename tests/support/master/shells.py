"""A step running on a real agent, for debug shell tests."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from pistage.agent.service import AgentService
from pistage.background import running
from pistage.client import Client
from pistage.config.services import AgentConfig
from tests.support.master.fakes import TOKEN, Api

WAITS = "name: Waits\nrun: sleep 1000\nretry: 0\n"


@asynccontextmanager
async def at_work(
    api: Api, directory: Path, *masters: str, text: str = WAITS, **more: object
) -> AsyncIterator[tuple[str, AgentService]]:
    """Start a run whose step is running on its own agent."""
    settings = {"runtime": "host", "allow_host_runtime": True, "ignore_images": True, "data_dir": directory / "agent"}
    agent = AgentService(AgentConfig.model_validate(settings | {"masters": masters or (api.url,)} | more), token=TOKEN)
    async with running(agent.run()), Client([api.url], TOKEN) as client:
        run = await api.submit(text)
        events = client.follow_events(run["id"])
        while (await anext(events)).kind != "step_started":
            pass
        await events.aclose()
        yield run["id"], agent
