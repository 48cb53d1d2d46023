"""Tests of deciding which pushes and pull requests get an untrusted run (one with restricted access).

The decision depends on the branch and the author. A strict project is a project with safer defaults turned on.
"""

from typing import Any

import pytest

from pistage.core.plans.git import GitEvent, GitFacts, PullRequest
from pistage.core.repositories.settings import Repository
from pistage.core.repositories.untrusted import UntrustedRules


def is_marked(settings: dict[str, Any], *, is_strict: bool = False, **facts: Any) -> bool:
    git = GitFacts(**{"repository": "r", "event": GitEvent.PUSH, "commit": "c", "default_branch": "main"} | facts)
    return UntrustedRules.of(Repository(url="u", **settings), is_strict=is_strict).marked(git).is_untrusted


def request(branch: str = "topic", author: str = "ada") -> dict[str, Any]:
    about = PullRequest(number=1, branch=branch, base="main", is_fork=False, author=author)
    return {"event": GitEvent.PULL_REQUEST, "pull_request": about}


@pytest.mark.parametrize(
    "facts",
    [
        {"branch": "dependabot/npm_and_yarn/left-pad-2"},
        {"branch": "dependabot-pip-flask-3"},
        {"branch": "renovate/all", "sender": "ada"},
        {"branch": "topic", "sender": "Renovate[bot]"},
        request(branch="dependabot/pip/flask"),
        request(author="dependabot[bot]"),
    ],
)
def test_bots_are_untrusted_in_a_strict_project(facts: dict[str, Any]) -> None:
    assert (is_marked({}, is_strict=True, **facts), is_marked({}, **facts)) == (True, False)


def test_strict_project_trusts_ordinary_branches() -> None:
    assert not is_marked({}, is_strict=True, branch="topic")
    assert not is_marked({}, is_strict=True, **request())


def test_pattern_makes_branches_untrusted_except_the_default_branch() -> None:
    settings = {"untrusted_branches": ("try/**", "m*")}
    marked = [is_marked(settings, branch=name) for name in ("try/a/b", "mine", "main", "topic")]
    assert (marked, is_marked(settings, **request("try/a"))) == ([True, True, False, False], True)


@pytest.mark.parametrize("facts", [{"branch": "topic"}, {"event": GitEvent.TAG, "tag": "v1"}, request()])
def test_unknown_sender_is_untrusted_if_any_author_is_listed_as_untrusted(facts: dict[str, Any]) -> None:
    settings = {"untrusted_authors": ("Intern",)}
    assert [is_marked(settings, sender=login, **facts) for login in ("intern", "", "ada")] == [True, True, False]


def test_pull_request_is_untrusted_if_its_pusher_is_untrusted_or_unknown() -> None:
    git = GitFacts(repository="r", commit="c", sender="ada", **request())
    distrust = UntrustedRules.of(Repository(url="u", untrusted_authors=("intern",)), is_strict=False)
    assert [distrust.marked(git, pusher).is_untrusted for pusher in ("intern", "", "bea")] == [True, True, False]


def test_closed_pull_request_is_judged_by_its_author_and_not_by_who_closed_it() -> None:
    settings, closed = {"untrusted_authors": ("bot",)}, {"event": GitEvent.PULL_REQUEST_CLOSED}
    assert not is_marked(settings, **request() | closed, sender="bot")
    assert is_marked(settings, **request(author="bot") | closed, sender="ada")


def test_branch_patterns_mark_neither_tags_nor_forks() -> None:
    rules = UntrustedRules(branches=("**",))
    fork = PullRequest(number=1, branch="topic", base="main", is_fork=True)
    for facts in ({"event": GitEvent.TAG, "tag": "v1"}, {"event": GitEvent.PULL_REQUEST, "pull_request": fork}):
        assert not rules.marked(GitFacts(repository="r", commit="c", **facts)).is_marked_untrusted
