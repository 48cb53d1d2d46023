"""Tests of how an agent reliably reports task progress to the masters.

It batches the events of attempts (executions of tasks) into reports, and resends them until a master commits them to
the Raft log.
"""

import asyncio

import pytest

from pistage.agent.session.reports import Reports
from pistage.core import codec, limits
from pistage.core.attempt_events import WrittenSummary
from pistage.core.commands import Accepted, Finished, StepStarted
from pistage.core.model import Result, State
from pistage.wire import EventReport


def event(number: int, attempt: str = "a") -> Accepted:
    return Accepted(at=number, attempt_id=attempt, fence=1)


async def pumped(reports: Reports, count: int) -> list[EventReport]:
    sent: asyncio.Queue[EventReport] = asyncio.Queue()
    async with asyncio.TaskGroup() as group:
        pump = group.create_task(reports.pump(sent.put))
        got = [await sent.get() for _ in range(count)]
        pump.cancel()
    return got


async def test_events_are_resent_in_order_until_committed() -> None:
    reports = Reports()
    for number in range(3):
        reports.add(event(number))
    (first,) = await pumped(reports, 1)
    reports.begin_session()
    (again,) = await pumped(reports, 1)
    assert again.events == first.events
    assert again.number > first.number
    assert reports.on_reported(again.number) == list(first.events)
    assert reports.on_reported(again.number) == []


async def test_acknowledgement_from_an_earlier_session_commits_nothing() -> None:
    reports = Reports()
    reports.add(event(1))
    (first,) = await pumped(reports, 1)
    reports.begin_session()
    assert reports.on_reported(first.number) == []


async def test_report_has_a_maximum_number_of_events() -> None:
    reports = Reports()
    for number in range(limits.REPORT_BATCH_MAX + 1):
        reports.add(event(number))
    sizes = [len(report.events) for report in await pumped(reports, 2)]
    assert sizes == [limits.REPORT_BATCH_MAX, 1]


async def test_outputs_in_a_report_are_limited_to_one_raft_entry() -> None:
    reports = Reports()
    result = Result(state=State.SUCCEEDED)
    for number in range(3):
        reports.add(Finished(at=number, attempt_id="a", fence=1, result=result, outputs=f'{{"a": "{"x" * 700_000}"}}'))
    assert [len(report.events) for report in await pumped(reports, 3)] == [1, 1, 1]


@pytest.mark.parametrize("character", ["x", "\x01"])
async def test_many_full_summaries_and_test_reports_fit_one_raft_entry(character: str) -> None:
    reports, result = Reports(), Result(state=State.SUCCEEDED)
    tests = f'{{"a": "{"x" * (limits.REPORT_BYTES_MAX + limits.ANNOTATIONS_BYTES_MAX)}"}}'
    summary = WrittenSummary(markdown=character * limits.SUMMARY_BYTES_MAX, is_truncated=False)
    for number in range(64):
        reports.add(Finished(at=number, attempt_id="a", fence=1, result=result, reports=tests, summary=summary))
    (report,) = await pumped(reports, 1)
    assert len(codec.to_json(EventReport, report).encode()) < limits.ENTRY_BYTES_MAX


async def test_events_of_an_abandoned_attempt_are_dropped() -> None:
    reports = Reports()
    reports.add(event(1, "kept"))
    reports.add(event(2, "given up"))
    reports.forget("given up")
    (report,) = await pumped(reports, 1)
    assert [one.attempt_id for one in report.events] == ["kept"]


async def test_quickly_finished_step_needs_only_one_report(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.agent.session.reports._END_WAIT_S", 3_600.0)
    reports, finished = Reports(), Finished(at=2, attempt_id="a", fence=1, result=Result(state=State.SUCCEEDED))
    started = StepStarted(at=1, attempt_id="a", fence=1, step="1")
    async with asyncio.TaskGroup() as group:
        pump = group.create_task(pumped(reports, 1))
        for one in (started, finished):
            for _ in range(10):  # event loop iterations
                asyncio.get_running_loop().call_soon((turn := asyncio.Event()).set)
                await turn.wait()
            reports.add(one)
    assert [report.events for report in pump.result()] == [(started, finished)]


async def test_acceptance_is_reported_without_waiting_for_more_events() -> None:
    reports = Reports()
    async with asyncio.TaskGroup() as group:
        pump = group.create_task(pumped(reports, 1))
        asyncio.get_running_loop().call_later(1, (is_idle := asyncio.Event()).set)
        await is_idle.wait()
        added_at = asyncio.get_running_loop().time()
        reports.add(event(1))
    assert [report.events for report in pump.result()] == [(event(1),)]
    assert asyncio.get_running_loop().time() - added_at < 0.01
