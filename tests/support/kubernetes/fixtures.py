"""Fixtures for tests with the marker `kubernetes`; a conftest imports them."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.kubernetes.cluster import Cluster, Namespace, SpareApiServer, SpareNode, require_cluster


@pytest.fixture
def kubernetes() -> Cluster:
    return require_cluster()


@pytest.fixture
async def namespace(kubernetes: Cluster, tmp_path: Path) -> AsyncIterator[Namespace]:
    async with kubernetes.namespace(tmp_path) as made:
        yield made


@pytest.fixture
async def spare_node(kubernetes: Cluster) -> AsyncIterator[SpareNode]:
    async with kubernetes.spare_node() as node:
        yield node


@pytest.fixture
async def spare_api_server(kubernetes: Cluster) -> AsyncIterator[SpareApiServer]:
    async with kubernetes.spare_api_server() as server:
        yield server
