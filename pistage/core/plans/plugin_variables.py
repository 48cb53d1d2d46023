"""The environment variables that Woodpecker (CI_…) and Drone (DRONE_…) plugin images expect.

A plugin reads the run and the commit from these variables. In a run of a repository or a working tree, Pistage knows
both. In other runs, it takes the commit's details from parameters with conventional names. In both cases,
the details are first collected in a mapping whose keys are those parameter names, such as `commit` and `branch`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.git_variables import as_variable
from pistage.value import Frozen

#: For each property of a commit: the parameters that may supply it (the first one wins), and the variables to set.
FROM_PARAMETERS: Final[tuple[tuple[tuple[str, ...], tuple[str, ...]], ...]] = (
    (("commit", "sha", "commit_sha"), ("CI_COMMIT_SHA", "DRONE_COMMIT_SHA", "DRONE_COMMIT", "DRONE_COMMIT_AFTER")),
    (("before",), ("CI_PREV_COMMIT_SHA", "DRONE_COMMIT_BEFORE")),
    (("ref",), ("CI_COMMIT_REF", "DRONE_COMMIT_REF")),
    (("branch",), ("CI_COMMIT_BRANCH", "DRONE_COMMIT_BRANCH", "DRONE_BRANCH")),
    (("source_branch",), ("CI_COMMIT_SOURCE_BRANCH", "DRONE_SOURCE_BRANCH")),
    (("target_branch",), ("CI_COMMIT_TARGET_BRANCH", "DRONE_TARGET_BRANCH")),
    (("tag",), ("CI_COMMIT_TAG", "DRONE_TAG")),
    (("message", "commit_message"), ("CI_COMMIT_MESSAGE", "DRONE_COMMIT_MESSAGE")),
    (("author",), ("CI_COMMIT_AUTHOR", "DRONE_COMMIT_AUTHOR", "DRONE_COMMIT_AUTHOR_NAME")),
    (("author_email",), ("CI_COMMIT_AUTHOR_EMAIL", "DRONE_COMMIT_AUTHOR_EMAIL")),
    (("pull_request", "pr"), ("CI_COMMIT_PULL_REQUEST", "DRONE_PULL_REQUEST", "PULLREQUEST_DRONE_PULL_REQUEST")),
    (("event",), ("CI_PIPELINE_EVENT", "DRONE_BUILD_EVENT")),
    (("default_branch",), ("CI_REPO_DEFAULT_BRANCH", "DRONE_REPO_BRANCH")),
    (("commit_url",), ("CI_PIPELINE_FORGE_URL", "DRONE_COMMIT_LINK")),
    (("run_url",), ("CI_PIPELINE_URL", "DRONE_BUILD_LINK")),
    (("deploy_to",), ("CI_PIPELINE_DEPLOY_TARGET", "DRONE_DEPLOY_TO")),
    (("forge",), ("CI_FORGE_TYPE",)),
)
#: Parameters that also apply in a run with a Git context, because they are not properties of the commit.
_NOT_OF_COMMIT: Final = ("deploy_to", "forge")
#: The variables of each row of `FROM_PARAMETERS`, except the rows whose first parameter is in `_NOT_OF_COMMIT`.
_OF_COMMIT_ONLY: Final = [variables for names, variables in FROM_PARAMETERS if names[0] not in _NOT_OF_COMMIT]
#: The variables that a pipeline file cannot set in a run with a Git context.
OF_COMMITS: Final = frozenset(
    (
        *(variable for variables in _OF_COMMIT_ONLY for variable in variables),
        *("CI_REPO", "CI_REPO_OWNER", "CI_REPO_NAME", "CI_REPO_URL", "CI_REPO_CLONE_URL", "CI_FORGE_URL"),
        *("DRONE_REPO", "DRONE_REPO_OWNER", "DRONE_REPO_NAMESPACE", "DRONE_REPO_NAME", "DRONE_REPO_LINK"),
        *("DRONE_REPO_SCM", "DRONE_REMOTE_URL", "DRONE_GIT_HTTP_URL", "CI_REPO_CLONE_SSH_URL", "DRONE_GIT_SSH_URL"),
    )
)
#: The variables that do not depend on the run or its commit. A task with `reuse` gets only these.
OF_STEPS: Final = frozenset(
    ("CI", "CI_SYSTEM_NAME", "DRONE", "CI_STEP_NAME", "DRONE_STEP_NAME", "CI_WORKSPACE", "DRONE_WORKSPACE")
)
#: These parameters are used only if they hold a commit hash, not a branch name: plugins take the first eight
#: characters, and fail on a shorter value.
_HASHES: Final = ("commit", "sha", "commit_sha", "before")
_HASH: Final = re.compile(r"[0-9a-fA-F]{8,64}")
_REPOSITORY: Final = ("repo", "repository")
#: Finds the last two segments of a path or URL, without `.git`.
_OWNER_AND_NAME: Final = re.compile(r"(?:.*[/:])?([^/:\s]+)/([^/:\s]+?)(?:\.git)?/?")
#: Splits an HTTP URL into its scheme, host and path, without credentials and `.git`.
_PAGE: Final = re.compile(r"(https?://)(?:[^/]*@)?([^/]+)(/.*?)(?:\.git)?/?")
_PREFIXES: Final = {"branch": "refs/heads/", "tag": "refs/tags/"}
_PULL_REQUEST: Final = re.compile(r"refs/(?:pull|merge-requests)/([0-9]+)/\w+")
#: Maps the event names of GitLab's webhooks to those of Woodpecker and Drone.
_EVENTS: Final = {"tag_push": "tag", "merge_request": "pull_request"}
#: Pistage events that have a different name in Woodpecker and Drone.
_GIT_EVENTS: Final = {GitEvent.SCHEDULE: "cron", GitEvent.LOCAL: "manual"}


class PluginStepInfo(Frozen):
    """The metadata of a step and its run from which plugin variables are built. Times are Unix seconds."""

    run_name: str
    run_number: int
    task: str
    step: str
    workspace: str
    created_at: int
    started_at: int
    is_scheduled: bool = False
    has_failed: bool = False
    run_url: str = ""
    git: GitFacts | None = None


def plugin_variables(facts: PluginStepInfo, parameters: Mapping[str, str]) -> dict[str, str]:
    """Return the Woodpecker and Drone variables for a plugin step. Variables with unknown values are omitted."""
    if facts.git is None:
        details = _with_ref({name: value for name, value in parameters.items() if _is_usable(name, value)})
        details["event"] = _event(details, is_scheduled=facts.is_scheduled)
    else:
        details = {name: parameters[name] for name in _NOT_OF_COMMIT if name in parameters}
        details |= _as_parameters(facts.git)
    details.setdefault("run_url", facts.run_url)
    return dict(_of_run(facts)) | dict(_of_commit(details)) | dict(_of_repository(details))


def _is_usable(name: str, value: str) -> bool:
    if name in _HASHES:
        return _HASH.fullmatch(value) is not None
    return bool(value)


def _first_value(details: Mapping[str, str], names: tuple[str, ...]) -> str:
    """Return the value of the first of `names` that is not empty, or ""."""
    return next((details[name] for name in names if details.get(name)), "")


def _as_parameters(git: GitFacts) -> dict[str, str]:
    """Convert a run's Git context to details, under the names of the parameters that could also supply them."""
    details = {
        "repository": f"{git.url}.git" if git.url else git.repository,
        "event": _GIT_EVENTS.get(git.event, git.event.value),
        "commit": git.commit,
        "ref": git.ref,
        "branch": git.branch,
        "tag": git.tag,
        "message": git.message,
        "author": git.author,
        "default_branch": git.default_branch,
        "commit_url": git.commit_url,
    }
    pull_request = git.pull_request
    if pull_request is not None:
        details |= {
            "pull_request": str(pull_request.number),
            "source_branch": pull_request.branch,
            "target_branch": pull_request.base,
        }
        if git.is_of_pull_request:
            details["ref"] += "/head"
    return {name: as_variable(value) for name, value in details.items()}


def _of_run(facts: PluginStepInfo) -> Iterator[tuple[str, str]]:
    status = "failure" if facts.has_failed else "success"
    rows = (  # each row has a value, and the variables that get it, separated by spaces
        ("pistage", "CI CI_SYSTEM_NAME"),
        ("true", "DRONE"),
        (str(facts.run_number), "CI_PIPELINE_NUMBER DRONE_BUILD_NUMBER"),
        (facts.run_name, "CI_WORKFLOW_NAME DRONE_STAGE_NAME"),
        (facts.step, "CI_STEP_NAME DRONE_STEP_NAME"),
        (facts.workspace, "CI_WORKSPACE DRONE_WORKSPACE"),
        (str(facts.created_at), "CI_PIPELINE_CREATED CI_PIPELINE_STARTED DRONE_BUILD_CREATED DRONE_BUILD_STARTED"),
        (str(facts.created_at), "DRONE_STAGE_STARTED DRONE_JOB_STARTED"),
        # Notification plugins report the run's duration, so the step's start counts as the finish time.
        (str(facts.started_at), "CI_STEP_STARTED CI_PIPELINE_FINISHED DRONE_BUILD_FINISHED DRONE_JOB_FINISHED"),
        (status, "CI_PIPELINE_STATUS DRONE_BUILD_STATUS DRONE_STAGE_STATUS DRONE_JOB_STATUS"),
        # The image plugins/manifest fails without a number. For a pull request, `_of_commit` overrides this default.
        ("0", "PULLREQUEST_DRONE_PULL_REQUEST"),
    )
    for value, names in rows:
        yield from ((name, value) for name in names.split())


def _of_commit(details: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    for names, variables in FROM_PARAMETERS:
        if value := _first_value(details, names):
            yield from ((variable, value) for variable in variables)


def _with_ref(details: Mapping[str, str]) -> dict[str, str]:
    """Complete the Git details in `details` for a plugin's variables, by deriving the missing ones from the others.

    For example, the branch `main` gives the `ref` `refs/heads/main`. Conversely, a full `ref` gives the branch, tag or
    pull request.
    """
    ref = _ref_of(details)
    derived = {kind: ref.removeprefix(prefix) for kind, prefix in _PREFIXES.items() if ref.startswith(prefix)}
    found = _PULL_REQUEST.fullmatch(ref)
    if found and "pr" not in details:  # a derived `pull_request` would otherwise win over the given `pr`
        derived["pull_request"] = found[1]
    return {**derived, **details, "ref": ref}  # details that were given take precedence over derived ones


def _ref_of(details: Mapping[str, str]) -> str:
    """Return the given `ref`. If it is missing, or is only the short name of the tag or branch, build the full ref."""
    ref = details.get("ref", "")
    # A `tag` parameter is a Git tag if there is no event, or an event about tags. Otherwise it is more likely the tag
    # of a container image.
    is_of_tag = "event" not in details or details["event"] in ("tag", "tag_push", "release")
    if is_of_tag and "tag" in details and ref in ("", details["tag"]):
        return _full_ref(details, "tag")
    if "branch" in details and ref in ("", details["branch"]):
        return _full_ref(details, "branch")
    return ref


def _full_ref(details: Mapping[str, str], kind: str) -> str:
    """Return the full Git ref for a branch or tag name, such as `refs/heads/main` for `main`.

    `kind` is the key under which `details` holds the name, and determines the prefix. A value that is already a full
    ref, as in a webhook's push payload, is returned unchanged.
    """
    return details[kind] if details[kind].startswith("refs/") else _PREFIXES[kind] + details[kind]


def _event(details: Mapping[str, str], *, is_scheduled: bool) -> str:
    """Return the event's name in Woodpecker and Drone.

    Git providers report a new tag as a push, but release plugins only accept the event `tag`.
    """
    event = details.get("event", "cron" if is_scheduled else "")
    if event in ("", "push") and details["ref"].startswith(_PREFIXES["tag"]):
        return "tag"
    if not event and ("pull_request" in details or "pr" in details):
        return "pull_request"
    return _EVENTS.get(event, event) or "manual"


def _of_repository(details: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the repository variables, from `owner/name` or a URL such as https://example.org/owner/name.git."""
    text = _first_value(details, _REPOSITORY)
    found = _OWNER_AND_NAME.fullmatch(text)
    if found is None:
        return
    owner, name = found.groups()
    yield from ((variable, f"{owner}/{name}") for variable in ("CI_REPO", "DRONE_REPO"))
    yield from ((variable, owner) for variable in ("CI_REPO_OWNER", "DRONE_REPO_OWNER", "DRONE_REPO_NAMESPACE"))
    yield from ((variable, name) for variable in ("CI_REPO_NAME", "DRONE_REPO_NAME"))
    yield "DRONE_REPO_SCM", "git"
    if ":" in text:  # a URL, not just `owner/name`
        yield from ((variable, text) for variable in ("CI_REPO_CLONE_URL", "DRONE_REMOTE_URL", "DRONE_GIT_HTTP_URL"))
    if page := _PAGE.fullmatch(text):  # omit credentials, since plugins post this URL
        scheme, host, path = page.groups()
        yield from ((variable, scheme + host + path) for variable in ("CI_REPO_URL", "DRONE_REPO_LINK"))
        yield "CI_FORGE_URL", scheme + host
    elif "@" in text or text.startswith("ssh://"):
        yield from ((variable, text) for variable in ("CI_REPO_CLONE_SSH_URL", "DRONE_GIT_SSH_URL"))
