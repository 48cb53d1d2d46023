"""Tests of the options of `pistage dev`."""

import pytest

from pistage.agent.runtimes.common.binds import allowed_bind
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.cli.root import execute


def test_bind_paths_allow_a_linked_directory_by_both_names(tmp_path, monkeypatch):
    (tmp_path / "private/tmp").mkdir(parents=True)
    (tmp_path / "tmp").symlink_to("private/tmp")  # as on macOS
    allowed = []

    async def dev(home, config, choose, **named):
        allowed.extend(choose().open_paths)

    monkeypatch.setattr("pistage.cli.commands.cluster.dev._dev", dev)
    monkeypatch.setattr("pistage.cli.commands.cluster.dev.start_logging", lambda *_, **__: None)
    paths = f"{tmp_path}/tmp/shop, {tmp_path}/tmp/../other"
    assert execute(["dev", "--listen", "127.0.0.1:0", "--runtime", "host", "--bind-paths", paths]) == 0
    for path in ("tmp/shop", "private/tmp/shop", "private/other"):
        assert allowed_bind(f"{tmp_path}/{path}", allowed)[0] == f"{tmp_path}/{path}"
    with pytest.raises(ExecutionError):
        allowed_bind(f"{tmp_path}/other", allowed)
