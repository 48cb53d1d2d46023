"""Tests of run captions in API responses, which help users distinguish the runs of one pipeline.

A caption consists of the run's title, parameters and scheduled time.
"""

import asyncio
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from pistage.core.commands import versions
from pistage.master.api import anonymous_fields
from tests.support.master.fakes import Api, a_master

SALES = """\
name: Sales
title: 'Sales of {{ .day }}'
inputs: {day: {}, key: {secret: true}}
tasks:
  main: {image: alpine, approve: true, run: 'true'}
"""
CAPTION = {"title": "Sales of monday", "parameters": {"day": "monday"}, "parameters_left_out": 0, "scheduled_at": None}


def caption_in(answer: dict[str, Any]) -> dict[str, Any]:
    return {key: answer[key] for key in CAPTION}


async def first_of(api: Api, path: str) -> dict[str, Any]:
    async with asyncio.timeout(30):
        while not (items := (await api.call("GET", f"/api/v1/{path}"))[1]["items"]):  # noqa: ASYNC110 - no event tells
            await asyncio.sleep(0.02)
    return dict(items[0])


async def retry_of(api: Api, run: dict[str, Any]) -> dict[str, Any]:
    await api.call("POST", f"/api/v1/runs/{run['id']}/cancel")
    await api.ended(run["id"])
    status, retry = await api.call("POST", f"/api/v1/runs/{run['id']}/retry")
    assert status == 201, retry
    return dict(retry)


async def test_caption_is_shown_in_runs_lists_approvals_and_retries(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        _, run = await api.call("POST", "/api/v1/runs", json={"definition": SALES, "with": {"day": "monday"}})
        answers = [run, await first_of(api, "runs"), await first_of(api, "approvals"), await retry_of(api, run)]
        assert [caption_in(one) for one in answers] == [CAPTION] * 4
        assert "monday" not in str(anonymous_fields.RUN(run))
        await api.call("POST", "/api/v1/runs/batch", json={"definition": SALES, "runs": [{"with": {"day": "friday"}}]})
        assert (await first_of(api, "runs"))["title"] == "Sales of friday"


async def test_retry_keeps_the_time_zone_of_a_deleted_schedule(tmp_path: Path) -> None:
    schedule = {"cron": "* * * * * *", "timezone": "Asia/Kolkata", "with": {"day": "monday"}}
    async with a_master(tmp_path) as api:
        await api.call("PUT", "/api/v1/schedules/often", json={"definition": SALES, "schedule": schedule})
        run = await first_of(api, "runs")
        assert run["scheduled_at"].endswith("+05:30") and run["parameters"] == {"day": "monday"}
        assert datetime.fromisoformat(run["scheduled_at"]) == datetime.fromisoformat(run["started_by"]["nominal"])
        await api.call("DELETE", "/api/v1/schedules/often")
        assert caption_in(await retry_of(api, run)) == caption_in(run)


async def test_run_without_a_stored_caption_uses_its_step_parameters(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions, "CAPTIONS_SINCE", versions.NEWEST + 1)
    async with a_master(tmp_path) as api:
        given = {"day": "monday", "key": {"from_secret": "key"}}
        _, run = await api.call("POST", "/api/v1/runs", json={"definition": SALES, "with": given})
        assert caption_in(run) == CAPTION | {"title": ""}
