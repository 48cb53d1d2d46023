"""Turns the old and new settings in the details of an audit log entry into readable changes, one for each field.

The details hold a changed setting under two keys, such as `before.web.role` and `after.web.role`. A setting with a
structure is stored as JSON text, and a long text is truncated and ends in "…".
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from pistage.api_types.audit import AuditChange
from pistage.core import limits
from pistage.core.machine.audited_settings import AFTER, BEFORE, detail_of
from pistage.core.values.json_depth import bounded_loads

#: Details do not record types. These settings are always strings, even if they look like JSON.
_STRING_SETTINGS: Final = frozenset({"name", "user", "owner", "login", "account_id", "reason", "freeze_reason"})


def changes_in(details: Mapping[str, str | int | bool]) -> list[AuditChange]:
    """Return the fields whose values differ. A setting with a structure is compared field by field."""
    changes: list[AuditChange] = []
    setting_names = {key.partition(".")[2] for key in details if key.startswith((BEFORE, AFTER))}
    for name in sorted(setting_names):
        changes += _changes_of_setting(name, details.get(BEFORE + name), details.get(AFTER + name))
    return changes


def _changes_of_setting(
    name: str, before: str | int | bool | None, after: str | int | bool | None
) -> list[AuditChange]:
    """Compare the stored old and new value of one setting. A value is None if the details lack it."""
    old = dict(_fields(name, _decoded(name, before)))
    new = dict(_fields(name, _decoded(name, after)))
    if old == new:
        # Decoding hid the difference, so compare the raw values. For example, both null and [] decode to no fields, but
        # they can have different meanings.
        old = dict(_fields(name, before))
        new = dict(_fields(name, after))
    text = old.get(name, "")
    if old == new and text.endswith("…"):  # the difference is in the truncated part
        return [{"field": name, "before": text, "after": text}]
    return [
        {"field": field, "before": old.get(field), "after": new.get(field)}
        for field in old | new
        if old.get(field) != new.get(field)
    ]


def _decoded(name: str, value: str | int | bool | None) -> Any:
    """Parse a value that is a JSON object, null, or a list of strings and objects. Return any other value unchanged."""
    if isinstance(value, str) and name.rpartition(".")[2] not in _STRING_SETTINGS:
        with suppress(ValueError):
            decoded = bounded_loads(value, depth_max=limits.DOCUMENT_DEPTH_MAX)  # `_fields` is recursive
            is_list = isinstance(decoded, list) and all(isinstance(one, str | dict) for one in decoded)
            if is_list or decoded is None or isinstance(decoded, dict):
                return decoded
    return value


def _fields(name: str, value: Any) -> Iterator[tuple[str, str]]:
    """Yield the path and the text of each non-empty field of a value.

    For example, the setting "rule" with the value [{"ref": "main"}] gives ("rule.1.ref", "main"). The objects in a list
    are numbered from 1. A list without objects is a single field.
    """
    if isinstance(value, list) and any(isinstance(one, dict) for one in value):
        value = dict(enumerate(value, 1))
    if isinstance(value, dict):
        for key, one in value.items():
            yield from _fields(f"{name}.{detail_of(key)}", one)
    elif isinstance(value, bool):
        yield name, "yes" if value else "no"
    elif value not in (None, "", []):
        yield name, str(detail_of(value))
