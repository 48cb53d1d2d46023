"""Tests that `pistage serve`, which starts a master or an agent, rejects unsafe settings before it changes anything.

The host runtime runs steps directly on the machine, without a container.
"""

from pathlib import Path

import pytest

from pistage.cli.commands.cluster.serve import serve_agent
from pistage.config.services import AgentConfig
from pistage.errors import PistageError


async def test_forbidden_host_runtime_is_rejected_before_joining(tmp_path: Path) -> None:
    with pytest.raises(PistageError, match="the host runtime lets every pipeline"):
        await serve_agent(AgentConfig(data_dir=tmp_path / "agent", runtime="host", join="refused if it were read"))
    assert not (tmp_path / "agent").exists()
