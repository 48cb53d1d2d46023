"""Reads `services`, the sidecars of a task, in a list or a mapping by name."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import (
    check_keys,
    count_field,
    duration_field,
    list_field,
    map_field,
    text_field,
    words_field,
)
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.readers.environment import environment_field, variables_schema
from pistage.core.plans.plan import HealthCheck, Service
from pistage.core.values.nodes import MapNode, Node, ScalarNode, SourcePosition, shortened

_NAME = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")

HEALTH: Final = level_of(
    "health",
    KeySpec("command", "A command that succeeds once the service is ready.", schemas.text()),
    KeySpec("interval", "The time between checks.", schemas.duration()),
    KeySpec("retries", "The number of checks.", schemas.count(1000)),
)
SERVICE: Final = level_of(
    "a service",
    KeySpec("name", "The name, which is also its host name.", schemas.text()),
    KeySpec("image", "Its image.", schemas.text()),
    KeySpec("command", "Overrides the image's command.", schemas.words()),
    KeySpec("env", "Environment variables.", variables_schema()),
    KeySpec("environment", "Environment variables.", variables_schema()),
    KeySpec("health", "The health check.", schemas.any_of(schemas.text(), schemas.mapping(HEALTH, "command"))),
)


def services_schema() -> Schema:
    listed, named = schemas.mapping(SERVICE, "name", "image"), schemas.mapping(SERVICE, "image")
    return schemas.any_of(schemas.list_of(listed), schemas.map_of(named))


def services_field(report: DocumentReport, node: Node | None) -> tuple[Service, ...]:
    """The services in `node`, each name once."""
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
        report.error(item, "no-name", "a service has no 'name'", "give it 'name: …', the host name it answers to")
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
            f"'{shortened(name)}' cannot be the name of a service",
            "it is a host name: a-z, 0-9 and '-'",
        )
        return None
    if mapping.get("image") is None:
        report.error(at, "no-image", f"the service '{name}' has no 'image'", "give it 'image: …'")
    image = text_field(report, mapping.get("image"), "image")
    command = words_field(report, mapping.get("command"), "command")
    env = environment_field(report, mapping.get("env") or mapping.get("environment"), "env")
    health = _health(report, mapping.get("health"))
    return None if image is None else Service(name=name, image=image, command=command, env=env, health=health)


def _health(report: DocumentReport, node: Node | None) -> HealthCheck | None:
    if node is None or isinstance(node, ScalarNode):
        command = text_field(report, node, "health")
        return None if command is None else HealthCheck(command=command)
    mapping = map_field(report, node, "health", "a command or a mapping with 'command'")
    if mapping is None:
        return None
    check_keys(report, mapping, HEALTH)
    if mapping.get("command") is None:
        report.error(mapping, "no-command", "a health check has no 'command'", "give it 'command: …'")
    command = text_field(report, mapping.get("command"), "health.command")
    interval = duration_field(report, mapping.get("interval"), "health.interval")
    retries = count_field(report, mapping.get("retries"), "health.retries", 1000)
    if command is None:
        return None
    default = HealthCheck(command=command)
    return HealthCheck(
        command=command,
        interval_s=default.interval_s if interval is None else interval,
        retries=default.retries if retries is None else retries,
    )
