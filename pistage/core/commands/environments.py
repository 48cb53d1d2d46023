"""Raft commands that configure and delete environments, and decide whether pending deployments may proceed."""

from __future__ import annotations

from pistage.core.repositories.environments import EnvironmentRule
from pistage.value import Frozen, Tagged


class PutEnvironment(Tagged, tag="put_environment", since=5):
    """Create a deployment environment, or replace the rule that determines what may deploy there.

    The rule refers to repositories by name. These names are resolved to ids when the command is applied.
    """

    at: int = 0
    project: str
    name: str
    rule: EnvironmentRule


class DeleteEnvironment(Tagged, tag="delete_environment", since=5):
    """Delete an environment with its rule and deployment history.

    Rejected while a deployment to it is waiting or running.
    """

    at: int = 0
    project: str
    name: str


class DeploymentVerdict(Frozen):
    """The leader's decision on whether a deployment may proceed.

    The decision is ignored if the environment has changed since the Raft log index `fence`.

    At most one of four reasons is set. `refusal` fails the deployment, and `superseded` cancels the deployment.
    `problem` postpones the decision, and `doubt` requires an admin's confirmation. Without a reason, the deployment
    waits for any required approval, and then acquires the environment's lock.
    """

    run_id: str
    position: int
    fence: int
    refusal: str = ""  # reason to fail the deployment
    superseded: str = ""  # reason to cancel the deployment
    problem: str = ""  # reason to wait for another verdict
    doubt: str = ""  # why it is unknown whether this deployment is newer than the last one; an admin must approve it
    is_protected: bool = False  # the deployment is from the default branch, or the environment's rule allows it


class DecideDeployments(Tagged, tag="decide_deployments", since=5):
    """Apply, in order, the leader's decisions on whether waiting deployments may proceed.

    A decision is ignored if its deployment is not waiting for one.
    """

    at: int = 0
    verdicts: tuple[DeploymentVerdict, ...]


EnvironmentCommand = PutEnvironment | DeleteEnvironment | DecideDeployments
