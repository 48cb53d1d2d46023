"""Commands about the masters: the cluster's id, their addresses, the version of commands, and the time of the log."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Tagged


class FoundCluster(Tagged, tag="found_cluster"):
    """Give the cluster its id. This is the first command of a cluster; another id is refused later."""

    at: int = 0
    cluster_id: str


class RegisterMaster(Tagged, tag="register_master"):
    """Record a master's URL, and the newest version of commands that it knows. It need not be a member yet."""

    at: int = 0
    node_id: str
    url: str
    version: str  # of Pistage, for people
    command_version: int


class RaiseVersion(Tagged, tag="raise_version"):
    """Allow commands up to this version from now on. The version never decreases."""

    at: int = 0
    command_version: int


class TurnBack(Tagged, tag="turn_back", since=2):
    """Set the time of the log back from `was` to `at`, because the clock of an earlier leader was ahead.

    No other command makes the time of the log earlier.
    """

    at: int = 0
    was: int

    def __post_init__(self) -> None:
        if self.at >= self.was:
            raise ValueError("expected `at` before `was`")


class ConfirmRestore(Tagged, tag="confirm_restore", since=4):
    """Accept a state that was restored or recovered: what is old by its word may be deleted again."""

    at: int = 0
    #: Accept too that an environment which the state lacks has had no deployment.
    knows_environments: Annotated[bool, Since(5)] = False


class RecordBackup(Tagged, tag="record_backup", since=5):
    """Note that a complete backup has just ended."""

    at: int = 0


MasterCommand = FoundCluster | RegisterMaster | RaiseVersion | TurnBack | ConfirmRestore | RecordBackup
