"""Tests of the report that warns an administrator which access rights and runs a restore from backup brings back."""

from contextlib import closing

from pistage.core import commands as c
from pistage.core.machine.cluster import restores
from pistage.core.trigger_settings import After, AfterRule, Ending
from pistage.master.backup.reverted_changes import describe_reverted_changes
from tests.support.core.machine.cluster import Cluster, a_plan


def said_after(*commands: c.Command) -> str:
    cluster = Cluster()
    with closing(cluster.db):
        for command in commands:
            assert cluster.apply(command).error is None
        restores.mark_restored(cluster.db, restores.RestoreMark(at=9, state_at=1), skipped=0)
        restores.cancel_unfinished(cluster.db, cluster.index + 1, 9)
        return "\n".join(describe_reverted_changes(cluster.db))


def test_report_lists_the_access_that_is_restored() -> None:
    said = said_after(
        c.AddUser(at=1, name="ada", owner="cluster"),
        c.PutProject(at=1, name="open", is_public=True, owner="cluster"),
        c.PutProject(at=1, name="closed", owner="cluster"),
    )
    assert "remove any that you removed since: ada\n" in said
    assert "even if they were made private since: open\n" in said
    assert "if the cluster token was retired since, it is accepted again" in said


def test_runs_of_the_same_name_are_distinguished_by_project() -> None:
    plan = a_plan()
    said = said_after(
        c.PutProject(at=1, name="web", owner="cluster"),
        *(c.SubmitRun(at=1, run_id=one, project=one, owner="o", plan=plan, source="") for one in ("default", "web")),
    )
    for project in ("default", "web"):
        assert f"    pistage retry --failed --project {project} '{plan.name}#1'\n" in said


def test_downstream_run_that_was_due_is_skipped_and_listed() -> None:
    plan = a_plan()
    rule = AfterRule(afters=(After(pipeline=plan.name, state=Ending.ENDED),))
    said = said_after(
        c.PutAfter(at=1, id="rule", project="default", definition="Report", owner="o", rule=rule, source=""),
        c.SubmitRun(at=1, run_id="r", project="default", owner="o", plan=plan, source=""),
        c.CancelRun(at=2, run_id="r", owner="o", reason="stop"),
    )
    assert f"skipped because they may have run already: Report after {plan.name}#1\n" in said
