"""The private engine: a privileged container that runs `dockerd` for one attempt, for `build` and `docker: true`.

`with_engine` adds it to the assignment as a container without steps. A runtime must give that container:

- all privileges, the host name `docker`, and its workspace, mounts, networks and limits like any other container
- a scratch volume at `SHARED`
- the layer cache or, without one, a scratch volume at `DATA`; this must not be on an overlay file system

Containers for which `reaches_engine` is true mount `SHARED` read-only, and join the engine's network namespace.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import StepCommand
from pistage.config.services import AgentConfig
from pistage.core import limits
from pistage.core.plans.builds import ENGINE_HOST
from pistage.core.plans.plan import Attachment, Context, HealthCheck, Resources, Service, Task
from pistage.value import replace
from pistage.wire import Assign

#: The id of the engine's container in the task, and the key of its main command.
ENGINE: Final = "engine"
#: The engine's data root.
DATA: Final = "/var/lib/docker"
#: The directory that has the engine's socket and a copy of its client.
SHARED: Final = "/pistage/engine"
SOCKET: Final = f"{SHARED}/docker.sock"
DOCKER_HOST: Final = f"unix://{SOCKET}"

#: Testcontainers assumes that published ports are on another host if it runs in a container.
_STEP_VARIABLES: Final = {
    "DOCKER_HOST": DOCKER_HOST,
    "TESTCONTAINERS_HOST_OVERRIDE": "localhost",
    "TESTCONTAINERS_CONNECTION_MODE": "docker_host",
}
_RESOLVER: Final = "169.254.53.53"  # an unused address, which is redirected
_CACHE_BOUND: Final = {"all": True, "reservedSpace": limits.LAYER_CACHE_SIZE, "maxUsedSpace": limits.LAYER_CACHE_SIZE}
_CONFIGURATION: Final = {
    "hosts": [DOCKER_HOST, "unix:///var/run/docker.sock"],  # containers often mount the second one
    "features": {"containerd-snapshotter": True},
    "builder": {"gc": {"enabled": True, "policy": [_CACHE_BOUND]}},
    "log-level": "warn",
}
#: The client finds plugins only in the system's directories and in the user's configuration.
_CLIENT: Final = f"""#!/bin/sh
plugins=${{DOCKER_CONFIG:-$HOME/.docker}}/cli-plugins
if ! mkdir -p "$plugins" 2>/dev/null; then
  export DOCKER_CONFIG=/tmp/.docker-$(id -u)
  plugins=$DOCKER_CONFIG/cli-plugins
  mkdir -p "$plugins"
fi
ln -s {SHARED}/bin/docker-* "$plugins" 2>/dev/null
exec {SHARED}/docker "$@"
"""
_SCRIPT: Final = f"""
trap 'touch {SHARED}/failed' EXIT
command -v dockerd >/dev/null || {{ echo "the agent's engine_image has no dockerd"; exit 1; }}
has_docker=$1
shift
chmod 755 {SHARED}
echo '{json.dumps(_CONFIGURATION)}' >/run/engine.json
if [ "$has_docker" ]; then
  mkdir {SHARED}/bin
  cat >{SHARED}/bin/docker <<'END'
{_CLIENT}END
  chmod 755 {SHARED}/bin {SHARED}/bin/docker
  cp "$(command -v docker)" {SHARED}/
  cp /usr/local/libexec/docker/cli-plugins/docker-* {SHARED}/bin/ || :
fi &
copying=$!

for tree in $(awk '$2 ~ "^/sys" && $4 ~ "^ro," {{print $2}}' /proc/mounts); do
  mount -o remount,bind,rw "$tree" || :  # a rootless engine cannot change some of them
done
own=$(sed -n 's/^0:://p' /proc/self/cgroup)
if [ -e /sys/fs/cgroup/cgroup.controllers ] && cd "/sys/fs/cgroup$own" && mkdir -p init 2>/dev/null; then
  # A cgroup v2 passes its controllers to children only if it has no processes of its own. The agent's health
  # check may be entering it.
  for _ in $(seq 100); do
    while read -r pid; do echo "$pid" >init/cgroup.procs || :; done <cgroup.procs
    sed 's/[^ ][^ ]*/+&/g' cgroup.controllers >cgroup.subtree_control && break
    sleep 0.02
  done
  set -- --cgroup-parent "${{own%/}}/docker" "$@"
fi
mount --make-rshared / || :
# If the network has legacy rules, the machine may lack the kernel modules that the nftables backend needs for NAT.
if grep -qs . /proc/net/ip_tables_names || ! iptables -t nat -nL >/dev/null; then
  PATH=/usr/local/sbin/.iptables-legacy:$PATH
fi
if grep -qx 'nameserver 127.0.0.11' /etc/resolv.conf; then
  # Containers cannot reach Docker's resolver on loopback, so the engine would give them a public name server.
  echo 1 >/proc/sys/net/ipv4/conf/default/route_localnet
  for protocol in udp tcp; do
    port=$(awk '$2 ~ /^(0B00007F|7F00000B):/ && $3 ~ /:0000$/ {{print substr($2, 10); exit}}' /proc/net/$protocol)
    for chain in PREROUTING OUTPUT; do
      iptables -t nat -I $chain -d {_RESOLVER} -p $protocol --dport 53 -j DNAT --to "127.0.0.11:$((0x$port))"
    done
  done
  # Any option replaces the inherited `ndots`, with which the engine would not forward the names of services.
  set -- --dns {_RESOLVER} --dns-opt attempts:2 "$@"
fi
mtu=$(cat /sys/class/net/eth0/mtu || echo 1500)
set -- --mtu "$mtu" --default-network-opt "bridge=com.docker.network.driver.mtu=$mtu" "$@"
cd {DATA}
# By default, BuildKit drops the output of a RUN beyond 2 MiB or 200 KiB/s, even in the middle of a secret.
export BUILDKIT_STEP_LOG_MAX_SIZE=268435456 BUILDKIT_STEP_LOG_MAX_SPEED=268435456

start() {{
  rm -rf network plugins swarm volumes {SOCKET}
  dockerd --config-file /run/engine.json "$@" &
  until [ -S {SOCKET} ]; do
    kill -0 $! 2>/dev/null || return
    sleep 0.02
  done
  # The request blocks until the engine is ready. Tags of an earlier attempt would hide newer images.
  docker -H {DOCKER_HOST} image prune --all --force >/dev/null
}}
discard() {{ find . -mindepth 1 -maxdepth 1 -exec rm -rf {{}} +; }}

# The containers of an interrupted attempt could restart.
[ -z "$(ls containers 2>/dev/null)" ] || discard
was_used=$(ls)
if ! start "$@"; then
  [ "$was_used" ] || exit 1
  kill $! 2>/dev/null || :
  wait $! || :
  discard
  start "$@"
fi
wait "$copying"
chmod 666 {SOCKET} /var/run/docker.sock
touch {SHARED}/ready
wait $!
exit 1
"""
_WAIT: Final = f"until [ -e {SHARED}/ready ]; do [ ! -e {SHARED}/failed ] || exit 1; sleep 0.02; done"
#: Removes what the steps have created, so that only layers remain in the layer cache.
CLEAR: Final = (
    "/bin/sh",
    "-c",
    f"export DOCKER_HOST={DOCKER_HOST}; docker ps -aq | xargs -r docker rm -f; docker volume prune -af",
)


def missing_permission(assign: Assign, settings: AgentConfig) -> str:
    """Return the name of a setting that the task needs and the agent does not have, or ""."""

    def needed() -> Iterator[tuple[str, bool]]:
        if assign.task.has_build:
            yield "allow_build", settings.allow_build
            yield "allow_untrusted_build", assign.is_trusted or settings.allow_untrusted_build
        if assign.task.has_docker:
            yield "allow_docker", settings.allow_docker
            yield "allow_untrusted_docker", assign.is_trusted or settings.allow_untrusted_docker

    return next((name for name, is_given in needed() if not is_given), "")


def with_engine(assign: Assign, image: str) -> Assign:
    """Add the engine's container to a task that needs it, and give the containers of `build` steps its `image`.

    Those containers lose all mounts but the workspace, because a mount could replace the client.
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
    cpus, memory = _largest([one.cpus_milli for one in served]), _largest([one.memory_bytes for one in served])
    engine = Context(id=ENGINE, image=image, resources=Resources(cpus_milli=cpus, memory_bytes=memory))
    if task.has_docker:  # the steps use the engine's networks, and mount their files into its containers
        mounts = {one.target: one for context in reversed(task.contexts) for one in context.mounts}
        aliases: dict[str, tuple[str, ...]] = {}
        for one in (one for context in task.contexts for one in context.networks):
            aliases[one.network] = tuple(dict.fromkeys((*aliases.get(one.network, ()), *one.aliases)))
        engine = replace(
            engine,
            mounts=tuple(one for at, one in mounts.items() if f"{at}/".startswith(f"{WORKSPACE}/")),
            networks=tuple(Attachment(network=network, aliases=names) for network, names in aliases.items()),
        )
    return replace(assign, task=replace(task, contexts=(*map(secured, task.contexts), engine)))


def engine_of(task: Task) -> Context | None:
    """Return the engine's container, if `with_engine` has added one."""
    return next((one for one in task.contexts if one.id == ENGINE), None) if task.needs_engine else None


def reaches_engine(task: Task, context: Context) -> bool:
    """Return whether the steps in the container `context` may use the engine."""
    return context.id != ENGINE and (task.has_docker or (task.has_build and _builds_in(task, context)))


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
    entrypoint = ("/bin/sh", "-ec", _SCRIPT, ENGINE, "yes" if task.has_docker else "")
    return StepCommand(key=ENGINE, script=None, entrypoint=entrypoint, command=(), env=env, workdir="/", user="0")


def with_client(task: Task, command: StepCommand) -> StepCommand:
    """Give a step of a task with `docker: true` the engine's address, and a client at the end of a script's PATH."""
    if not task.has_docker:
        return command
    script = command.script and f'export PATH="$PATH:{SHARED}/bin"; {command.script}'
    return replace(command, script=script, env={**_STEP_VARIABLES, **command.env})


def _builds_in(task: Task, context: Context) -> bool:
    steps = task.steps_in(context)
    return bool(steps) and all(step.build is not None for step in steps)


def _largest(amounts: Sequence[int | None]) -> int | None:
    """Return the largest limit, or None if any is unlimited."""
    return max(filter(None, amounts), default=None) if all(amounts) else None
