"""Counts an in-process master's work: SQL statements, SQLite steps, commits and handovers between threads."""

from __future__ import annotations

import asyncio
import math
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from pistage.master.consensus.replica import Replica
from pistage.master.state.read_connection import ReadConnection
from pistage.master.state.step_budget import StepBudget


def without_clocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable time-dependent work, so that a master started afterwards has the same counts on every machine."""
    monkeypatch.setattr("pistage.master.state.step_budget.SECONDS_MAX", math.inf)
    for name in ("agents.failure_detector._CHECK_EVERY_S", "consensus.due_work._CHECK_EVERY_S"):
        monkeypatch.setattr(f"pistage.master.{name}", 3_600.0)
    monkeypatch.setattr("pistage.master.consensus.members._REFRESH_EVERY_S", 3_600.0)


@contextmanager
def costs_of(replica: Replica) -> Iterator[Counter[str]]:
    """Count the work done during the block.

    The counters are `appends` to the log, `commits` of the state, `writes` (any statement of the state's writer) and
    those of them `off_loop`, `reads`, SQL `steps` on the loop, and `hand_overs` from a thread to the loop.
    """
    costs: Counter[str] = Counter()
    loop, here, driver = asyncio.get_running_loop(), threading.get_ident(), replica._driver

    def count(owner: Any, name: str, *kinds: str) -> None:
        real = getattr(owner, name)

        def counted(*arguments: Any, **more: Any) -> Any:
            costs.update(kinds)
            if "writes" in kinds:
                costs.update(commits=int(arguments[0] == "COMMIT"), off_loop=int(threading.get_ident() != here))
            return real(*arguments, **more)

        patch.setattr(owner, name, counted)

    run_in_executor = loop.run_in_executor

    def count_direct_result(*arguments: Any) -> asyncio.Future[Any]:
        """Count a thread that has finished at once, whose result asyncio sets without `call_soon_threadsafe`."""
        job = run_in_executor(*arguments)
        costs.update(hand_overs=int(job.done()))
        return job

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("pistage.master.state.step_budget._CHECK_EVERY", 1)
        count(StepBudget, "_is_spent", "steps")
        count(ReadConnection, "execute_fetchall", "reads")
        count(driver._log, "write", "appends")
        count(driver.state._db, "execute", "writes")
        count(driver.state._db, "executemany", "writes")
        count(loop, "call_soon_threadsafe", "hand_overs")
        patch.setattr(loop, "run_in_executor", count_direct_result)
        yield costs
