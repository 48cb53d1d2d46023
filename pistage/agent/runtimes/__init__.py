"""Runtimes, which execute steps behind one interface: `docker`, `oci`, `kubernetes`, `sandbox` and `host`.

`create` builds the configured runtime. `common` defines the interface and shared helpers. `docker`, `oci` and
`kubernetes` run containers, and `process` implements `sandbox` and `host`. `supervisor` talks to the C program that
runs inside step containers.

See docs/internals/decisions/0015-step-supervisor.md.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from pistage.agent.runtimes.common.contract import Runtime
from pistage.agent.runtimes.process.host import HostRuntime
from pistage.agent.runtimes.process.sandbox import SandboxRuntime
from pistage.config.services import AgentConfig
from pistage.errors import Code, PistageError
lazy from pistage.agent.runtimes.docker.runtime import DockerRuntime
lazy from pistage.agent.runtimes.kubernetes.runtime import KubernetesRuntime
lazy from pistage.agent.runtimes.oci.runtime import OciRuntime


def refuse_unless_allowed(settings: AgentConfig) -> None:
    """Raise PistageError `usage` if the `host` runtime is configured without `allow_host_runtime`."""
    if settings.runtime == "host" and not settings.allow_host_runtime:
        raise PistageError(
            Code.USAGE,
            "the host runtime lets every pipeline run commands as this user, on this machine",
            hint="set allow_host_runtime if that is what you want",
        )


def create(
    settings: AgentConfig, agent_id: Callable[[], str], lease_left_s: Callable[[], float] = lambda: math.inf
) -> Runtime:
    """Create the runtime that the agent's settings select, such as `docker` or `kubernetes`.

    Raises PistageError `usage` if the settings do not allow that runtime. The callback `lease_left_s` returns for how
    many more seconds the agent may run tasks without contact with the masters.
    """
    refuse_unless_allowed(settings)
    match settings.runtime:
        case "docker":
            return DockerRuntime(settings, agent_id)
        case "oci":
            return OciRuntime(settings, agent_id)
        case "kubernetes":
            return KubernetesRuntime(settings, agent_id, lease_left_s)
        case "sandbox":
            return SandboxRuntime(settings)
        case "host":
            return HostRuntime(settings)
