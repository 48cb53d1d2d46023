"""Answers about environments and their deployments."""

from __future__ import annotations

from typing import TypedDict


class Deployment(TypedDict, total=False):
    """A task with `deploys`."""

    environment: str
    run_id: str
    name: str  # of its run
    number: int
    task: str
    has_run: bool  # false once the run is removed
    state: str  # waiting, running, succeeded, failed, lost, cancelled, superseded or refused
    reason: str
    repository: str | None
    ref: str | None
    commit: str | None
    started_by: str  # who pushed, if the Git provider has told; else the owner of the run
    approved_by: str | None
    is_rollback: bool
    created_at: str  # of its run
    begun_at: str | None  # when it took the lock
    finished_at: str | None


class DeploymentRule(TypedDict, total=False):
    """Which repositories may deploy; with patterns, only these of their refs."""

    repositories: list[str]
    branches: list[str]
    tags: list[str]


class Environment(TypedDict, total=False):
    """What tasks deploy to."""

    name: str
    rule: DeploymentRule | None
    current: Deployment | None  # the last one that began, whatever its result
    last_success: Deployment | None
    waiting: int  # deployments that wait for an approval or for the lock


class ShownEnvironment(Environment, total=False):
    """An environment with its history."""

    history: list[Deployment]  # that of the newest run first
    rollback_to: Deployment | None  # what a rollback would deploy


class DeployedCommit(TypedDict, total=False):
    """A commit that a deployment brings."""

    commit: str
    author: str
    subject: str


class DeploymentChanges(TypedDict, total=False):
    """The commits of a task with `deploys` that the current deployment of its environment lacks."""

    environment: str
    current: Deployment | None
    is_rollback: bool  # then the commits are those that it takes back
    commits: list[DeployedCommit]  # the newest first
    has_more: bool
    problem: str  # why the commits are not known; "" if they are
