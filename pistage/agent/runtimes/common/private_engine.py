"""The private engine: a privileged container that runs `dockerd` for `build` and `docker: true`.

`with_engine` adds it to the assignment as a container without steps. A runtime must give that container:

- all privileges, the host name `docker`, and its workspace, mounts, networks and limits like any other container
- a scratch volume at `SHARED`
- the layer cache or, without one, a scratch volume at `DATA`; this must not be on an overlay file system

Containers for which `reaches_engine` is true mount `SHARED` read-only, and join the engine's network namespace.

A task with builds may instead use a warm builder, which is an engine that keeps running between attempts. The task then
has no engine of its own. Its build containers mount `SHARED` of the warm builder, and have no network.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final

from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import StepCommand
from pistage.agent.shell_programs import load_shell_program, with_shell_variables
from pistage.config.services import AgentConfig
from pistage.core import limits
from pistage.core.plans.builds import ENGINE_HOST
from pistage.core.plans.plan import Attachment, Context, HealthCheck, Mount, Resources, Service, Task
from pistage.value import replace
from pistage.wire import Assign

#: The id of the engine's container in the task, and the key of its main command.
ENGINE: Final = "engine"
#: The journal key with the attempt id of the warm builder that an attempt uses; see `attempt.builders`.
BUILDER: Final = "builder"
#: The engine's data root.
DATA: Final = "/var/lib/docker"
#: The directory that has the engine's socket and a copy of its client.
SHARED: Final = "/pistage/engine"
SOCKET: Final = f"{SHARED}/docker.sock"
DOCKER_HOST: Final = f"unix://{SOCKET}"
#: Where the engine pushes built images and layer caches to the agent.
BUILD_REGISTRY: Final = "127.0.0.1:1008"

#: The default variables of steps with `docker: true`. The last two tell the Testcontainers library that published ports
#: are on localhost. In a container, it would otherwise look for them on another host.
_STEP_VARIABLES: Final = {
    "DOCKER_HOST": DOCKER_HOST,
    "TESTCONTAINERS_HOST_OVERRIDE": "localhost",
    "TESTCONTAINERS_CONNECTION_MODE": "docker_host",
}
#: The name server of the engine's containers. `private_engine.sh` redirects this unused address to Docker's resolver,
#: which they cannot reach on loopback.
_RESOLVER: Final = "169.254.53.53"
#: The garbage collection policy that limits the size of the layer cache.
_CACHE_BOUND: Final = {"all": True, "reservedSpace": limits.LAYER_CACHE_SIZE, "maxUsedSpace": limits.LAYER_CACHE_SIZE}
_CONFIGURATION: Final = {
    "hosts": [DOCKER_HOST, "unix:///var/run/docker.sock"],  # containers often mount the second one
    "features": {"containerd-snapshotter": True},
    "builder": {"gc": {"enabled": True, "policy": [_CACHE_BOUND]}},
    "log-level": "warn",
}
#: The script that steps run as their `docker` command.
_CLIENT: Final = with_shell_variables(load_shell_program("runtimes/common/docker_client.sh"), pistage_shared=SHARED)
#: The script that starts `dockerd`. It creates the file `ready` in `SHARED` once the engine works, or else `failed`.
_SCRIPT: Final = with_shell_variables(
    load_shell_program("runtimes/common/private_engine.sh"),
    shared=SHARED,
    data=DATA,
    socket=SOCKET,
    address=DOCKER_HOST,
    resolver=_RESOLVER,
    configuration=json.dumps(_CONFIGURATION),
    client=f"#!/bin/sh\n{_CLIENT}",
)
#: The engine's health check, which blocks until `_SCRIPT` has created one of those files.
_WAIT: Final = f"until [ -e {SHARED}/ready ]; do [ ! -e {SHARED}/failed ] || exit 1; sleep 0.02; done"
#: Removes what the steps have created, so that only layers remain in the layer cache.
CLEAR: Final = (
    "/bin/sh",
    "-c",
    f"export DOCKER_HOST={DOCKER_HOST}; docker ps -aq | xargs -r docker rm -f; docker volume prune -af",
)


def missing_permission(assign: Assign, settings: AgentConfig) -> str:
    """Return the name of a setting that the task needs and the agent does not have, or ""."""
    if assign.task.has_build:
        if not settings.allow_build:
            return "allow_build"
        if not assign.is_trusted and not settings.allow_untrusted_build:
            return "allow_untrusted_build"
    if assign.task.has_docker:
        if not settings.allow_docker:
            return "allow_docker"
        if not assign.is_trusted and not settings.allow_untrusted_docker:
            return "allow_untrusted_docker"
    return ""


def with_engine(assign: Assign, image: str) -> Assign:
    """Add the engine's container to a task that needs it, and give the containers of `build` steps its `image`.

    The containers of `build` steps lose all mounts but the workspace, because a mount could replace the Docker client.
    The engine gets the largest CPU and memory limits of the containers that use it.
    """
    task = assign.task
    if not task.needs_engine:
        return assign

    def secured(context: Context) -> Context:
        if not _builds_in(task, context):
            return context
        mounts = tuple(one for one in context.mounts if one.target == WORKSPACE)
        return Context(id=context.id, image=image, resources=context.resources, mounts=mounts)

    served = [one.resources for one in task.contexts if reaches_engine(task, one)]
    cpus = _largest([one.cpus_milli for one in served])
    memory = _largest([one.memory_bytes for one in served])
    engine = Context(id=ENGINE, image=image, resources=Resources(cpus_milli=cpus, memory_bytes=memory))
    if task.has_docker:  # the steps use the engine's networks, and mount their files into its containers
        engine = replace(engine, mounts=_workspace_mounts(task), networks=_networks_of_all_containers(task))
    return replace(assign, task=replace(task, contexts=(*map(secured, task.contexts), engine)))


def engine_of(task: Task) -> Context | None:
    """Return the engine's container, if `with_engine` has added one."""
    if not task.needs_engine:
        return None
    return next((one for one in task.contexts if one.id == ENGINE), None)


def reaches_engine(task: Task, context: Context) -> bool:
    """Return whether the steps in the container `context` may use the engine."""
    if context.id == ENGINE:
        return False
    return task.has_docker or (task.has_build and _builds_in(task, context))


def as_service(engine: Context) -> Service:
    """Describe the engine's container as a service, whose health check waits until the engine is ready."""
    return Service(
        name=ENGINE_HOST,
        image=engine.image,
        user="0",
        health=HealthCheck(command=_WAIT, interval_s=0.01, retries=10_000),
        cpus_milli=engine.resources.cpus_milli,
        memory_bytes=engine.resources.memory_bytes,
    )


def engine_command(task: Task, env: Mapping[str, str]) -> StepCommand:
    """Return the command that runs the engine. Words that a runtime appends to its `command` are flags of `dockerd`."""
    # The script's $0 is ENGINE, and its $1 is not empty if steps need a Docker client.
    entrypoint = ("/bin/sh", "-ec", _SCRIPT, ENGINE, "yes" if task.has_docker else "")
    return StepCommand(key=ENGINE, script=None, entrypoint=entrypoint, command=(), env=env, workdir="/", user="0")


def with_client(task: Task, command: StepCommand) -> StepCommand:
    """Give a step of a task with `docker: true` the engine's address, and a client at the end of a script's PATH."""
    if not task.has_docker:
        return command
    script = command.script
    if script:
        script = f'export PATH="$PATH:{SHARED}/bin"; {script}'
    return replace(command, script=script, env={**_STEP_VARIABLES, **command.env})


def _workspace_mounts(task: Task) -> tuple[Mount, ...]:
    """Return the mounts that the task's containers have at or below the workspace, one for each target."""
    # In reverse order, so that the first container's mount wins if several have the same target.
    by_target = {mount.target: mount for context in reversed(task.contexts) for mount in context.mounts}
    return tuple(mount for target, mount in by_target.items() if f"{target}/".startswith(f"{WORKSPACE}/"))


def _networks_of_all_containers(task: Task) -> tuple[Attachment, ...]:
    """Return one attachment for each network of the task, with the aliases that any container has in that network."""
    aliases: dict[str, tuple[str, ...]] = {}  # by network
    for context in task.contexts:
        for attachment in context.networks:
            combined = (*aliases.get(attachment.network, ()), *attachment.aliases)
            aliases[attachment.network] = tuple(dict.fromkeys(combined))  # without duplicates
    return tuple(Attachment(network=network, aliases=names) for network, names in aliases.items())


def _builds_in(task: Task, context: Context) -> bool:
    """Return whether the container `context` has steps, and all of them are `build` steps."""
    steps = task.steps_in(context)
    return bool(steps) and all(step.build is not None for step in steps)


def _largest(amounts: Sequence[int | None]) -> int | None:
    """Return the largest limit, or None if any is unlimited."""
    if not all(amounts):
        return None
    return max((amount for amount in amounts if amount is not None), default=None)
