"""Packs commands as the payloads of entries of the Raft log. Only masters import this module."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from typing import Any, Final, get_args

from pistage.core import codec, limits
from pistage.core.commands import AuditEntry, Command, SubmitRun
from pistage.core.plans.plan import Plan
from pistage.core.recent import Recent
from pistage.errors import Code, PistageError
from pistage.wire.packing import end_of_value, pack_value, unpack_value

#: The class of each kind. Pydantic prepares a class when it is first converted; the whole union would take 0.1 s.
_COMMANDS: Final[Mapping[str, type[Any]]] = {
    str(field.default): one for one in get_args(get_args(Command)[0]) for field in fields(one) if field.name == "kind"
}
_AUDITED: Final = "audited"  # no command has a field of this name
_plans: Recent[Plan] = Recent(limits.RECENT_PLANS_BYTES_MAX)  # by their msgpack
_packed: Recent[tuple[Plan, bytes]] = Recent(limits.RECENT_PLANS_BYTES_MAX)  # by the identity of the plan
_PLAN, _NIL = b"\xa4plan", b"\xc0"  # in msgpack


def pack_command(command: Command, audited: AuditEntry | None = None) -> bytes:
    """A command as the payload of a log entry, with its row of the audit trail if it has one.

    PistageError `invalid` for values that msgpack cannot hold.
    """
    try:
        plan = command.plan if isinstance(command, SubmitRun) else None
        kind = type(command)
        plain = codec.to_plain(kind, command) if plan is None else codec.to_plain_without(kind, command, "plan")
        if audited is not None:
            plain[_AUDITED] = codec.to_plain(AuditEntry, audited)
        return pack_value(plain) if plan is None else _with_packed_plan(plain, plan)
    except (OverflowError, ValueError) as error:  # a number of more than 64 bits, or too deep nesting
        raise PistageError(Code.INVALID, f"it has a value that cannot be kept: {str(error)[:200]}") from None


def unpack_command(payload: bytes) -> Command:
    """The command in a log entry. PistageError `invalid` for one that this version does not know."""
    return unpack_entry(payload)[0]


def unpack_entry(payload: bytes) -> tuple[Command, AuditEntry | None]:
    """The same, and its row of the audit trail if it has one."""
    plain = _with_known_plan(payload) if payload.startswith(_PLAN, 1) else unpack_value(payload)
    kind = plain.get("kind") if isinstance(plain, dict) else None
    known = _COMMANDS.get(kind) if isinstance(kind, str) else None
    command: Command = codec.from_plain(known or Command, plain)
    return command, codec.from_plain(AuditEntry, plain[_AUDITED]) if _AUDITED in plain else None


def _with_packed_plan(plain: dict[str, Any], plan: Plan) -> bytes:
    """`pack_value` of a submission, with its plan as the first key. Each plan is packed once."""
    if (kept := _packed.get(id(plan))) is None:
        kept = plan, pack_value(codec.to_plain(Plan, plan))
        _packed.keep(id(plan), kept, len(kept[1]))
    return pack_value({"plan": None} | plain).replace(_PLAN + _NIL, _PLAN + kept[1], 1)


def _with_known_plan(payload: bytes) -> Any:
    """`unpack_value` of what `_with_packed_plan` made. The same bytes give the same `Plan`, which is checked once."""
    start = 1 + len(_PLAN)
    end = end_of_value(payload, start)
    packed, plain = payload[start:end], unpack_value(payload[:start] + _NIL + payload[end:])
    if (plan := _plans.get(packed)) is None:
        plan = codec.from_plain(Plan, unpack_value(packed))
        _plans.keep(packed, plan, len(packed))
    return plain | {"plan": plan} if isinstance(plain, dict) else plain
