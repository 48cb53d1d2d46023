"""Turns the old and new settings in the details of an audit log entry into readable changes, one for each field.

The details hold a changed setting under two keys, such as `before.web.role` and `after.web.role`. A setting with a
structure is stored as JSON text, and a long text is truncated and ends in "…".
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from pistage.api_types.audit import AuditChange
from pistage.core.machine.audited_settings import AFTER, BEFORE, detail_of

#: Details do not record types. These settings are always strings, even if they look like JSON.
_STRING_SETTINGS: Final = frozenset({"name", "user", "owner", "login", "account_id", "reason", "freeze_reason"})


def changes_in(details: Mapping[str, str | int | bool]) -> list[AuditChange]:
    """Return the fields whose values differ. A setting with a structure is compared field by field."""
    changes: list[AuditChange] = []
    setting_names = {key.partition(".")[2] for key in details if key.startswith((BEFORE, AFTER))}
    for name in sorted(setting_names):
        values = details.get(BEFORE + name), details.get(AFTER + name)
        old, new = (dict(_fields(name, _decoded(name, value))) for value in values)
        if old == new:
            # Decoding hid the difference, so compare the raw values. For example, both null and [] decode to no
            # fields, but they can have different meanings.
            old, new = (dict(_fields(name, value)) for value in values)
        text = old.get(name, "")
        if old == new and text.endswith("…"):  # the difference is in the truncated part
            changes.append({"field": name, "before": text, "after": text})
        changes += [
            {"field": field, "before": old.get(field), "after": new.get(field)}
            for field in old | new
            if old.get(field) != new.get(field)
        ]
    return changes


def _decoded(name: str, value: str | int | bool | None) -> Any:
    """Parse a value that is a JSON object, null, or a list of strings and objects. Return any other value unchanged."""
    if isinstance(value, str) and name.rpartition(".")[2] not in _STRING_SETTINGS:
        with suppress(ValueError, RecursionError):
            decoded = json.loads(value)
            is_list = isinstance(decoded, list) and all(isinstance(one, str | dict) for one in decoded)
            if is_list or decoded is None or isinstance(decoded, dict):
                return decoded
    return value


def _fields(name: str, value: Any) -> Iterator[tuple[str, str]]:
    """Yield the path and the text of each field of a value that is not empty. Items of a list count from 1."""
    if isinstance(value, list) and any(isinstance(one, dict) for one in value):
        value = dict(enumerate(value, 1))
    if isinstance(value, dict):
        for key, one in value.items():
            yield from _fields(f"{name}.{detail_of(key)}", one)
    elif isinstance(value, bool):
        yield name, "yes" if value else "no"
    elif value not in (None, "", []):
        yield name, str(detail_of(value))
