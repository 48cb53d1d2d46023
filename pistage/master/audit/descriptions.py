"""Builds the action, target and details of audit log entries from requests and Raft commands.

Only the fields listed here are recorded, so that no secret value can reach the audit log.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from typing import Any, Final, get_type_hints

from pistage.core import commands as c
from pistage.core.plans.git import GitFacts
from pistage.core.plans.plan import Plan
from pistage.core.plans.secrets import KEPT_PASSWORD, SECRET_GIVEN
from pistage.master.web.caller import TOKEN_PREFIX
from pistage.value import Frozen, default_of

Details = dict[str, str | int | bool]

TEXT_CHARS_MAX: Final = 200
#: Login sessions, join tokens and password links are identified by this many characters of their digests.
SHORT_ID_CHARS: Final = 12
#: The action recorded when a secret is handed to an attempt.
SECRET_GIVEN_ACTION: Final = "secrets.give"
DELIVERY_ACTION: Final = "webhooks.deliver"
AGENT_JOIN_ACTION: Final = "agents.join"
BACKUP_ACTION: Final = "backup"
#: Explicit action names for routes whose paths do not describe them well.
NAMED_ACTIONS: Final = {
    "POST /api/v1/session": "login",
    "POST /api/v1/session/token": "login",
    "GET /api/v1/sso/callback": "login",
    "POST /api/v1/device-logins/{code}/confirm": "login",
    "DELETE /api/v1/session": "logout",
    "GET /api/v1/cluster/snapshot": BACKUP_ACTION,
    "POST /hooks/{name}": DELIVERY_ACTION,
    "POST /hooks/repositories/{name}": "repositories.deliver",
    "POST /hooks/forges/{name}": "forges.deliver",
    "POST /api/v1/repositories/{name}/runs": "repositories.run",
    "POST /agent/v1/join": AGENT_JOIN_ACTION,
    "POST /raft/v1/join": "masters.join",
    "POST /agent/v1/secrets": SECRET_GIVEN_ACTION,
    "POST /agent/v1/registries": SECRET_GIVEN_ACTION,
    "POST /agent/v1/checkouts": SECRET_GIVEN_ACTION,
}
_VERBS: Final = {"GET": "read", "PUT": "set", "DELETE": "remove"}
#: The path parameters that identify a resource. Other parameters may contain a ticket or a code.
_TARGETS: Final = ("id", "name", "task", "artifact")
# An API token. The group is its prefix and id, and the rest is its secret.
_TOKEN: Final = re.compile(rf"({TOKEN_PREFIX}[0-9a-f]+_)[\w-]+")
#: The command fields that are recorded in audit log entries, mapped to their names there.
_SHOWN: Final = {
    "run_id": "run",
    "retry_of": "retry_of",
    "plan.name": "pipeline",
    "definition": "pipeline",
    "action": "action",
    "needs_acceptance": "needs_acceptance",
    **{f"backfill.{name}": name for name in ("first_day", "last_day", "only", "parallel")},
    "task": "task",
    "step": "step",
    "command": "command",
    "priority": "priority",
    "is_untrusted": "untrusted",
    "is_final": "now",
    "hold_s": "hold_s",
    "is_failed": "fail",
    "secret.version": "version",
    "rule.actions": "actions",
    "rule.approved_by": "approved_by",
    "rule.repositories": "repositories",
    "rule.branches": "branches",
    "rule.tags": "tags",
    "rule.environments": "environments",
    "branch": "branch",
    "rule.allows_untrusted": "untrusted",
    "allows_untrusted": "untrusted",
    "receiver.allows_untrusted": "untrusted",
    "agent_id": "agent",
    "agents_max": "agents",
    "with_agents": "with_agents",
    "is_forced": "force",
    "project": "project",
    "user": "user",
    "heir": "transfer_to",
    "role": "role",
    "is_operator": "operator",
    "user_kind": "kind",
    "groups": "groups",
    "provider": "provider",
    "account_id": "account",
    "login": "login",
    "is_sso": "sso",
    "new_name": "new_name",
    "roles": "roles",
    "is_public": "public",
    "is_strict": "strict",
    "uses_shared_agents": "shared_agents",
    **{f"quota.{name}": name for name in ("runs", "cpus_milli", "memory_bytes", "gpus", "stored_bytes")},
    "is_purged": "purge",
    "projects": "projects",
    "is_approved": "approved",
    "forge.url": "url",
    "repository.url": "url",
    "repository.forks": "forks",
    "repository.untrusted_branches": "untrusted_branches",
    "repository.untrusted_authors": "untrusted_authors",
    "repository.token_write": "token_write",
    "repository.token_branches": "token_branches",
    "repository.token_tags": "token_tags",
    "repository.reuses_merged": "reuse_merged",
    "repository.waives_second_approval": "waive_second_approval",
    "repository.has_comments": "comments",
}


def action_of(method: str, template: str) -> str:
    """Return a route's audit action, such as `secrets.set`: the fixed parts of its path, plus a word for the method."""
    if named := NAMED_ACTIONS.get(f"{method} {template}"):
        return named
    parts = [part for part in template.split("/") if part not in {"", "api", "v1"} and not part.startswith("{")]
    if method in _VERBS:
        parts.append(_VERBS[method])
    elif len(parts) == 1:  # `POST /runs` is `runs.create`, whereas `POST /runs/{id}/cancel` already ends in a verb
        parts.append("create")
    return ".".join(parts)


def target_in(placeholders: Mapping[str, str]) -> str:
    """Return the name of the resource that a request's path parameters identify, with API tokens masked."""
    target = "/".join(placeholders[name] for name in _TARGETS if name in placeholders)
    if not target:
        return ""
    return printable(_TOKEN.sub(r"\1*", target))  # users sometimes paste a token instead of its id


def target_of_secret(name: str) -> str:
    """Return the audit target for a secret, which is normally its name.

    The name of a secret value that was submitted with a run is derived from the value, so it is masked.
    """
    for prefix in (KEPT_PASSWORD, SECRET_GIVEN):
        if name.startswith(prefix):
            return prefix + "*"
    return printable(name)


def details_of(command: c.Command) -> Details:
    """Return the fields of a command to record in the audit log, omitting empty and default values."""
    details: Details = {}
    kind: type = type(command)
    for shown in _shown_fields(kind):
        value = _value_at(command, shown.path)
        if value in (shown.default, None, "", ()):
            continue
        if isinstance(value, int):
            details[shown.label] = value
        elif isinstance(value, str):
            details[shown.label] = printable(str(value))
        elif isinstance(value, tuple) and all(isinstance(one, str) for one in value):
            details[shown.label] = printable(",".join(value))
    return details | _details_of_kind(command)


def printable(text: str) -> str:
    """Return the string with unprintable characters escaped, truncated to `TEXT_CHARS_MAX`."""
    if not text.isprintable():
        start = text[: TEXT_CHARS_MAX + 1]  # the extra character lets the length check below notice a longer text
        text = "".join(one if one.isprintable() else _escaped(one) for one in start)
    return text if len(text) <= TEXT_CHARS_MAX else text[: TEXT_CHARS_MAX - 1] + "…"


def _escaped(character: str) -> str:
    return ascii(character)[1:-1]  # without the quotes that `ascii` adds


def _value_at(command: c.Command, path: tuple[str, ...]) -> object:
    """Return a possibly nested field of a command. A mapping is returned as a tuple of "key:value" strings."""
    value: Any = command
    for name in path:
        value = getattr(value, name)
    if isinstance(value, Mapping):
        return tuple(f"{key}:{one}" for key, one in value.items())
    return value


def _details_of_kind(command: c.Command) -> Details:  # noqa: PLR0911 - one branch per kind
    """Return the details that are specific to a kind of command, and that `_SHOWN` cannot express."""
    # A task's `hold_s` is how long it pauses for debugging after a step fails.
    match command:
        case c.SubmitRuns(runs=[first, *_]):
            return {"run": first.run_id, "runs": len(command.runs)}
        case c.SubmitRun(plan=Plan(git=GitFacts() as git, tasks=tasks)) if command.repository_id:
            held: Details = {"hold_s": tasks[0].hold_s} if tasks and tasks[0].hold_s else {}
            return {"ref": printable(git.ref), "commit": git.commit, **held}
        case c.SubmitRun(plan=Plan(tasks=[task, *_])) if task.hold_s:
            return {"hold_s": task.hold_s}
        case c.SubmitRun(plan=Plan(scheduled=time)) if time and time.is_backfill:
            return {"scheduled_at": time.at}
        case c.PutAction() | c.AcceptAction():
            return {"sha256": command.sha256}
        case c.CreateToken():
            return {"token": command.id}
        case c.RevokeClusterToken():
            return {"joins_ended": bool(command.agents_digest)}
        case c.InviteAgents():
            return {"invitation": command.digest[:SHORT_ID_CHARS]}
        case c.RegisterMaster():
            return {"url": printable(command.url)}
        case c.PutProject() | c.RemoveProject():
            return {"project": printable(command.name)}
        case _:
            return {}


class _ShownField(Frozen):
    """A field of a Raft command that is recorded in the audit log."""

    label: str  # its name in the audit log
    path: tuple[str, ...]  # the attributes that lead to it from the command, such as ("plan", "name")
    default: object


@cache
def _shown_fields(kind: type) -> list[_ShownField]:
    """Return the fields in `_SHOWN` that a Raft command class has."""
    field_types = get_type_hints(kind)
    found: list[_ShownField] = []
    for dotted, label in _SHOWN.items():
        path = tuple(dotted.split("."))
        name = path[-1]
        # The class that would declare the field: the command's class for "task", the type of `plan` for "plan.name".
        owner = kind if len(path) == 1 else field_types.get(path[0])
        if owner is not None and name in getattr(owner, "__struct_fields__", ()):
            found.append(_ShownField(label=label, path=path, default=default_of(owner, name)))
    return found
