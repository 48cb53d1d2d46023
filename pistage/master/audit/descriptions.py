"""What a row says of a request and of its commands. Only what is listed here gets into a row, so no value does."""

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
from pistage.value import default_of

Details = dict[str, str | int | bool]

TEXT_CHARS_MAX: Final = 200
#: Sessions and invitations are known by this many characters of their digests.
SHORT_ID_CHARS: Final = 12
#: The action of a secret that is handed to an attempt.
SECRET_GIVEN_ACTION: Final = "secrets.give"
DELIVERY_ACTION: Final = "webhooks.deliver"
AGENT_JOIN_ACTION: Final = "agents.join"
BACKUP_ACTION: Final = "backup"
#: The actions of the routes whose paths say it badly.
NAMED_ACTIONS: Final = {
    "POST /api/v1/session": "login",
    "POST /api/v1/session/token": "login",
    "GET /api/v1/sso/callback": "login",
    "POST /api/v1/device-logins/{code}/confirm": "login",
    "DELETE /api/v1/session": "logout",
    "GET /api/v1/cluster/snapshot": BACKUP_ACTION,
    "POST /hooks/{name}": DELIVERY_ACTION,
    "POST /hooks/repositories/{name}": "repositories.deliver",
    "POST /api/v1/repositories/{name}/runs": "repositories.run",
    "POST /agent/v1/join": AGENT_JOIN_ACTION,
    "POST /raft/v1/join": "masters.join",
    "POST /agent/v1/secrets": SECRET_GIVEN_ACTION,
    "POST /agent/v1/registries": SECRET_GIVEN_ACTION,
    "POST /agent/v1/checkouts": SECRET_GIVEN_ACTION,
}
_VERBS: Final = {"GET": "read", "PUT": "set", "DELETE": "remove"}
#: The placeholders of paths that name a thing. Others may hold a ticket or a code.
_TARGETS: Final = ("id", "name", "task", "artifact")
_TOKEN: Final = re.compile(rf"({TOKEN_PREFIX}[0-9a-f]+_)[\w-]+")
#: The fields of commands that rows show, and under which names.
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
}


def action_of(method: str, template: str) -> str:
    """The action of a route: the fixed parts of its path, and a verb for the method, as in `secrets.set`."""
    if named := NAMED_ACTIONS.get(f"{method} {template}"):
        return named
    parts = [part for part in template.split("/") if part not in {"", "api", "v1"} and not part.startswith("{")]
    if method in _VERBS or len(parts) == 1:
        parts.append(_VERBS.get(method, "create"))
    return ".".join(parts)


def target_in(placeholders: Mapping[str, str]) -> str:
    """The thing that a path names."""
    target = "/".join(placeholders[name] for name in _TARGETS if name in placeholders)
    return target and printable(_TOKEN.sub(r"\1*", target))  # people paste a token in place of its id


def target_of_secret(name: str) -> str:
    """A secret by its name. That of a value which came with a run follows from the value, and is left out."""
    return next((kind + "*" for kind in (KEPT_PASSWORD, SECRET_GIVEN) if name.startswith(kind)), printable(name))


def details_of(command: c.Command) -> Details:
    """The fields of a command that are shown, unless they are empty or have their default."""
    details: Details = {}
    kind: type = type(command)
    for label, path, default in _shown_fields(kind):
        value: Any = command
        for name in path:
            value = getattr(value, name)
        if isinstance(value, Mapping):
            value = tuple(f"{key}:{one}" for key, one in value.items())
        if value in (default, None, "", ()):
            continue
        if isinstance(value, int):
            details[label] = value
        elif isinstance(value, str):
            details[label] = printable(str(value))
        elif isinstance(value, tuple) and all(isinstance(one, str) for one in value):
            details[label] = printable(",".join(value))
    return details | _details_of_kind(command)


def printable(text: str) -> str:
    """The text cut to a limit, with an escape for each character that is not printable."""
    if not text.isprintable():
        text = "".join(one if one.isprintable() else ascii(one)[1:-1] for one in text[: TEXT_CHARS_MAX + 1])
    return text if len(text) <= TEXT_CHARS_MAX else text[: TEXT_CHARS_MAX - 1] + "…"


def _details_of_kind(command: c.Command) -> Details:  # noqa: PLR0911 - one arm a kind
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


@cache
def _shown_fields(kind: type) -> list[tuple[str, tuple[str, ...], object]]:
    """Label, path and default of the shown fields that a kind of command has."""
    found: list[tuple[str, tuple[str, ...], object]] = []
    for dotted, label in _SHOWN.items():
        path = tuple(dotted.split("."))
        owner = kind if len(path) == 1 else get_type_hints(kind).get(path[0])
        if owner is not None and path[-1] in getattr(owner, "__struct_fields__", ()):
            found.append((label, path, default_of(owner, path[-1])))
    return found
