"""The load generator: submits runs at a fixed rate, each with its own key, and records every outcome.

It uses the public client, which fails over to another master and retries with the same key.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
import random
import re
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from pistage.client import Client
from pistage.errors import PistageError
from tests.support.chaos.cluster import TOKEN
from tests.support.e2e.retries import AFTER_LOSSES

NAME: Final = "Chaos"
PATIENCE_S: Final = 90.0
_URL: Final = re.compile(r"http://[\w.:]+")


def definition(side_file: Path) -> str:
    """Return a pipeline that appends a line with its key, run and fence to `side_file` on each execution."""
    line = r'printf "%s %s %s\n" "$PISTAGE_PARAM_KEY" "$PISTAGE_RUN_ID" "$PISTAGE_FENCE"'
    return json.dumps(
        {
            "name": NAME,
            "with": {"key": None},
            "image": "busybox",
            "retry": AFTER_LOSSES,
            "run": f"{line} >> '{side_file}'",
        }
    )


@dataclass(slots=True)
class Submission:
    """One submission and its response, if any. Times are from the monotonic clock."""

    key: str
    asked_at: float
    answered_at: float | None = None
    run_id: str | None = None
    refusal: str = ""


class Tries(logging.Handler):
    """Counts the client's failed tries, by reason."""

    def __init__(self) -> None:
        super().__init__(logging.DEBUG)
        self.reasons: dict[str, int] = {}

    def emit(self, record: logging.LogRecord) -> None:
        if record.msg.startswith("request failed"):
            reason = _URL.sub("URL", str(record.args[-1])) if isinstance(record.args, tuple) else ""
            reason = reason.partition(" (")[0].replace("URL, ", "")
            self.reasons[reason] = self.reasons.get(reason, 0) + 1


@dataclass(slots=True)
class Load:
    """The load generator. `run` submits until `count` is reached or `stop` is called, then waits for all outcomes."""

    urls: Sequence[str]
    side_file: Path
    rate: float
    chance: random.Random
    count: int | None = None
    submissions: list[Submission] = field(default_factory=list)
    tries: Tries = field(default_factory=Tries)
    _is_over: bool = False
    _free: list[Client] = field(default_factory=list)

    def stop(self) -> None:
        self._is_over = True

    async def run(self) -> None:
        body: dict[str, object] = {"definition": definition(self.side_file)}
        logger = logging.getLogger("pistage.client.transport")
        logger.addHandler(self.tries)
        level = logger.level
        logger.setLevel(logging.DEBUG)
        logger.propagate = False
        begun = time.monotonic()
        try:
            async with AsyncExitStack() as clients, asyncio.TaskGroup() as group:
                while not self._is_over and (self.count is None or len(self.submissions) < self.count):
                    number = len(self.submissions)
                    await asyncio.sleep(max(0.0, begun + number / self.rate - time.monotonic()))
                    submission = Submission(f"key-{number}", time.monotonic())
                    self.submissions.append(submission)
                    group.create_task(self._submit(clients, submission, body))
        finally:
            logger.removeHandler(self.tries)
            logger.setLevel(level)
            logger.propagate = True

    async def _submit(self, clients: AsyncExitStack, submission: Submission, body: dict[str, object]) -> None:
        client = self._free.pop() if self._free else await self._new_client(clients)
        try:
            run = await client.submit_run(body | {"with": {"key": submission.key}}, request_key=submission.key)
            submission.run_id = run["id"]
            submission.answered_at = time.monotonic()
        except PistageError as refusal:
            submission.refusal = str(refusal)
        finally:
            self._free.append(client)

    async def _new_client(self, clients: AsyncExitStack) -> Client:
        """Create another client, with its own random order of masters."""
        urls = self.chance.sample(list(self.urls), len(self.urls))
        return await clients.enter_async_context(
            Client(urls, TOKEN, first_patience_s=PATIENCE_S, patience_s=PATIENCE_S)
        )

    @property
    def acknowledged(self) -> dict[str, str]:
        """Return the acknowledged run ids by key."""
        return {one.key: one.run_id for one in self.submissions if one.run_id is not None}

    @property
    def refused(self) -> list[Submission]:
        """Return the abandoned submissions. It is unknown whether their runs were created."""
        return [one for one in self.submissions if one.run_id is None]

    def waits(self) -> list[float]:
        """Return the response times in seconds, sorted."""
        return sorted(one.answered_at - one.asked_at for one in self.submissions if one.answered_at is not None)

    def longest_gap(self) -> tuple[float, float]:
        """Return the longest time without an acknowledgement, in seconds, and when it started."""
        answers = sorted(one.answered_at for one in self.submissions if one.answered_at is not None)
        return max(((after - before, before) for before, after in itertools.pairwise(answers)), default=(0.0, 0.0))
