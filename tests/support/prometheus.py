"""Runs Prometheus and its `promtool`, and parses responses of `/metrics`."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import yaml

from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.suite.needs import require

SCRAPE_S = 2
_UNITS_S = {"m": 60, "h": 3600}
_SHORTEST_S, _LONGEST_S = 10, 20


def promtool(*words: object, given: str = "") -> None:
    """Assert that `promtool` succeeds."""
    path = require("promtool")
    done = subprocess.run([path, *map(str, words)], input=given.encode(), capture_output=True, timeout=120, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()


def check_metrics(text: str) -> None:
    """Assert that Prometheus accepts this scrape response."""
    assert samples_in(text)
    promtool("check", "metrics", given=text)


def samples_in(text: str) -> dict[str, float]:
    """Return the value of each series, keyed by its name and labels as written. Assert that there are no duplicates."""
    pairs = [line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#")]
    assert len(dict(pairs)) == len(pairs)
    return {series: float(value) for series, value in pairs}


def shipped_alerts() -> list[dict[str, Any]]:
    groups = yaml.safe_load((ROOT / "conf/deploy/alerts.yaml").read_text(encoding="utf-8"))["groups"]
    return [rule for group in groups for rule in group["rules"]]


def faster(rule: Mapping[str, Any]) -> dict[str, Any]:
    """Scale the durations of an alerting rule: its `for`, its ranges, and thresholds such as `30 * 60`.

    A minute becomes a second, within bounds. Days keep their ratios, because a trend compares ranges of days.
    """

    def scaled(seconds: int) -> int:
        return min(max(seconds // 60, _SHORTEST_S), _LONGEST_S)

    def duration(found: re.Match[str]) -> str:
        count, unit = int(found[1]), found[2]
        return f"{count * _SHORTEST_S if unit == 'd' else scaled(count * _UNITS_S[unit])}s"

    expr = re.sub(r"(\d+) \* (60|3600)\b", lambda found: str(scaled(int(found[1]) * int(found[2]))), rule["expr"])
    texts = {"expr": expr, "for": rule["for"]}
    return {**rule, **{key: re.sub(r"\b(\d+)([mhd])\b", duration, text) for key, text in texts.items()}}


class PrometheusServer:
    """A client for a running Prometheus."""

    def __init__(self, session: aiohttp.ClientSession, url: str) -> None:
        self._session, self._url = session, url

    async def query(self, expr: str) -> list[dict[str, str]]:
        """Return the labels of each resulting series, or nothing while the server starts."""
        async with self._session.get(f"{self._url}/api/v1/query", params={"query": expr}) as answer:
            if answer.status == 503:
                return []
            return [one["metric"] for one in (await answer.json())["data"]["result"]]


@asynccontextmanager
async def a_prometheus(
    directory: Path, token: str, jobs: Mapping[str, Sequence[str]]
) -> AsyncIterator[PrometheusServer]:
    """Start Prometheus with faster copies of the shipped alerts. `jobs` maps job names to the addresses to scrape."""
    path = require("prometheus")
    rules = {"groups": [{"name": "pistage", "rules": list(map(faster, shipped_alerts()))}]}
    settings = {
        "global": {"scrape_interval": f"{SCRAPE_S}s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.json"],
        "scrape_configs": [
            {"job_name": job, "authorization": {"credentials": token}, "static_configs": [{"targets": targets}]}
            for job, targets in jobs.items()
        ],
    }
    address = f"127.0.0.1:{free_port()}"
    with _started(path, directory, address, {"alerts.json": rules, "prometheus.yml": settings}) as server:
        try:
            async with aiohttp.ClientSession() as session:
                yield PrometheusServer(session, f"http://{address}")
        finally:
            server.kill()


def _started(path: str, directory: Path, address: str, files: Mapping[str, object]) -> subprocess.Popen[bytes]:
    directory.mkdir()
    for name, content in files.items():
        (directory / name).write_text(json.dumps(content), encoding="utf-8")
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    return subprocess.Popen([path, *options, "--log.level=warn"], cwd=directory)
