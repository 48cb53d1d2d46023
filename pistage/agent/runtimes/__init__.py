"""Runtimes: run steps in containers, in a sandbox or as plain processes, behind one interface."""

from __future__ import annotations

import math
from collections.abc import Callable

from pistage.agent.runtimes.common.contract import Runtime
from pistage.agent.runtimes.process.host import HostRuntime
from pistage.agent.runtimes.process.sandbox import SandboxRuntime
from pistage.config.services import AgentConfig
from pistage.errors import Code, PistageError


def refuse_unless_allowed(settings: AgentConfig) -> None:
    """PistageError `usage` for a runtime that the settings must allow, and do not."""
    if settings.runtime == "host" and not settings.allow_host_runtime:
        raise PistageError(
            Code.USAGE,
            "the host runtime lets every pipeline run commands as this user, on this machine",
            hint="set allow_host_runtime if that is what you want",
        )


def create(
    settings: AgentConfig, agent_id: Callable[[], str], lease_left_s: Callable[[], float] = lambda: math.inf
) -> Runtime:
    """Create the configured runtime; PistageError `usage` if it is not allowed.

    `lease_left_s` says how long work may go on if no master answers any more.
    """
    refuse_unless_allowed(settings)
    match settings.runtime:
        case "docker":
            from pistage.agent.runtimes.docker.runtime import DockerRuntime  # noqa: PLC0415 - others start faster without it

            return DockerRuntime(settings, agent_id)
        case "oci":
            from pistage.agent.runtimes.oci.runtime import OciRuntime  # noqa: PLC0415 - as above

            return OciRuntime(settings, agent_id)
        case "kubernetes":
            from pistage.agent.runtimes.kubernetes.runtime import KubernetesRuntime  # noqa: PLC0415 - as above

            return KubernetesRuntime(settings, agent_id, lease_left_s)
        case "sandbox":
            return SandboxRuntime(settings)
        case "host":
            return HostRuntime(settings)
