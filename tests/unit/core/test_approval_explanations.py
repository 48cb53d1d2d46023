"""The two sentences and the remedies of a waiting approval."""

from typing import Any

import pytest

from pistage.core.access import Role, UserKind
from pistage.core.approval_explanations import ApprovalExplanation, OpenApproval, RetriedRun, explain_approval
from pistage.core.approvals import ApprovalTerms, Approver
from pistage.core.missing_approvers import ApproverPool
from pistage.core.repositories.pushes import ForgeAccount

USERS = [Approver(name=name, kind=UserKind.LOCAL, role=Role.RUNNER) for name in ("ada", "bob", "cy", "di", "ed")]
POOL = ApproverPool(project="shop", users=USERS, has_people=True)
LEAD = {"takes_two": True, "forge_url": "https://git.test", "unlinked": (ForgeAccount(login="lead", id="7"),)}
UNLINKED = "the Git account lead is not linked to a user."


def explained(*starters: str, approvers: tuple[str, ...] = ("ada", "bob"), **facts: Any) -> ApprovalExplanation:
    demands = {"environment:live": approvers} if approvers else {}
    asked = OpenApproval(terms=ApprovalTerms(starters=starters), demands=demands, repository="shop/app", **facts)
    return explain_approval(POOL, asked)


@pytest.mark.parametrize(
    ("found", "who", "why"),
    [
        (explained(), "ada or bob can approve.", "Others are not approvers of the environment 'live'."),
        (explained(approvers=()), "ada, bob, cy or 2 others can approve.", "Others lack the runner role."),
        (explained("ada", "cy"), "bob can approve.", "ada caused this run, so somebody else must approve."),
        (
            explained("ada", "bob"),
            "Nobody can approve yet.",
            "ada and bob caused this run, so somebody else must approve.",
        ),
        (
            explained(**LEAD),
            "Both ada and bob must approve.",
            f"An approver could have caused this run, because {UNLINKED}",
        ),
        (
            explained("bob", **LEAD),
            "Two people must approve, but only ada can.",
            f"bob may have caused this run, and {UNLINKED}",
        ),
    ],
)
def test_two_sentences_say_who_can_approve_and_why_others_cannot(
    found: ApprovalExplanation, who: str, why: str
) -> None:
    assert (found.who, found.why) == (who, why)


def test_first_approval_and_proven_accounts_change_who_is_needed() -> None:
    assert explained(first_approver="ada", **LEAD).who == "ada has approved, and bob must approve too."
    assert explained("bob", first_approver="ada", **LEAD).who.endswith("nobody can give the second approval yet.")
    assert explained("ada", first_approver="ada", **LEAD).who == "Two people must approve, but only bob can."
    assert explained(cleared=frozenset({"bob"}), **LEAD).who.startswith("bob can approve alone")
    assert explained(approvers=("ada", "bob", "cy"), **LEAD).who == "Two of ada, bob and cy must approve."


def test_only_remedies_that_can_help_are_offered() -> None:
    assert explained("ada").remedies == ()
    assert [one.code for one in explained(**LEAD).remedies] == ["link_pusher"]
    link, change = explained("bob", **LEAD).remedies
    assert "`pistage user link NAME --forge https://git.test --id 7`" in link.hint
    assert change.as_json() == {"code": "change_environment_approvers", "environment": "live", "repository": "shop/app"}
    add, _ = explained(approvers=("zoe",)).remedies
    assert "`pistage member add zoe --role runner --project shop`" in add.hint
    assert "self" not in POOL.shortage_for(ApprovalTerms(), {"key": ("ada",)}, takes_two=True)


def test_retry_by_another_user_comes_first_if_it_lets_enough_users_approve() -> None:
    def retries(*starters: str, **facts: Any) -> list[tuple[str, ...]]:
        first = explained(*starters, **facts).remedies[:1]
        fields = ("approver", "retrier", "run_id")
        return [tuple(map(one.fields.__getitem__, fields)) for one in first if one.code == "retry_as_other_user"]

    pushed = RetriedRun(id="r1", title="CI#1", starters=("bob",))
    again = RetriedRun(id="r2", title="CI#2", starters=("ada", "bob"))
    assert retries("ada", "bob", retried=(pushed,)) == [("ada", "bob", "r1")]
    assert retries("ada", "bob", retried=(again, pushed)) == [("ada", "bob", "r1")]
    assert retries("ada", "bob", retried=(again,)) == []  # both caused the earlier run too
    assert retries("bob", "cy", retried=(pushed,)) == []  # ada can approve
    assert retries("ada", "bob", retried=(pushed,), **LEAD) == []  # ada could not approve alone
