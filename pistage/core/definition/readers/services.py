"""Reader for `services`, the sidecar containers of a task, written as a list or as a mapping by name."""

from __future__ import annotations

import math
import posixpath
import re
from collections.abc import Iterable, Sequence
from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import (
    check_keys,
    choice_field,
    command_line_field,
    count_field,
    duration_field,
    list_field,
    map_field,
    measure_field,
    text_field,
    user_field,
)
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.readers.env_vars import environment_field, variables_schema
from pistage.core.definition.readers.images import image_field
from pistage.core.definition.readers.resources import RESOURCES, resources_field, shm_size_field
from pistage.core.definition.readers.secrets import secrets_field, secrets_schema
from pistage.core.definition.readers.storage import is_path, mounts_field, mounts_schema
from pistage.core.plans.plan import HealthCheck, Mount, Service, ServicePort, WorkspaceLink
from pistage.core.runtimes import PullPolicy
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, SourcePosition, shortened
from pistage.value import replace

#: One label of a host name: at most 63 characters, with no `-` at either end.
_NAME = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")
#: `5432` or `5433:5432`, optionally with `/tcp`. Group 1 is the local port, and group 2 the service's.
_PORT = re.compile(r"(?:([0-9]{1,5}):)?([0-9]{1,5})(?:/tcp)?")
_PORT_MAX: Final = 65_535
_LINKS_MAX: Final = 50
#: The first health check runs only after one interval. The interval is capped, so that this much of the service's
#: startup time limit is left for that check.
_LAST_CHECK_S: Final = 10.0
#: A link, which gives a service a path of the checkout: `./seed:/seed` or `.:/src`, optionally with `:ro`. Group 1 is
#: the source, and group 2 the target.
_LINK = re.compile(r"(\.|\./[^:]*):([^:]+)(?::ro)?")

HEALTH: Final = level_of(
    "health",
    KeySpec("command", "A command that succeeds once the service is ready.", schemas.text(), example="redis-cli ping"),
    KeySpec("interval", "The time between checks.", schemas.duration(), default="1s", example="5s"),
    KeySpec(
        "retries",
        "Give up after this many failed checks, before the time limit.",
        schemas.count(1000),
        default_text="unlimited",
        example=3,
    ),
)
SERVICE: Final = level_of(
    "a service",
    KeySpec("name", "The name, which is also its host name.", schemas.text(), example="cache"),
    KeySpec("image", "Its image.", schemas.text(), example="redis:7"),
    KeySpec(
        "pull",
        "When its image is pulled.",
        schemas.choice(PullPolicy, may_render=True),
        default_text="the `pull` of the task",
        example="always",
    ),
    KeySpec(
        "command",
        "Overrides the image's command.",
        schemas.words(),
        default_text="the image's command",
        example=["redis-server", "--save", ""],
    ),
    KeySpec("env", "Environment variables.", variables_schema(), example={"TZ": "UTC"}),
    KeySpec("environment", "Another name for `env`.", variables_schema(), example={"TZ": "UTC"}),
    KeySpec(
        "health",
        "The health check.",
        schemas.any_of(schemas.text(), schemas.mapping(HEALTH, "command")),
        default_text="the image's health check",
        example="redis-cli ping",
    ),
    KeySpec(
        "ports",
        "TCP ports that steps also reach on localhost: `PORT` or `LOCAL:PORT`.",
        schemas.list_of(schemas.any_of(schemas.count(_PORT_MAX, 1), schemas.text()), most=limits.SERVICE_PORTS_MAX),
        example=[6379],
    ),
    KeySpec("user", "Overrides the image's user.", schemas.word(), default_text="the image's user", example="redis"),
    KeySpec(
        "volumes", "Volumes, host directories and `./PATH` of the checkout.", mounts_schema(), example=["data:/data"]
    ),
    KeySpec("secrets", "Secrets, by environment variable.", secrets_schema(), example={"PASSWORD": "cache-password"}),
    KeySpec("resources", "Its CPUs and memory.", schemas.mapping(RESOURCES), example={"memory": "1Gi"}),
    KeySpec("shm_size", "The size of its `/dev/shm`.", schemas.size(), default_text="64 MiB", example="1Gi"),
)


def services_schema() -> Schema:
    listed = schemas.mapping(SERVICE, "name", "image")
    named = schemas.mapping(SERVICE, "image")
    return schemas.any_of(schemas.list_of(listed), schemas.map_of(named))


def services_field(report: DocumentReport, node: Node | None) -> tuple[Service, ...]:
    """Read the services in `node`, and report duplicate names."""
    if isinstance(node, MapNode):
        found = [_service(report, item, node.keys[name], name) for name, item in node.entries.items()]
    else:
        found = [
            _listed(report, item) for item in list_field(report, node, "services", "a list or a mapping of services")
        ]
    services: dict[str, Service] = {}
    for service in found:
        if service is None:
            continue
        if service.name in services and node is not None:
            report.error(node, "repeated-name", f"two services are called '{service.name}'", "rename one of them")
        services[service.name] = service
    return tuple(services.values())


def _listed(report: DocumentReport, item: Node) -> Service | None:
    hint = "write services: {db: {image: postgres:16}}, with the name by which steps reach it"
    mapping = map_field(report, item, "a service", hint=hint)
    if mapping is None:
        return None
    if mapping.get("name") is None:
        report.error(item, "no-name", "a service has no 'name'", "give it 'name: …', which is also its host name")
    name = text_field(report, mapping.get("name"), "name")
    return None if name is None else _service(report, item, item, name)


def _service(report: DocumentReport, node: Node, at: SourcePosition, name: str) -> Service | None:
    mapping = map_field(report, node, "a service")
    if mapping is None:
        return None
    check_keys(report, mapping, SERVICE)
    if not _NAME.fullmatch(name):
        report.error(
            at,
            "bad-name",
            f"'{shortened(name)}' is not a valid service name",
            "it is a host name: a-z, 0-9 and '-'",
        )
        return None
    if mapping.get("image") is None:
        report.error(at, "no-image", f"the service '{name}' has no 'image'", "give it 'image: …'")
    image = image_field(report, mapping.entries["image"]) if mapping.get("image") is not None else None
    command = command_line_field(report, mapping.get("command"), "command")
    env = environment_field(report, mapping.get("env") or mapping.get("environment"), "env")
    if mapping.get("env") is not None and mapping.get("environment") is not None:
        message = "'environment' has no effect together with 'env'"
        report.slip(mapping.keys["environment"], "no-effect", message, "move its variables to 'env'", effect="")
    secrets = secrets_field(report, mapping.get("secrets"))
    for variable in sorted(env.keys() & secrets.keys()):
        message = f"the variable '{shortened(variable)}' is both in 'env' and in 'secrets'"
        report.error(mapping.entries["secrets"], "set-twice", message, "remove one of them")
    mounts, links = _volumes(report, mapping.get("volumes"))
    cpus_milli, memory_bytes = _resources(report, mapping.get("resources"))
    # Without a valid image there is no result, but the other keys are still read, so that their errors are reported.
    service = Service(
        name=name,
        image=image or "",
        command=command,
        env=env,
        health=_health(report, mapping.get("health")),
        ports=_ports(report, mapping.get("ports")),
        user=user_field(report, mapping.get("user")),
        mounts=mounts,
        links=links,
        secrets=tuple(secrets.values()),
        cpus_milli=cpus_milli,
        memory_bytes=memory_bytes,
        shm_bytes=shm_size_field(report, mapping.get("shm_size"), "shm_size") or 0,
        pull=choice_field(report, mapping.get("pull"), "pull", PullPolicy),
    )
    return None if image is None else service


def _ports(report: DocumentReport, node: Node | None) -> tuple[ServicePort, ...]:
    items = list_field(report, node, "ports", "a list of ports")
    if len(items) > limits.SERVICE_PORTS_MAX:
        message = f"a service has at most {limits.SERVICE_PORTS_MAX} ports"
        report.error(items[0], "bad-value", message, "steps reach the others by the name of the service")
    expected = "a TCP port, or LOCAL:PORT"
    sample = "5432 or '5433:5432'; nothing is published on the agent's machine"
    found = (measure_field(report, item, "a port", _port_of, expected=expected, sample=sample) for item in items)
    return tuple(dict.fromkeys(filter(None, found)))  # without invalid items and duplicates


def _port_of(text: str) -> ServicePort | None:
    found = _PORT.fullmatch(text)
    if found is None:
        return None
    target = int(found[2])
    local = int(found[1]) if found[1] else target
    return ServicePort(local=local, target=target) if 0 < local <= _PORT_MAX and 0 < target <= _PORT_MAX else None


def _volumes(report: DocumentReport, node: Node | None) -> tuple[tuple[Mount, ...], tuple[WorkspaceLink, ...]]:
    """Read a service's `volumes`. Items that start with `./` or `.:` are links, and all others are mounts."""
    if not isinstance(node, ListNode):
        return mounts_field(report, node), ()
    # Keyed by `id`, so that a node that a YAML alias repeats counts once.
    link_items = {
        id(one): one for one in node.items if isinstance(one, ScalarNode) and one.text.startswith(("./", ".:"))
    }
    mount_items = tuple(one for one in node.items if id(one) not in link_items)
    mounts = mounts_field(report, replace(node, items=mount_items))
    if len(link_items) > _LINKS_MAX:
        report.error(node, "bad-volume", f"a service has at most {_LINKS_MAX} ./PATH volumes", "mount their directory")
        return mounts, ()
    return mounts, _links(report, link_items.values(), mounts)


def _links(report: DocumentReport, items: Iterable[ScalarNode], mounts: Sequence[Mount]) -> tuple[WorkspaceLink, ...]:
    """Read the volumes that give a service a path of the checkout, such as `./seed:/seed`."""
    links: list[WorkspaceLink] = []
    for item in items:
        found = _LINK.fullmatch(item.text)
        if found is None or ".." in found[1].split("/"):  # the source must not leave the checkout
            message = f"'{shortened(item.text)}' is not ./PATH:/target, with a PATH inside of the checkout"
            report.error(item, "bad-volume", message, "for example, write ./seed:/seed; it is always read-only")
            continue
        source, written_target = found.groups()
        if is_path(report, item, written_target, "a volume's path"):
            target = posixpath.normpath(written_target)
            # A directory from the checkout replaces the contents of its target, so the target must not overlap another
            # volume.
            others = [mount.target for mount in mounts] + [link.target for link in links]
            if target == "/" or any(_overlap(other, target) for other in others):
                message = f"{shortened(target)} is '/', or overlaps with the target of another volume"
                report.error(item, "repeated-target", message, "give each volume a directory of its own")
            links.append(WorkspaceLink(source=posixpath.normpath(source), target=target))
    return tuple(links)


def _overlap(one: str, other: str) -> bool:
    """Return whether two paths are equal, or one contains the other."""
    return posixpath.commonpath([one, other]) in {one, other}


def _resources(report: DocumentReport, node: Node | None) -> tuple[int | None, int | None]:
    """Read a service's `resources`, and return its CPUs in thousandths and its memory in bytes."""
    if node is None:
        return None, None
    cpus_milli, memory_bytes, gpus = resources_field(report, node, "resources") or (None, None, None)
    if gpus:
        report.error(node, "bad-value", "a service cannot use GPUs", "run the server in a step with 'async: true'")
    return cpus_milli, memory_bytes


def _health(report: DocumentReport, node: Node | None) -> HealthCheck | None:
    if node is None or isinstance(node, ScalarNode):
        command = text_field(report, node, "health")
        return None if command is None else _check(command, interval_s=None, retries=None)
    mapping = map_field(report, node, "health", "a command or a mapping with 'command'")
    if mapping is None:
        return None
    check_keys(report, mapping, HEALTH)
    if mapping.get("command") is None:
        report.error(mapping, "no-command", "a health check has no 'command'", "give it 'command: …'")
    command = text_field(report, mapping.get("command"), "health.command")
    interval = duration_field(report, mapping.get("interval"), "health.interval")
    retries = count_field(report, mapping.get("retries"), "health.retries", 1000)
    return None if command is None else _check(command, interval, retries)


def _check(command: str, interval_s: float | None, retries: int | None) -> HealthCheck:
    """Build the health check of a service container.

    If `retries` is None, the check repeats until the service's startup time limit.
    """
    default_interval_s = HealthCheck(command=command).interval_s
    interval_s = interval_s or default_interval_s
    interval_s = min(interval_s, limits.SERVICE_READY_TIMEOUT_S - _LAST_CHECK_S)
    if retries is None:
        retries = math.ceil(limits.SERVICE_READY_TIMEOUT_S / interval_s) + 1
    return HealthCheck(command=command, interval_s=interval_s, retries=retries)
