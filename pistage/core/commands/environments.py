"""Raft commands that configure, freeze and delete environments, and decide whether deployments may proceed.

`at` is the time of a command. `since` and `Since` give the command version that all masters must support before a
command or a field is used. With a `create_key`, a command may only create its object, and not replace one. The key
identifies the request, so that a retry of it is not rejected.
"""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import CreateKey, Since
from pistage.core.repositories.environments import EnvironmentRule, PauseKind
from pistage.value import Frozen, Tagged


class PutEnvironment(Tagged, tag="put_environment", since=5):
    """Create a deployment environment, or replace the rule that determines what may deploy there.

    The rule refers to repositories by name. These names are resolved to ids when the command is applied.

    An environment either belongs to one repository or is shared by the whole project. A new environment belongs to the
    repository that its rule names. It is shared instead if the rule names several, or if `is_shared` is true. If the
    rule is empty, `repository` says which repository's environment is meant.
    """

    at: int = 0
    project: str
    name: str
    rule: EnvironmentRule
    repository: Annotated[str, Since(6)] = ""
    is_shared: Annotated[bool | None, Since(6)] = None
    create_key: CreateKey = ""


class DeleteEnvironment(Tagged, tag="delete_environment", since=5):
    """Delete an environment with its rule and deployment history.

    Rejected while a deployment to it is waiting or running.
    """

    at: int = 0
    project: str
    name: str
    repository: Annotated[str, Since(6)] = ""


class FreezeEnvironment(Tagged, tag="freeze_environment", since=6):
    """Hold back all deployments to an environment except rollbacks. An empty `reason` ends the freeze."""

    at: int = 0
    project: str
    name: str
    repository: str = ""
    reason: str
    owner: str


class ResumeEnvironment(Tagged, tag="resume_environment", since=7):
    """End an environment's pauses of the given `kinds`.

    With `run_id`, the pauses stay in force, and only that run's deployment is exempt from them.
    """

    at: int = 0
    project: str
    name: str
    repository: str = ""
    kinds: tuple[PauseKind, ...]
    run_id: str = ""


class DeploymentVerdict(Frozen):
    """The leader's decision on whether a deployment may proceed.

    The decision is ignored if the environment has changed since the Raft log index `fence`.

    At most one of four reasons is set. `refusal` fails the deployment, and `superseded` cancels the deployment.
    `problem` postpones the decision, and `doubt` requires an admin's confirmation. Without a reason, the deployment
    waits for any required approval, and then acquires the environment's lock. If `question` is set, a user with the
    runner role must confirm the deployment first.
    """

    run_id: str
    position: int
    fence: int
    refusal: str = ""  # reason to fail the deployment
    superseded: str = ""  # reason to cancel the deployment
    problem: str = ""  # reason to wait for another verdict
    doubt: str = ""  # why it is unknown whether this deployment is newer than the last one; an admin must approve it
    is_protected: bool = False  # the deployment is from the default branch, or the environment's rule allows it
    question: Annotated[str, Since(6)] = ""  # what the deployment would undo
    contents: Annotated[str, Since(6)] = ""  # digest of what the task receives
    # Like `contents`, but with only the files in the task's `paths`. Only leaders of 0.5.0 read this.
    watched_contents: Annotated[str, Since(6)] = ""
    superseded_by: Annotated[str, Since(7)] = ""  # the id of the run whose deployment has replaced it
    refusal_problem: Annotated[str, Since(8)] = ""  # the refusal with its remedy, from `reasons.problem_text`


class DecideDeployments(Tagged, tag="decide_deployments", since=5):
    """Apply, in order, the leader's decisions on whether waiting deployments may proceed.

    A decision is ignored if its deployment is not waiting for one.
    """

    at: int = 0
    verdicts: tuple[DeploymentVerdict, ...]


EnvironmentCommand = PutEnvironment | DeleteEnvironment | FreezeEnvironment | ResumeEnvironment | DecideDeployments
