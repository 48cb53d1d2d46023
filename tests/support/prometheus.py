"""Runs Prometheus' `promtool` and parses responses of `/metrics`."""

from __future__ import annotations

import os
import shutil
import subprocess

import pytest


def promtool(*words: object, given: str = "") -> None:
    """Assert that `promtool` succeeds. If it is not installed, skip the test (fail in CI)."""
    path = shutil.which(os.environ.get("PISTAGE_TEST_PROMTOOL") or "promtool")
    if path is None:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(
            "no promtool: scripts/services/promtool install DIR"
        )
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
