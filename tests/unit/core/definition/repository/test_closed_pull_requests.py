"""Tests of planning a pipeline file for the event `pull_request_closed`."""

import pytest

from pistage.core import codec
from pistage.core.definition.source.event_matching import reason_for_no_run
from pistage.core.demand import Demand, demands_of
from pistage.core.features import Feature
from pistage.core.field_versions import versions_in
from pistage.core.plans.compat import compat_variables
from pistage.core.plans.git import GitEvent, PullRequest
from pistage.core.plans.plan import Compat
from pistage.errors import PistageError
from tests.support.core.definition.commits import a_commit, plan_at

ABOUT = PullRequest(number=7, branch="fix", base="main", is_fork=False)
CLOSED = {"event": GitEvent.PULL_REQUEST_CLOSED, "branch": "", "pull_request": ABOUT}
HEAD = "on: pull_request_closed\nimage: alpine\n"


@pytest.mark.parametrize(
    ("on", "reason"),
    [
        ("pull_request_closed", None),
        ("{pull_request_closed: main, paths: [src], changed: [src]}", None),
        ("{pull_request_closed: release}", "'main' does not match on.pull_request_closed: release"),
        ("[push, pull_request]", "'on' has no 'pull_request_closed'"),
    ],
)
def test_only_the_event_and_the_base_branch_decide(on: str, reason: str | None) -> None:
    assert reason_for_no_run(a_commit(f"on: {on}\nrun: x", message="[skip ci]", **CLOSED)) == reason


@pytest.mark.parametrize("field", ["branch", "title"])
def test_the_text_of_a_pull_request_cannot_become_part_of_a_script(field: str) -> None:
    with pytest.raises(PistageError, match=f"git.pull_request.{field}"):
        plan_at(a_commit(f"{HEAD}run: echo {{{{ .git.pull_request.{field} }}}}", **CLOSED))


def test_older_masters_and_agents_never_get_the_run() -> None:
    plan = plan_at(a_commit(f"{HEAD}run: echo {{{{ .git.pull_request.is_merged }}}}", **CLOSED))
    assert max(versions_in(plan.git)) == 6
    assert Feature.CLOSED in codec.from_json(Demand, demands_of(plan)[0]).features


def test_older_agents_never_get_a_retirement() -> None:
    plan = plan_at(a_commit("on: push\nimage: alpine\nretires: review/a\nrun: x"))
    assert Feature.CLOSED in codec.from_json(Demand, demands_of(plan)[0]).features


def test_emulated_variables_name_the_pull_request() -> None:
    git = a_commit(HEAD, **CLOSED).git
    github, gitlab = (compat_variables(one, git, {}) for one in (Compat.GITHUB, Compat.GITLAB))
    assert (github["GITHUB_EVENT_NAME"], github["GITHUB_HEAD_REF"]) == ("pull_request", "fix")
    assert (gitlab["CI_MERGE_REQUEST_IID"], gitlab["CI_COMMIT_REF_SLUG"]) == ("7", "fix")
