"""Keeps old imports working for the lists, parsers and schemas of pipeline file keys, which
`pistage.core.definition.keys.table` has replaced.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeyPlacement, KeySpec, Level, Schema, level_of
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.keys.levels import DEFINITION, HOMES, SETTINGS_AT, SHORT_GROUP
from pistage.core.definition.keys.settings import SharedSettings, read_settings
from pistage.core.definition.keys.table import KEYS
from pistage.core.definition.readers.resources import RESOURCES
from pistage.core.values.nodes import MapNode

OF_RUN = frozenset({"priority", "queue", "concurrency", "schedule", "after", "notify"})
ELSEWHERE = {name: home.only for name, home in HOMES.items() if home.only}
_SCHEMAS = {key.name: key.schema for key in (*SHORT_GROUP.declared, *DEFINITION.declared)}


def shared_settings(**said: Any) -> SharedSettings:
    fields = {key.sets: said.pop(key.sets[1], None) for key in KEYS if key.sets is not None}
    return SharedSettings(fields={sets: value for sets, value in fields.items() if value is not None}, **said)


def parse_settings(
    node: MapNode, report: DocumentReport, *, declares: bool = False, of_step: bool = False
) -> SharedSettings:
    where = KeyPlacement.DEFINITION if declares else KeyPlacement.STEP if of_step else KeyPlacement.TASK
    return read_settings(node, report, SETTINGS_AT[where])


def described(about: str, schema: Schema) -> Schema:
    return {"description": about, **schema}


def place(
    level: Level, values: Mapping[str, Schema], *required: str, spellings: Sequence[tuple[str, ...]] = ()
) -> Schema:
    others = {row[0]: row[1:] for row in spellings}
    keys = (KeySpec(name, "", values[name], spellings=others.get(name, ())) for name in sorted(level.keys))
    return schemas.mapping(level_of(level.what, *keys), *required)


def after() -> Schema:
    return dict(_SCHEMAS["after"]["items"])


def notice() -> Schema:
    return dict(_SCHEMAS["notify"]["items"])


def schedule() -> Schema:
    return dict(_SCHEMAS["schedule"]["items"])


def cache() -> Schema:
    return dict(_SCHEMAS["cache"])


def reports() -> Schema:
    return dict(_SCHEMAS["reports"])


def resources() -> Schema:
    return schemas.mapping(RESOURCES)


IGNORED_KEY_CODES = frozenset({"unknown-key", "misplaced-key", "misplaced-event"})
