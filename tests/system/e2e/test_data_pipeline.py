"""End-to-end test of the job in conf/data-pipeline, using the commands in docs/guides/data-pipelines.md."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

from pistage.client import Client
from tests.support.chaos.cluster import TOKEN, Group, Shape, a_group, until
from tests.support.manual_examples import examples_of
from tests.support.paths import ROOT

FILES = {path.name: path.read_text(encoding="utf-8") for path in ROOT.glob("conf/data-pipeline/*.*")}
GUIDE = list(examples_of("guides/data-pipelines"))
STORAGE, DAY, REFUNDED = "/tmp/shop", "2026-03-01", {7, 100}
#: The customers and the tax of each region.
REGIONS = {"eu": ({1, 2, 3}, 20), "us": ({4, 5}, 0), "asia": ({6}, 10)}
_PATIENCE_S = 240


def test_the_guide_shows_the_files_of_the_example() -> None:
    shown = {one.file: one.text for one in GUIDE if one.file}
    assert shown == {name: FILES[name] for name in FILES.keys() - {"orders.yaml", "customers.yaml"}}


@pytest.mark.curl
@pytest.mark.sandbox
async def test_the_job_waits_for_its_inputs_and_totals_every_region(tmp_path: Path) -> None:
    _, register, deliver, start = (one for one in GUIDE if one.language == "sh")
    storage = tmp_path / "shop"
    hour = (datetime.now(UTC).hour + 12) % 24  # no schedule must fire during the test
    for name, written in FILES.items():
        text = re.sub(r"\b0 \d \* \* \*", f"0 {hour} * * *", written)
        (tmp_path / name).write_text(text.replace(STORAGE, str(storage)), encoding="utf-8")
    runtime = ("--runtime", "sandbox", "--ignore-images", "--bind-paths", str(storage))
    shape = Shape(masters=1, agent_flags=("--slots", "1"), runtimes={"a1": runtime, "a2": runtime})
    async with a_group(tmp_path, shape) as group, Client([group.urls["m1"]], TOKEN) as client:

        async def has_probed() -> bool:
            for run in (await client.fetch_runs(name="Revenue"))["items"]:
                tasks = {task["name"]: task for task in (await client.fetch_run(run["id"]))["tasks"]}
                if tasks["refunds"]["attempts"] and tasks["refunds"]["state"] == tasks["exports"]["state"] == "pending":
                    return True
            return False

        await run_commands(group, register.text)
        async with asyncio.TaskGroup() as terminals:
            script = terminals.create_task(run_commands(group, start.text))
            await until(has_probed, _PATIENCE_S)
            await run_commands(group, register.text + deliver.text)  # a new shell needs the variables again
        digests = await until(lambda: client.fetch_runs(name="Digest"), _PATIENCE_S, is_there=lambda one: one["items"])
        digest = b"".join([piece async for piece in client.follow_bytes(digests["items"][0]["id"])]).decode()

    for region in REGIONS:
        loaded = (storage / f"sales-{DAY}-{region}.csv").read_text(encoding="utf-8")
        assert loaded.splitlines() == [f"{order},{cents}" for order, cents in sales_of(region).items()]
    total = sum(sum(sales_of(region).values()) for region in REGIONS)
    assert script.result() == start.printed == f"{total} cents\n"
    assert f"revenue of {DAY} in cents is {total}\n" in digest


def sales_of(region: str) -> dict[int, int]:
    """Return the cents, including tax, of each sample order that the region must load."""
    customers, tax = REGIONS[region]
    orders = (order for order in range(1, 601) if order % 6 + 1 in customers and order not in REFUNDED)
    return {order: order * (100 + tax) // 10 for order in orders}


async def run_commands(group: Group, commands: str) -> str:
    """Run commands of the guide in a shell, and return their output. An HTTP error fails the test."""
    programs = f'curl() {{ command curl -sS --fail-with-body "$@"; }}\npython() {{ exec "{sys.executable}" "$@"; }}\n'
    done = await asyncio.to_thread(
        subprocess.run,
        ["sh", "-ec", programs + commands.replace(STORAGE, str(group.directory / "shop"))],
        env=group.environ | {"PISTAGE_SERVER": group.urls["m1"], "PYTHONPATH": str(ROOT), "no_proxy": "127.0.0.1"},
        cwd=group.directory,
        capture_output=True,
        text=True,
        timeout=2 * _PATIENCE_S,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
