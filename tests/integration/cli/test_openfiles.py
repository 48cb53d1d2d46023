"""Tests that a master raises its limit on open files, or warns if it cannot."""

import resource
from collections.abc import Iterator

import pytest

from pistage.cli.commands.cluster.serve import allow_many_open_files


@pytest.fixture(autouse=True)
def limits_as_they_were() -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_limit_is_raised_but_never_lowered(caplog: pytest.LogCaptureFixture) -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (500, hard))
    for wanted in (600, 550):
        assert allow_many_open_files(wanted) == wanted
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (600, hard)
    assert not caplog.records


def test_limit_that_cannot_be_raised_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert hard != resource.RLIM_INFINITY
    assert allow_many_open_files(hard + 1) == hard
    assert "may open only" in caplog.text
    assert soft <= hard
