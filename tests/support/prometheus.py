"""Prometheus' own checker, and a reader of what `/metrics` serves."""

from __future__ import annotations

import os
import shutil
import subprocess

import pytest


def promtool(*words: object, given: str = "") -> None:
    """Assert that promtool has no complaint. Without the program, skips the test; fails it in CI."""
    path = shutil.which(os.environ.get("PISTAGE_TEST_PROMTOOL") or "promtool")
    if path is None:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(
            "no promtool: scripts/services/promtool install DIR"
        )
    done = subprocess.run([path, *map(str, words)], input=given.encode(), capture_output=True, timeout=120, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()


def check_metrics(text: str) -> None:
    """Assert that Prometheus takes this answer to a scrape."""
    assert samples_in(text)
    promtool("check", "metrics", given=text)


def samples_in(text: str) -> dict[str, float]:
    """The value of each series, by its name and labels as they are written. None may stand twice."""
    pairs = [line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#")]
    assert len(dict(pairs)) == len(pairs)
    return {series: float(value) for series, value in pairs}
