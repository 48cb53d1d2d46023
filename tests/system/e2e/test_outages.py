"""End-to-end tests of a job that keeps running through minutes without its master or agent, with default settings."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from tests.support.e2e.fleets import all_ended, attempts_of
from tests.support.e2e.processes import has_agent, output_of, processes, until

OUTAGE_S = 180
PADDING = "x" * 2_000
#: Prints 20 kB a second, which fills the buffers on the way to the master.
JOB = f"""\
name: Train
run: |
  echo started >>DIRECTORY/starts
  n=0
  until [ -e DIRECTORY/enough ]; do
    n=$((n + 1))
    echo "$n {PADDING}"
    sleep 0.1
  done
  echo $n >DIRECTORY/count
"""


@pytest.mark.nightly("tests/integration/master/agents/test_failure_detector.py")
async def test_job_survives_three_minutes_without_its_master_and_three_of_its_agents_silence(tmp_path: Path) -> None:
    async with processes(tmp_path) as (owned, api):
        del owned.environ["PISTAGE_LEASE"]
        owned.start_master()
        owned.start_agent("--allow-host-runtime", runtime="host")
        await until(lambda: has_agent(api))
        run = await api.submit(JOB.replace("DIRECTORY", str(tmp_path)))
        await until((tmp_path / "starts").exists)

        owned.kill("master")
        await asyncio.sleep(OUTAGE_S)
        owned.start_master()
        await until(lambda: has_agent(api))
        await until(lambda: output_of(api, run["id"]))

        owned.running["agent"].send_signal(signal.SIGSTOP)
        try:
            await asyncio.sleep(OUTAGE_S)
            _, explanation, _ = await owned.cli("why", run["id"])
        finally:
            owned.running["agent"].send_signal(signal.SIGCONT)
        assert b"is not connected: the task waits 3m" in explanation
        await until(lambda: has_agent(api))

        (tmp_path / "enough").touch()
        (ended,) = await all_ended(api, [run["id"]])
        assert [attempt["state"] for attempt in attempts_of(ended)] == ["succeeded"]
        assert (tmp_path / "starts").read_text() == "started\n"
        count = int((tmp_path / "count").read_text())
        expected = "".join(f"{number} {PADDING}\n" for number in range(1, count + 1))
        assert await output_of(api, run["id"]) == expected.encode()
