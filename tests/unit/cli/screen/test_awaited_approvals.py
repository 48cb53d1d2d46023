"""Tests of how the run list describes runs that wait for an approval."""

from pistage.cli.screen.approvals import awaited_approvals


def test_task_is_named_unless_it_is_called_approval() -> None:
    assert awaited_approvals({"awaits_approval": ["deploy"]}) == "waits for an approval of deploy"
    assert awaited_approvals({"awaits_approval": ["approval"]}) == "waits for an approval"
