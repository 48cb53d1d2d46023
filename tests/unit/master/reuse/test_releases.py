"""Tests of which differences between two deployments make them different releases."""

import json
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from pistage.core.plans.approvals import Approval
from pistage.core.plans.fingerprints import WHOLE_FILE, Fingerprint
from pistage.core.plans.plan import Checkout, Task
from pistage.core.plans.runtime_expressions import LateKind, LateText, LateValue
from pistage.errors import Code, PistageError
from pistage.master.reuse.releases import contents_of
from pistage.value import replace
from tests.support.core.machine.local_replica import LocalReplica
from tests.support.core.plans import a_plan, a_task

OLD, NEW = "a" * 40, "b" * 40
UNKNOWN = ("run 7", "run 7")


def checking_out(**fields: Any) -> Task:
    return replace(a_task(**fields), checkout=Checkout())


async def release(
    task: Task,
    commit: str = OLD,
    *,
    edited: str = "",
    filtered: str | None = None,
    has_repository: bool = True,
    error: Code | None = None,
) -> tuple[str, str]:
    """Return the digests for a commit that changed the folder `edited`. The task `filtered` has `paths: src`."""
    replica, digests = LocalReplica(), AsyncMock()
    filters = () if filtered is None else (Fingerprint(task=filtered, definitions=(), paths=("src",)),)
    replica.submit(replace(a_plan(task), fingerprints=filters))
    replica.db.execute(
        "REPLACE INTO task_values (run_id, position, outputs, late) VALUES (?, 0, '{}', ?)",
        ("r1", json.dumps(["1.0"] * len(task.late))),
    )
    digests.of_artifacts.side_effect = PistageError(error, "unreadable") if error else lambda _: {}
    digests.of_commit.side_effect = lambda _, __, lists: [edited if one in {"**", edited} else "" for (one,) in lists]
    own = SimpleNamespace(age=7, commit=commit, file="ci.yaml", task=task.name)
    case = SimpleNamespace(run_id="r1", position=0, own=own, stored=object() if has_repository else None)
    return await contents_of(replica, digests, case)


@pytest.mark.parametrize(
    ("task", "edited", "filtered", "differs"),
    [
        (checking_out(), "", None, False),
        (checking_out(), "docs", None, True),
        (checking_out(), "docs", "main", True),
        (checking_out(), "docs", WHOLE_FILE, True),
        (checking_out(), "src", "main", True),
        (checking_out(volume="built"), "", "main", True),
        (checking_out(script="echo $PISTAGE_RUN_ID"), "", None, True),
        (a_task(), "", None, True),
        (a_task(), "src", "main", True),
    ],
)
async def test_a_new_commit_changes_the_digests_only_if_the_task_may_notice(
    task: Task, edited: str, filtered: str | None, differs: bool
) -> None:
    old, new = await release(task, filtered=filtered), await release(task, NEW, edited=edited, filtered=filtered)
    assert (old != new) is differs


async def test_the_commit_id_in_a_script_makes_another_release() -> None:
    old, new = [await release(checking_out(script=f"ship {one}"), one, filtered="main") for one in (OLD, NEW)]
    assert old != new


async def test_an_approval_hides_the_contents_only_if_it_has_inputs() -> None:
    assert await release(replace(a_task(), approval=Approval())) == await release(a_task())
    assert await release(replace(a_task(), approval=Approval(inputs='{"version": {}}'))) == UNKNOWN


async def test_the_run_stands_for_contents_that_can_never_be_known() -> None:
    assert await release(checking_out(), "", has_repository=False) == UNKNOWN
    assert await release(a_task(), error=Code.NOT_FOUND) == UNKNOWN
    with pytest.raises(PistageError, match="unreadable"):
        await release(a_task(), error=Code.UNAVAILABLE)


async def test_an_output_of_another_task_identifies_a_release_without_a_repository() -> None:
    version = LateValue(
        kind=LateKind.ENV, at="1", name="V", text=LateText(template="{{ needs.build.outputs.version }}")
    )
    task = replace(a_task(), late=(version,))
    assert await release(task, has_repository=False) == await release(task, NEW) != UNKNOWN
    assert await release(replace(task, checkout=Checkout()), has_repository=False) == UNKNOWN
