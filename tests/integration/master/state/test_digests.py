"""Tests of what the state digest covers."""

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from pistage import raft
from pistage.core import commands as c
from pistage.errors import Code, PistageError
from pistage.master.state.database import StateDatabase
from pistage.wire.entries import pack_command

ERRORS = [(Code.NOT_FOUND, "no run"), (Code.NOT_FOUND, "reworded"), (Code.CONFLICT, "no run")]


@pytest.mark.parametrize(("version", "distinct"), [(6, 3), (7, 2)])
def test_wording_of_an_error_counts_only_before_version_7(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: int, distinct: int
) -> None:
    commands = [c.RaiseVersion(command_version=version), c.SetRunPriority(run_id="r", priority=1, owner="a")]
    digests = set()
    for number, error in enumerate(ERRORS):
        monkeypatch.setattr("pistage.core.machine.runs.states.PistageError", Mock(return_value=PistageError(*error)))
        with closing(StateDatabase(tmp_path / f"{number}.db")) as state:
            state.apply([raft.Entry(index=at, term=1, payload=pack_command(one)) for at, one in enumerate(commands, 1)])
            digests.add(state.position.digest)
    assert len(digests) == distinct
