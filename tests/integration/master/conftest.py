"""Shared fixtures for the integration tests of the master."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.master.fakes import Api, a_master


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    """Start a master for this test.

    With `each`, all values share one master, because starting it takes longer than a request.
    """
    async with a_master(tmp_path) as api:
        yield api
