"""What a list of runs says of those that wait for a person."""

from pistage.cli.screen.approvals import awaited_approvals


def test_a_task_is_named_unless_its_name_says_nothing() -> None:
    assert awaited_approvals({"awaits_approval": ["deploy"]}) == "waits for an approval of deploy"
    assert awaited_approvals({"awaits_approval": ["approval"]}) == "waits for an approval"
