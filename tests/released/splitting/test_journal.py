"""An upgraded agent continues an attempt whose share an agent of 0.5.0 has written."""

from unittest.mock import Mock

from pistage.agent.attempt.shares import AttemptShare
from pistage.core.model import Result, State


async def test_a_retry_of_only_the_failed_files_does_not_pass() -> None:
    note = {"path": "/workspace/.pistage-split", "at_s": 1, "files": "a\0b", "is_rerun": True, "had_reports": False}
    share = AttemptShare(Mock(read={"share": note}.get), Mock(), Mock(), is_on_host=False)
    result = await share.checked(Result(state=State.SUCCEEDED, exit_code=0))
    assert result.state is State.FAILED
    assert "retry the job" in result.reason
