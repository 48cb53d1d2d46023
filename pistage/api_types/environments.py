"""API response types for environments and their deployments."""

from typing import Any, TypedDict

from pistage.api_types.common import Finding


class Deployment(TypedDict, total=False):
    """A deployment to an environment, performed by a task that has the `deploys` key."""

    environment: str
    scope: str  # the scope of its environment
    release: int  # equal for deployments whose tasks received the same contents
    run_id: str
    name: str  # the run's pipeline name
    number: int
    task: str
    has_run: bool  # false once the run is removed
    state: str  # waiting, running, succeeded, failed, lost, cancelled, superseded or refused
    reason: str
    cause: dict[str, Any] | None  # `reason` as a `code` with fields
    repository: str | None
    ref: str | None
    commit: str | None
    # Who pushed the commit, if the Git provider reported that. Otherwise this names the pull request whose closing
    # started the run, or else the run's owner.
    started_by: str
    approved_by: str | None
    is_good: bool  # it has succeeded, and its tests have passed
    is_rollback: bool
    is_retirement: bool  # its task has the key `retires`, so it removes the environment
    created_at: str  # when the run was created
    begun_at: str | None  # when the deployment acquired the environment's lock
    finished_at: str | None


class DeploymentRule(TypedDict, total=False):
    """The repositories that may deploy to an environment.

    Branch and tag patterns, if set, restrict which of their refs may deploy.
    """

    repositories: list[str]
    branches: list[str]
    tags: list[str]


class Freeze(TypedDict, total=False):
    """Why an environment holds back all deployments except rollbacks, and who decided that."""

    reason: str
    by: str


class EnvironmentPause(TypedDict, total=False):
    """A reason why an environment holds deployments back."""

    kind: str  # freeze, restore, rollback or lost
    reason: str


class Environment(TypedDict, total=False):
    """A deployment target, such as staging or production, with its rule and current deployment."""

    name: str
    # The name of the repository that owns the environment. It is "" if the whole project shares the environment, and
    # "(submitted)" if no repository has used the environment.
    scope: str
    rule: DeploymentRule | None
    approved_by: list[str]  # one of these must approve each deployment
    freeze: Freeze | None
    pauses: list[EnvironmentPause]  # empty if deployments may proceed
    is_retired: bool  # the `current` deployment has removed the environment
    current: Deployment | None  # the most recently started deployment, regardless of its result
    last_success: Deployment | None
    url: str  # the output `environment_url` of `last_success`, or ""
    waiting: int  # deployments that are waiting for an approval or for the lock


class ShownEnvironment(Environment, total=False):
    """An environment with its deployment history."""

    history: list[Deployment]  # ordered by run, newest first
    rollback_to: Deployment | None  # the deployment that a rollback would repeat
    rollback_choices: list[Deployment]  # instead of `rollback_to`, if several repositories or tasks deploy there
    # Repositories that the rule names, but that were removed. A new repository with the same name does not match.
    removed_repositories: list[str]
    # Only in the response to a change of the rule: warnings that an approver is unknown, or that the rule got weaker.
    warnings: list[Finding]


class DeployedCommit(TypedDict, total=False):
    """A commit that is included in a deployment."""

    commit: str
    author: str
    subject: str


class DeploymentChanges(TypedDict, total=False):
    """The commits that a task with `deploys` would add to the current deployment of its environment."""

    environment: str
    current: Deployment | None
    is_rollback: bool  # if true, `commits` lists the commits that the deployment reverts
    commits: list[DeployedCommit]  # newest first
    has_more: bool
    is_retirement: bool  # if true, there are no commits
    dropped: list[DeployedCommit]  # up to 50 deployed commits that the new deployment lacks; empty for a rollback
    problem: str  # why the commits could not be determined; "" on success
