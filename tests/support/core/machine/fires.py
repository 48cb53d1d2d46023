"""Schedule commands and queries for state machine tests."""

from dataclasses import replace
from typing import Any, cast

from pistage.core import commands as c
from pistage.core.plans.plan import Plan
from tests.support.core.machine.cluster import Cluster
from tests.support.core.plans import a_plan

DEFAULT = a_plan(name="night")


def fence(cluster: Cluster, name: str = "night") -> int:
    return int(cluster.db.execute("SELECT fence FROM schedule WHERE name = ?", (name,)).fetchone()[0])


def decided_until(cluster: Cluster, name: str = "night") -> int:
    return int(cluster.db.execute("SELECT decided_until FROM schedule WHERE name = ?", (name,)).fetchone()[0])


def fire(cluster: Cluster, nominal: int, name: str = "night", plan: Plan | None = DEFAULT, **said: Any) -> str:
    """Apply one schedule occurrence and return its verdict. Without a plan, it creates no run."""
    one = c.Fire(
        schedule_id=f"id-{name}",
        fence=said.pop("fence", None) or fence(cluster, name),
        nominal=nominal,
        after=said.pop("after", None) or decided_until(cluster, name),
        plan=None if plan is None else 0,
        run_id=f"run-{name}-{nominal}",
    )
    plans = () if plan is None else (c.FirePlan(plan=plan),)
    outcome = cluster.apply(c.FireSchedules(at=cluster.now, plans=plans, fires=(replace(one, **said),)))
    assert outcome.error is None
    return cast(list[str], outcome.value["verdicts"])[0]


def history(cluster: Cluster, name: str = "night") -> list[tuple[int, str, str]]:
    rows = cluster.db.execute(
        "SELECT nominal, outcome, reason FROM fire WHERE schedule_id = ? ORDER BY nominal", (f"id-{name}",)
    )
    return rows.fetchall()
