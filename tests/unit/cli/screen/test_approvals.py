"""Test of how the CLI's run list describes a run that waits for a manual approval."""

from pistage.cli.screen.approvals import awaited_approvals


def test_status_names_the_waiting_task_unless_its_name_is_approval() -> None:
    assert awaited_approvals({"awaits_approval": ["deploy"]}) == "waits for an approval of deploy"
    assert awaited_approvals({"awaits_approval": ["approval"]}) == "waits for an approval"
