"""API response types for projects, their quotas and strict mode."""

from typing import TypedDict


class ProjectQuota(TypedDict, total=False):
    """The resource limits of a project. Null means no limit."""

    runs: int | None
    cpus_milli: int | None
    memory_bytes: int | None
    gpus: int | None
    stored_bytes: int | None


class ProjectUse(TypedDict, total=False):
    """A project's current usage: its running runs, the resources that their tasks reserve, and the storage for its
    logs, artifacts and caches.
    """

    runs: int
    cpus_milli: int
    memory_bytes: int
    gpus: int
    stored_bytes: int


class ListedProject(TypedDict, total=False):
    """A project with its settings, quota and current usage."""

    name: str
    role: str  # the caller's role
    is_public: bool
    is_strict: bool
    is_configured: bool  # the project is listed in the `projects` setting
    uses_shared_agents: bool  # may use agents that are not dedicated to any project
    quota: ProjectQuota
    used: ProjectUse


class OpenDefault(TypedDict, total=False):
    """A security risk that exists in a project because of the permissive default settings.

    Making the project strict removes the risk.
    """

    kind: str  # secret, environment, repository, file, forge, agent or member
    name: str
    risk: str  # the risk while the project is not strict
    effect: str  # what changes in a strict project, and what to do about it


class Strictness(TypedDict, total=False):
    """Whether a project is strict (uses safer defaults for teams), with a list of the security risks that the
    permissive defaults cause in it.
    """

    is_strict: bool
    items: list[OpenDefault]
    warnings: list[str]  # risks that strict mode does not remove


class PurgedRuns(TypedDict, total=False):
    """The number of runs that one request removed while deleting a project with all its contents.

    This response means that the project is not empty yet, so the request must be repeated.
    """

    runs_removed: int
