"""Raft commands for cluster-wide state: the cluster id, master addresses, the command version, the log's clock, backups
and restores.
"""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Tagged


class FoundCluster(Tagged, tag="found_cluster"):
    """Set the cluster id. This is a cluster's first command; later commands with a different id are rejected."""

    at: int = 0
    cluster_id: str


class RegisterMaster(Tagged, tag="register_master"):
    """Record a master's URL and the highest command version that it supports.

    The master need not be a cluster member yet.
    """

    at: int = 0
    node_id: str
    url: str
    version: str  # Pistage version, for display
    command_version: int


class RaiseVersion(Tagged, tag="raise_version"):
    """Raise the cluster's command version, which allows commands up to that version. The version never decreases."""

    at: int = 0
    command_version: int


class TurnBack(Tagged, tag="turn_back", since=2):
    """Move the Raft log's clock back from `was` to `at`, because a previous leader's clock was ahead.

    This is the only command that moves the log's clock backwards.
    """

    at: int = 0
    was: int

    def __post_init__(self) -> None:
        if self.at >= self.was:
            raise ValueError("expected `at` before `was`")


class ConfirmRestore(Tagged, tag="confirm_restore", since=4):
    """Confirm that a state which was restored from a backup, or recovered, is the right one.

    The deletion of expired data is suspended until this confirmation, and then resumes.
    """

    at: int = 0
    #: Also confirm that environments missing from the state have had no deployments.
    knows_environments: Annotated[bool, Since(5)] = False


class RecordBackup(Tagged, tag="record_backup", since=5):
    """Record that a complete backup has just finished."""

    at: int = 0


MasterCommand = FoundCluster | RegisterMaster | RaiseVersion | TurnBack | ConfirmRestore | RecordBackup
