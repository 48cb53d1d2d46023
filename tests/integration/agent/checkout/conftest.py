from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.agent.checkouts import CheckingOut, CheckoutServer, a_checkout_server
from tests.support.git.server import WorkingTree


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[CheckoutServer]:
    async with a_checkout_server(tmp_path / "server") as made:
        yield made


@pytest.fixture
def prices(server: CheckoutServer) -> WorkingTree:
    return server.repository("prices")


@pytest.fixture
def check_out(tmp_path: Path, server: CheckoutServer) -> CheckingOut:
    return CheckingOut(tmp_path, server.remote())
