"""Helpers for runtime tests: changing a task's contexts, and a Docker engine client."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.core.plans.plan import Task


@asynccontextmanager
async def client_of(address: str) -> AsyncIterator[Engine]:
    client = Engine(address)
    await client.connect()
    try:
        yield client
    finally:
        await client.close()


def with_contexts(base: Task, **changes: Any) -> Task:
    """Return the task with `changes` applied to each context."""
    return replace(base, contexts=tuple(replace(context, **changes) for context in base.contexts))
