"""Commands that set and remove environments, and decide on the deployments that wait for them."""

from __future__ import annotations

from pistage.core.repositories.environments import EnvironmentRule
from pistage.value import Frozen, Tagged


class PutEnvironment(Tagged, tag="put_environment", since=5):
    """Replace the rule of an environment, which need not exist. The state looks up the ids of its repositories."""

    at: int = 0
    project: str
    name: str
    rule: EnvironmentRule


class DeleteEnvironment(Tagged, tag="delete_environment", since=5):
    """Forget an environment with its rule and its history. Refused while a deployment waits for it or runs."""

    at: int = 0
    project: str
    name: str


class DeploymentVerdict(Frozen):
    """What the leader found for a deployment. It is ignored unless the environment is still at `fence`.

    At most one reason is set. Without any, the deployment goes on: to its approval, then to the lock.
    """

    run_id: str
    position: int
    fence: int
    refusal: str = ""  # it fails
    superseded: str = ""  # it is cancelled
    problem: str = ""  # it waits for another verdict
    doubt: str = ""  # why its order can never be known: it needs the approval of an admin
    is_protected: bool = False  # it is of the default branch, or the rule allows it


class DecideDeployments(Tagged, tag="decide_deployments", since=5):
    """Apply verdicts in their order. Those for deployments that wait for none are ignored."""

    at: int = 0
    verdicts: tuple[DeploymentVerdict, ...]


EnvironmentCommand = PutEnvironment | DeleteEnvironment | DecideDeployments
