"""Fixtures for the end-to-end tests, including the Docker engine that runs their steps."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.e2e.local_runs import here
from tests.support.e2e.watching import Engine
from tests.support.engine import require_engine
from tests.support.kubernetes.agents import baseline, restricted
from tests.support.kubernetes.fixtures import kubernetes

__all__ = ["baseline", "here", "kubernetes", "restricted"]


@pytest.fixture
def engine(tmp_path: Path) -> Engine:
    return Engine(require_engine().removeprefix("unix://"), tmp_path)
