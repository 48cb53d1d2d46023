"""The Pistage expressions for GitLab's predefined variables, pipeline sources, and keywords of `only` and `except`."""

from __future__ import annotations

from typing import Final

from pistage.core.plans.compat import EVENTS
from pistage.importers.conversion import among

IS_MERGE_REQUEST: Final = ".git.event == 'pull_request'"
#: The condition for each value of `$CI_PIPELINE_SOURCE`. `EVENTS` maps each Pistage event to its names at GitHub and
#: GitLab. The condition for a source holds for all the events that GitLab calls by that name.
SOURCE_CONDITIONS: Final = {
    source: among(".git.event", [event for event, (_, gitlab_name) in EVENTS.items() if gitlab_name == source])
    for _github_name, source in EVENTS.values()
}
#: `_OF_MERGE.format("X")` is the expression "X if .git.event == 'pull_request' else ''".
_OF_MERGE: Final = f"{{}} if {IS_MERGE_REQUEST} else ''"
_REF_NAME: Final = f".git.pull_request.branch if {IS_MERGE_REQUEST} else .git.branch ~ .git.tag"
#: The template expression for each predefined GitLab variable. It is empty where GitLab leaves the variable unset.
PREDEFINED_VARIABLES: Final = {
    "CI_COMMIT_BRANCH": ".git.branch",
    "CI_COMMIT_TAG": ".git.tag",
    "CI_COMMIT_REF_NAME": _REF_NAME,
    "CI_COMMIT_SHA": ".git.commit",
    "CI_COMMIT_MESSAGE": ".git.message",
    "CI_COMMIT_TITLE": '.git.message | split("\\n") | first',
    "CI_DEFAULT_BRANCH": ".git.default_branch",
    "CI_PROJECT_PATH": ".git.repository",
    "CI_PROJECT_NAME": ".git.repository | split('/') | last",
    "CI_PIPELINE_TRIGGERED": "''",
    "GITLAB_USER_LOGIN": ".git.sender",
    "CI_OPEN_MERGE_REQUESTS": ".git.pull_request.branch",
    "CI_MERGE_REQUEST_ID": _OF_MERGE.format(".git.pull_request.number"),
    "CI_MERGE_REQUEST_IID": _OF_MERGE.format(".git.pull_request.number"),
    "CI_MERGE_REQUEST_TITLE": _OF_MERGE.format(".git.pull_request.title"),
    "CI_MERGE_REQUEST_DRAFT": _OF_MERGE.format("(.git.pull_request.is_draft | string)"),
    "CI_MERGE_REQUEST_LABELS": _OF_MERGE.format("(.git.pull_request.labels | join(','))"),
    "CI_MERGE_REQUEST_DIFF_BASE_SHA": _OF_MERGE.format(".git.pull_request.base_commit"),
    "CI_MERGE_REQUEST_SOURCE_BRANCH_NAME": _OF_MERGE.format(".git.pull_request.branch"),
    "CI_MERGE_REQUEST_TARGET_BRANCH_NAME": _OF_MERGE.format(".git.pull_request.base"),
}
#: The condition for each keyword of `only` and `except` that Pistage has an equivalent for.
KEYWORD_CONDITIONS: Final = {
    "branches": ".git.branch != ''",
    "tags": ".git.tag != ''",
    "merge_requests": IS_MERGE_REQUEST,
    "pushes": SOURCE_CONDITIONS["push"],
    "schedules": SOURCE_CONDITIONS["schedule"],
    "web": SOURCE_CONDITIONS["web"],
}
UNSUPPORTED_KEYWORDS: Final = frozenset({"api", "chat", "external", "external_pull_requests", "pipelines", "triggers"})
