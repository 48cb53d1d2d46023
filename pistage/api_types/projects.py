"""Answers about projects."""

from __future__ import annotations

from typing import TypedDict


class ProjectQuota(TypedDict, total=False):
    """The most that a project may use; null is no limit."""

    runs: int | None
    cpus_milli: int | None
    memory_bytes: int | None
    gpus: int | None
    stored_bytes: int | None


class ProjectUse(TypedDict, total=False):
    """What a project uses: its running runs, what their tasks reserve, and its output, artifacts and caches."""

    runs: int
    cpus_milli: int
    memory_bytes: int
    gpus: int
    stored_bytes: int


class ListedProject(TypedDict, total=False):
    """A project, with its use beside its quota."""

    name: str
    role: str  # of the caller
    is_public: bool
    is_strict: bool
    is_configured: bool  # the setting `projects` names it
    uses_shared_agents: bool  # those that are given to no project
    quota: ProjectQuota
    used: ProjectUse


class OpenDefault(TypedDict, total=False):
    """Something of a project that a permissive default leaves open, and that a strict project closes."""

    kind: str  # secret, file, forge, agent or member
    name: str
    risk: str  # without strictness
    effect: str  # of strictness, with what to do about it


class Strictness(TypedDict, total=False):
    """What it changes that a project is strict."""

    is_strict: bool
    items: list[OpenDefault]


class PurgedRuns(TypedDict, total=False):
    """A project that is not empty yet, and how many runs the request has removed."""

    runs_removed: int
