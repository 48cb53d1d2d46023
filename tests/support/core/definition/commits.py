"""Builders of commits with pipeline files in `.pistage/`, and of their plans."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest

from pistage.core.definition import Finding, build_plan
from pistage.core.plans.git import GitEvent, GitFacts, PullRequest
from pistage.core.plans.plan import Plan
from pistage.core.repositories.commits import Commit
from pistage.errors import PistageError
from tests.support.core.definition.documents import library

FILE = ".pistage/ci.yaml"
EXAMPLE = """\
name: CI
on: {push: [main, 'release/*'], tag: 'v*', pull_request: true}
uses:
  test: {image: 'python:3.13', run: pytest}
  deploy:
    needs: [test]
    when: .git.branch == 'main'
    secrets: {KEY: deploy-key}
    image: alpine
    run: ./deploy.sh
"""


def a_commit(
    text: str | bytes, files: Mapping[str, str] | None = None, changed: tuple[str, ...] | None = None, **facts: Any
) -> Commit:
    """Build a push to main with the pipeline file `text`. `files` has other files, by path under `.pistage/`."""
    known = {"repository": "shop/prices", "event": GitEvent.PUSH, "commit": "a" * 40, "branch": "main", "file": FILE}
    others = {f".pistage/{path}": one.encode() for path, one in (files or {}).items()}
    own = text.encode() if isinstance(text, str) else text
    return Commit(git=GitFacts(**known | facts), files={FILE: own} | others, changed=changed)


def of_pull_request(base: str = "main", **given: Any) -> dict[str, Any]:
    """Return the arguments of `a_commit` for a pull request."""
    about = PullRequest(**{"number": 7, "branch": "topic", "base": base} | given)
    return {"event": GitEvent.PULL_REQUEST, "branch": "", "pull_request": about}


def of_tag(name: str) -> dict[str, Any]:
    return {"event": GitEvent.TAG, "branch": "", "tag": name}


def plan_at(commit: Commit, actions: Mapping[str, str] | None = None, **options: Any) -> Plan:
    return build_plan(commit.files[FILE], actions=library(actions or {}), commit=commit, **options).plan


def errors_at(commit: Commit, actions: Mapping[str, str] | None = None, **options: Any) -> list[Finding]:
    with pytest.raises(PistageError) as raised:
        plan_at(commit, actions, **options)
    return [Finding(**one) for one in raised.value.details["findings"] if one["severity"] == "error"]
