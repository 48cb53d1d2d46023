"""A fixture that gives each test its own in-memory state machine."""

from collections.abc import Iterator

import pytest

from tests.support.core.machine.cluster import Cluster


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    cluster.db.close()
