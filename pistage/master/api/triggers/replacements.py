"""Describes how submitting a pipeline file would change its existing schedules and `after` rule."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from sqlite3 import Row
from typing import Any, Final

from pistage.api_types.triggers import TriggerChange
from pistage.core import codec
from pistage.core.access import CLUSTER, LOCAL
from pistage.core.commands import PutAfter, PutSchedules
from pistage.core.cron import CatchUp, Schedule
from pistage.core.definition.templates.secret_values import FROM_SECRET
from pistage.core.machine.triggers.schedules import PAUSED_BY_HAND
from pistage.core.repositories.ref_rules import refs_text
from pistage.core.trigger_settings import AfterRule
from pistage.core.values.nodes import shortened
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import after_queries, schedule_queries
from pistage.value import Frozen

_UNSET: Final = "(not set)"
_VALUE_CHARS_MAX: Final = 200


class _Trigger(Frozen, kw_only=False):
    """A schedule or an `after` rule, with its settings formatted for display."""

    owner: str
    source: str
    settings: Mapping[str, str]
    parameters: Mapping[str, Any]

    @property
    def when(self) -> str:
        return self.settings.get("cron") or self.settings.get("after", _UNSET)


async def load_trigger_changes(
    replica: Replica, put: PutSchedules, put_after: PutAfter | None
) -> list[TriggerChange] | None:
    """Preview how an update would change a pipeline's stored triggers.

    `put` has the new schedules, and `put_after` the new `after` rule, which starts the pipeline when another one
    finishes. Return the differences, or None if the pipeline has no triggers yet.
    """
    async with replica.reader.snapshot() as snapshot:
        rows = {row["name"]: row for row in await schedule_queries.of_definition(snapshot, put.project, put.definition)}
        before = {("schedule", name): _stored_schedule(row) for name, row in rows.items()}
        rule = await after_queries.rule(snapshot, put.project, put.definition)
        if rule is not None:
            source = await after_queries.source_of(snapshot, rule["id"])
            stored = codec.from_json_or_none(AfterRule, rule["spec"]) or AfterRule(afters=())
            before["after", put.definition] = _rule(stored, rule["owner"], source)
    if not before:
        return None
    submitted = {}  # like `before`, by kind and name
    for new in put.schedules:
        stays_paused = new.name in rows and rows[new.name]["paused_reason"] == PAUSED_BY_HAND
        settings = _settings(new.schedule, put.action, put.start_node, new.schedule.is_enabled and not stays_paused)
        submitted["schedule", new.name] = _Trigger(put.owner, put.source, settings, new.schedule.parameters)
    if put_after is not None:
        submitted["after", put.definition] = _rule(put_after.rule, put_after.owner, put_after.source)
    return [
        TriggerChange(kind=kind, name=name, field=field, description=description)
        for kind, name in before | submitted
        for field, description in _differences(before.get((kind, name)), submitted.get((kind, name)), put.owner)
    ]


def _stored_schedule(row: Row) -> _Trigger:
    schedule = codec.from_json_or_none(Schedule, row["spec"]) or Schedule(cron="")  # a damaged schedule can be replaced
    settings = _settings(schedule, row["action"], row["start_node"], bool(row["is_enabled"]))
    return _Trigger(row["owner"], row["source"], settings, schedule.parameters)


def _settings(schedule: Schedule, action: str | None, start_node: str | None, is_enabled: bool) -> dict[str, str]:
    limit, window_ms = schedule.catch_up_bounds
    bounds = "" if schedule.catch_up is CatchUp.NONE else f" (limit {limit}, window {window_ms / 3_600_000:g}h)"
    return {
        "action": action or _UNSET,
        "cron": schedule.cron,
        "timezone": schedule.timezone,
        "overlap": schedule.overlap,
        "catch_up": f"{schedule.catch_up}{bounds}",
        "jitter": f"{schedule.jitter_ms / 1000:g}s",
        "once": json.dumps(schedule.is_once),
        "enabled": json.dumps(is_enabled),
        "start_node": start_node or _UNSET,
    }


def _rule(rule: AfterRule, owner: str, source: str) -> _Trigger:
    afters = (f"{one.pipeline} {one.state} {refs_text(one.branches, one.tags)}".rstrip() for one in rule.afters)
    return _Trigger(owner, source, {"after": ", ".join(afters)}, rule.parameters)


def _differences(old: _Trigger | None, new: _Trigger | None, owner: str) -> Iterator[tuple[str, str]]:
    """Yield the field and description of each change. `old` is None for an added trigger, `new` for a removed one."""
    if old is not None and not _is_same_owner(old.owner, owner):
        yield "owner", f"{old.owner} -> {_UNSET if new is None else owner}"
    if old is None:
        assert new is not None, "a trigger is stored or submitted"
        yield "added", new.when
    elif new is None:
        yield "removed", old.when
    else:
        yield from _changed_fields(old, new)


def _is_same_owner(old: str, new: str) -> bool:
    """Compare two owners. `CLUSTER` and `LOCAL` count as the same, because both stand for a caller who is no user."""
    return old == new or (old in {CLUSTER, LOCAL} and new in {CLUSTER, LOCAL})


def _changed_fields(old: _Trigger, new: _Trigger) -> Iterator[tuple[str, str]]:
    """Yield the field and description of each change to a trigger's pipeline file, settings and parameters."""
    if old.source != new.source:  # show only counts, because the lines may contain a password
        lines = Counter(old.source.splitlines())
        new_lines = Counter(new.source.splitlines())
        yield "definition", f"the text changes (lines: +{(new_lines - lines).total()} -{(lines - new_lines).total()})"
    for field, value in new.settings.items():
        if old.settings[field] != value:
            yield field, f"{old.settings[field]} -> {value}"
    for name in sorted({*old.parameters, *new.parameters}):
        old_text = _text_of(old.parameters, name)
        new_text = _text_of(new.parameters, name)
        if old_text != new_text:
            yield f"with.{name}", " -> ".join(_without_secrets([old_text, new_text]))


def _text_of(parameters: Mapping[str, Any], name: str) -> str:
    return json.dumps(parameters[name], ensure_ascii=False, sort_keys=True) if name in parameters else _UNSET


def _without_secrets(values: list[str]) -> Iterator[str]:
    """Yield the old and new values of a trigger's parameter in a form that is safe to display.

    If one value is a reference to a secret and the other is a literal, the literal is replaced with "(hidden)". The
    literal may be the secret's value, which the user has just moved into the secret.
    """
    reference = f'{{"{FROM_SECRET}": '  # how a reference to a secret starts in JSON
    is_secret = any(reference in value for value in values)
    for value in values:
        is_hidden = is_secret and value != _UNSET and not value.startswith(reference)
        yield "(hidden)" if is_hidden else shortened(value, _VALUE_CHARS_MAX)
