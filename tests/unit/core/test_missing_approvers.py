"""Tests of the remedies for an approval that nobody can give."""

import pytest

from pistage.core.access import Role, UserKind
from pistage.core.approvals import ApprovalTerms, Approver
from pistage.core.missing_approvers import ApproverPool

USERS = (
    Approver(name="ada", kind=UserKind.LOCAL, role=Role.ADMIN, groups=("ops",)),
    Approver(name="bob", kind=UserKind.LOCAL, role=Role.RUNNER),
    Approver(name="eve", kind=UserKind.LOCAL, role=Role.VIEWER),
    Approver(name="bot", kind=UserKind.SERVICE, role=Role.ADMIN),
)
POOL = ApproverPool(project="shop", users=USERS, has_people=True)
RULE = "have an admin change --approved-by of the environment 'production'"
NEW = "add an approver (`pistage user add {0}` if the user is new, then"
NEW += " `pistage member add {0} --role {1} --project shop`)"


@pytest.mark.parametrize(
    ("approvers", "remedy"),
    [
        (("ada",), RULE),
        (("bot",), RULE),
        (("ada", "eve"), f"add an approver (`pistage member add eve --role runner --project shop`), or {RULE}"),
        (("adda",), f"{NEW.format('adda', 'runner')}, or {RULE}"),
        (("role:editor",), f"{NEW.format('NAME', 'editor')}, or {RULE}"),
        (("group:ops",), f"have another user log in as a member of group:ops with the runner role, or {RULE}"),
    ],
)
def test_remedy_fits_the_approvers_of_the_rule(approvers: tuple[str, ...], remedy: str) -> None:
    shortage = POOL.shortage_for(
        ApprovalTerms(starters=("ada",)), {"environment:production": approvers}, takes_two=False
    )
    assert shortage == f"nobody can approve it yet: {remedy}"


def test_self_is_suggested_if_only_the_file_excludes_the_starter() -> None:
    assert "`self: true`" in POOL.shortage_for(ApprovalTerms(by=("ada",), starters=("ada",)), {}, takes_two=False)
    assert "`self: true`" not in POOL.shortage_for(ApprovalTerms(by=("eve",), starters=("ada",)), {}, takes_two=False)


def test_one_approver_is_enough_unless_it_takes_two() -> None:
    terms = ApprovalTerms(starters=("ada",))
    assert POOL.shortage_for(terms, {}, takes_two=False) == ""
    assert POOL.shortage_for(terms, {}, takes_two=True).startswith("nobody but bob can approve it yet: add an approver")


def test_cluster_token_is_enough_without_users_unless_a_rule_names_approvers() -> None:
    empty = ApproverPool(project="shop", users=(), has_people=False)
    assert empty.shortage_for(ApprovalTerms(by=("ada",)), {}, takes_two=False) == ""
    assert "pistage user add ada" in empty.shortage_for(ApprovalTerms(), {"key": ("ada",)}, takes_two=False)
