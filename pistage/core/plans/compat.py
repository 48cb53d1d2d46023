"""The key `compat`: emulation of GitHub Actions and GitLab CI variables.

The agent wraps the step's `run` in a script that sets further variables; see `pistage.agent.attempt.compat`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Set
from typing import Final

from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.git_variables import as_variable
from pistage.core.plans.plan import Compat

#: The GitHub and GitLab names of each event. A local run counts as a push.
EVENTS: Final[Mapping[str, tuple[str, str]]] = {
    "push": ("push", "push"),
    "tag": ("push", "push"),
    "local": ("push", "push"),
    "pull_request": ("pull_request", "merge_request_event"),
    "schedule": ("schedule", "schedule"),
    "manual": ("workflow_dispatch", "web"),
}
#: The variable for the user who started this run. In a retry it differs from GITHUB_ACTOR, and the leader sets it.
TRIGGERING_ACTOR: Final = "GITHUB_TRIGGERING_ACTOR"
#: The variables that the wrapper sets, because only the step's container knows their values.
WRAPPER_VARIABLES: Final[Mapping[Compat, Set[str]]] = {
    Compat.GITHUB: {
        *("GITHUB_ENV", "GITHUB_OUTPUT", "GITHUB_PATH", "GITHUB_STEP_SUMMARY", "GITHUB_WORKSPACE"),
        *("APT_CONFIG", "DEBIAN_FRONTEND", "PATH", "RUNNER_ARCH", "RUNNER_TEMP"),
    },
    Compat.GITLAB: {"CI_PROJECT_DIR"},
}
#: The variables that have the same value in every run of a task.
_CONSTANT: Final = frozenset({"CI", "GITHUB_ACTIONS", "GITHUB_JOB", "RUNNER_OS", "CI_JOB_NAME", "GITLAB_CI"})


def compat_variables(compat: Compat, git: GitFacts | None, own: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that GitHub Actions or GitLab CI would set, for a step that emulates it.

    `compat` selects the CI system. The values come from the Git context and from `own`, the run's PISTAGE_ variables.
    """
    facts = git or GitFacts(repository="", event=GitEvent.LOCAL, commit="")
    made = _variables_of(compat, facts, own)
    return {"CI": "true"} | {name: as_variable(value) for name, value in made.items() if value is not None}


def is_set_by(compat: Compat, name: str) -> bool:
    """Return whether Pistage provides the variable `name` when it emulates GitHub Actions or GitLab CI.

    `compat` selects the emulated system. A variable counts even if that system sets it only in some runs. The importers
    use the result to find scripts that read a variable which would be missing.
    """
    return name in compat_names(compat) or name in WRAPPER_VARIABLES[compat]


def is_fact_of_run(compat: Compat, name: str) -> bool:
    """Return whether `name` is an emulated GitHub Actions or GitLab CI variable that varies between runs.

    Such a variable describes the run or its commit. `compat` selects the emulated CI system.
    """
    return name not in _CONSTANT and name in compat_names(compat)


def compat_names(compat: Compat) -> Set[str]:
    """Return the names of all variables that `compat_variables` may set."""
    facts = GitFacts(repository="", event=GitEvent.LOCAL, commit="")
    return {"CI", *_variables_of(compat, facts, {})}


def output_variable_of(step_id: str, name: str) -> str:
    """Return the name of the environment variable that passes a step's GitHub Actions output to later steps.

    For example, if the step `build` writes `tag` to $GITHUB_OUTPUT, the variable is STEPS_BUILD_TAG. The writing step
    gets its `step_id` from the variable GITHUB_ACTION.
    """
    return re.sub("[^A-Z0-9]", "_", f"STEPS_{step_id}_{name}".upper())


def _variables_of(compat: Compat, git: GitFacts, own: Mapping[str, str]) -> dict[str, str | None]:
    """Return all variables of the emulated system, with None for those that it does not set in this run."""
    return _of_github(git, own) if compat is Compat.GITHUB else _of_gitlab(git, own)


def _of_github(git: GitFacts, own: Mapping[str, str]) -> dict[str, str | None]:
    pull = git.pull_request if git.is_of_pull_request else None
    github_event, _gitlab_event = EVENTS[GitEvent.PULL_REQUEST if pull else git.event]
    return {
        "GITHUB_ACTIONS": "true",
        "GITHUB_ACTOR": git.sender,
        "GITHUB_BASE_REF": pull.base if pull else "",
        "GITHUB_EVENT_NAME": github_event,
        "GITHUB_HEAD_REF": pull.branch if pull else "",
        "GITHUB_JOB": own.get("PISTAGE_TASK", "").partition(":")[0],  # without the label of a matrix job
        "GITHUB_REF": f"{pull.ref}/merge" if pull else git.ref,
        "GITHUB_REF_NAME": f"{pull.number}/merge" if pull else git.tag or git.branch,
        "GITHUB_REF_TYPE": "tag" if git.tag else "branch",
        "GITHUB_REPOSITORY": git.repository,
        "GITHUB_REPOSITORY_OWNER": git.repository.partition("/")[0],
        "GITHUB_RUN_ATTEMPT": own.get("PISTAGE_ATTEMPT"),
        "GITHUB_RUN_ID": own.get("PISTAGE_RUN_NUMBER"),
        "GITHUB_RUN_NUMBER": own.get("PISTAGE_RUN_NUMBER"),
        "GITHUB_SHA": git.commit,
        TRIGGERING_ACTOR: git.sender,
        "GITHUB_WORKFLOW": own.get("PISTAGE_RUN_NAME", "").removeprefix(f"{git.repository}/"),
        "RUNNER_OS": "Linux",
    }


def _of_gitlab(git: GitFacts, own: Mapping[str, str]) -> dict[str, str | None]:
    """Return GitLab's variables. The slug follows its rule: lower case, `-` for other characters, at most 63 long."""
    pull = git.pull_request if git.is_of_pull_request else None
    ref = pull.branch if pull else git.tag or git.branch
    _github_event, gitlab_event = EVENTS[GitEvent.PULL_REQUEST if pull else git.event]
    return {
        "CI_COMMIT_BRANCH": git.branch or None,
        "CI_COMMIT_MESSAGE": git.message,
        "CI_COMMIT_REF_NAME": ref,
        "CI_COMMIT_REF_SLUG": re.sub("[^a-z0-9]", "-", ref.lower())[:63].strip("-"),
        "CI_COMMIT_SHA": git.commit,
        "CI_COMMIT_SHORT_SHA": git.commit[:8],
        "CI_COMMIT_TAG": git.tag or None,
        "CI_COMMIT_TITLE": git.message.partition("\n")[0],
        "CI_DEFAULT_BRANCH": git.default_branch,
        "CI_JOB_NAME": own.get("PISTAGE_TASK"),
        "CI_JOB_URL": own.get("PISTAGE_RUN_URL"),
        "CI_MERGE_REQUEST_IID": str(pull.number) if pull else None,
        "CI_MERGE_REQUEST_SOURCE_BRANCH_NAME": pull.branch if pull else None,
        "CI_MERGE_REQUEST_TARGET_BRANCH_NAME": pull.base if pull else None,
        "CI_MERGE_REQUEST_TITLE": pull.title if pull else None,
        "CI_PIPELINE_ID": own.get("PISTAGE_RUN_NUMBER"),
        "CI_PIPELINE_IID": own.get("PISTAGE_RUN_NUMBER"),
        "CI_PIPELINE_SOURCE": gitlab_event,
        "CI_PIPELINE_URL": own.get("PISTAGE_RUN_URL"),
        "CI_PROJECT_NAME": git.repository.rpartition("/")[2],
        "CI_PROJECT_NAMESPACE": git.repository.rpartition("/")[0],
        "CI_PROJECT_PATH": git.repository,
        "CI_PROJECT_URL": git.url,
        "GITLAB_CI": "true",
        "GITLAB_USER_LOGIN": git.sender,
    }
