"""Reads the access-related settings whose old and new values the audit log records for each change.

The settings are read from the tables, so an entry shows what actually changed, not what was requested. Only the
settings listed here are recorded, which keeps secret values out of the audit log. A test fails if a command, column or
field has not been classified.

`ROWS_OF` says which rows a command may change, and `SHOWN` which of their values are recorded. A setting is named after
its column or JSON field, with the row's label from `_LABELS` in front. For example, a new role in the project `web`
gives the details `before.web.role` and `after.web.role`.
"""

from __future__ import annotations

import json
import re
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import suppress
from operator import attrgetter
from typing import Any, Final

from pistage.core import commands as c
from pistage.core.notices import redacted_url

#: Setting values, keyed by their names in an audit log entry.
Settings = dict[str, Any]
BEFORE = "before."
AFTER = "after."

#: The audited settings of each table: column names, or `column.field` for a field of a JSON column. Each value is one
#: list of names, separated by whitespace. Where it is joined from several strings, the division has no meaning.
#:
#: Some names need an explanation:
#: - `known_by` lists the users who have seen a token, or who created the token that set an object up.
#: - `value_index` is the log index at which a secret's value was set. It shows a change without revealing the value.
#: - `standing` tells whether a repository was replaced or transferred at its Git provider.
#: - `once` is set for agents that run only one task each.
#: - A `branch_suspension` withdraws the rights of a branch whose name may have been reused, until an admin renews it
#:   (`renewed_at`). `suspension` is its older form, with a row for each secret, so both tables have the same label.
SHOWN: Final = {
    "user": "name kind is_operator is_operator_by_group subject groups",
    "linked_account": "account_id login",
    "member": "role",
    "token": "id user project role ends_at owner known_by" + " scope",
    "project": "is_public is_strict uses_shared_agents runs cpus_milli memory_bytes gpus stored_bytes",
    "secret": """version rule.actions rule.agents rule.allows_untrusted rule.source rule.approved_by rule.repositories
        rule.repository_ids rule.branches rule.tags value_index"""
    + " rule.environments rule.environment_ids",
    "action": "version sha256 owner is_accepted allows_untrusted",
    "queue": "priority run_limit placing allows_untrusted",
    "retention": "age_ms bytes_max runs_max history_age_ms history_runs_max",
    "schedule": "owner is_enabled action start_node sha256 spec.cron spec.timezone",
    "webhook": "owner known_by action spec.untrusted spec.when spec.events spec.changes spec.inputs spec.window_ms",
    "after_rule": "owner spec.afters",
    "receiver": "owner spec.url spec.on spec.on_approval spec.on_events spec.pipelines spec.allows_untrusted",
    "forge": "spec.kind spec.url spec.authority spec.app_id spec.has_clone_token" + " spec.login spec.followed",
    "environment": "rule.repositories rule.repository_ids rule.branches rule.tags rule.approved_by freeze_reason"
    " rollback_run lost_run",
    "suspension": "reason renewed_at",
    "branch_suspension": "reason renewed_at",
    "repository": """id owner forge_id spec.url spec.forge spec.path spec.poll_s spec.forks spec.untrusted_branches
        spec.untrusted_authors spec.token_write spec.token_branches spec.token_tags
        spec.reuses_merged spec.has_comments spec.waives_second_approval spec.authority standing organization_id""",
    "agent": "name is_draining info.labels info.runtimes info.refuses_untrusted info.refuses",
    "agent_projects": "projects",
    "agent_invitation": "agents_max ends_at name labels projects once",
    "agent_credential": "granted_name labels once revoked_at",
}
# These tables have one more audited column.
SHOWN.update({table: f"{SHOWN[table]} known_by" for table in ("schedule", "after_rule", "receiver", "repository")})
#: For tables where one command can change several rows: an SQL expression that labels each row.
_LABELS: Final = {
    "environment": "scope",
    "linked_account": "provider || ' ' || IIF(login = '', account_id, login) || IIF(is_self, ' by the user', '')",
    "member": "project || IIF(is_by_group, ' by group', '')",
    "schedule": "name",
    "suspension": "'suspension ' || repository_id || ' ' || branch",
    "branch_suspension": "'suspension ' || repository_id || ' ' || branch",
}
_NAMED: Final = "WHERE project = {project} AND name = {name}"
_OF_SUBJECT: Final = "WHERE user = (SELECT name FROM user WHERE subject = {subject})"
#: Maps kinds of commands to the rows that they may change. Each string is the part of a query after FROM. In it,
#: `{name}` stands for the command's field `name`; an f-string has to write that as `{{name}}`. If several rows have the
#: same label, the last one is recorded, so an ORDER BY decides which one that is.
_ROWS: Final[dict[tuple[type, ...], tuple[str, ...]]] = {
    (c.AddUser, c.SetOperator, c.RemoveUser): (
        "user WHERE name = {name}",
        "member WHERE user = {name}",
        "linked_account WHERE user = {name}",
    ),
    (c.RenameUser,): ("user WHERE name IN ({name}, {new_name})",),
    (c.SyncSsoUser,): ("user WHERE subject = {subject}", f"member {_OF_SUBJECT}", f"linked_account {_OF_SUBJECT}"),
    (c.LinkAccount, c.UnlinkAccount): ("user WHERE name = {user}", "linked_account WHERE user = {user}"),
    (c.PutMember, c.RemoveMember): ("member WHERE user = {user} AND project = {project}",),
    (c.CreateToken, c.RevokeToken): ("token WHERE id = {id}",),
    (c.PutProject, c.RemoveProject): ("project WHERE name = {name}",),
    (c.PutSecret,): (
        "secret WHERE project = {secret.project} AND name = {secret.name}",
        "suspension WHERE project = {secret.project} AND secret = {secret.name}",
        "branch_suspension WHERE renewed_at AND repository_id IN"
        " (SELECT id FROM repository WHERE project = {secret.project}) ORDER BY renewed_at",
    ),
    (c.RenewBranch,): ("branch_suspension WHERE repository_id = {repository_id} AND branch = {branch} ORDER BY at",),
    (c.DeleteSecret,): (f"secret {_NAMED}",),
    (c.PutAction, c.AcceptAction, c.DeleteAction): (f"action {_NAMED} ORDER BY version DESC LIMIT 1",),
    (c.PutQueue,): ("queue WHERE name = {queue.name}",),
    (c.DeleteQueue,): ("queue WHERE name = {name}",),
    (c.PutRetention, c.DeleteRetention): (f"retention {_NAMED}",),
    (c.PutSchedules,): ("schedule WHERE project = {project} AND definition = {definition}",),
    (c.DeleteSchedule, c.EnableSchedule): (f"schedule {_NAMED}",),
    (c.PutWebhook, c.DeleteWebhook): (f"webhook {_NAMED}",),
    (c.PutAfter, c.DeleteAfter): ("after_rule WHERE project = {project} AND definition = {definition}",),
    (c.PutReceiver, c.DeleteReceiver): (f"receiver {_NAMED}",),
    (c.PutEnvironment, c.DeleteEnvironment, c.FreezeEnvironment, c.ResumeEnvironment): (f"environment {_NAMED}",),
    (c.PutForge, c.DeleteForge): (f"forge {_NAMED}",),
    (c.PutRepository, c.ChangeRepository, c.DeleteRepository): (f"repository {_NAMED}",),
    (c.TakeOver,): (
        f"repository {_NAMED} AND {{owned_kind}} = 'repository'",
        f"schedule {_NAMED} AND {{owned_kind}} = 'schedule'",
        "after_rule WHERE project = {project} AND definition = {name} AND {owned_kind} = 'after'",
    ),
    (c.RegisterAgent,): ("agent WHERE id = {info.id}",),
    (c.SetAgentDrain, c.RemoveAgent): ("agent WHERE id = {agent_id}",),
    (c.AssignAgent,): ("agent_projects WHERE agent_id = {agent_id}",),
    (c.InviteAgents, c.RevokeInvitation): ("agent_invitation WHERE digest = {digest}",),
    (c.AdmitAgent, c.RevokeAgent): ("agent_credential WHERE agent_id = {agent_id} ORDER BY at DESC, digest LIMIT 1",),
}
#: `_ROWS` with one entry for each kind of command.
ROWS_OF: Final = {kind: rows for kinds, rows in _ROWS.items() for kind in kinds}
_FIELD: Final = re.compile(r"\{([\w.]+)\}")
#: The prefixes of boolean columns, which SQLite stores as 0 or 1.
_FLAGS: Final = ("is_", "uses_", "has_", "allows_")
_CHARS_MAX: Final = 2_000


def settings_of(db: sqlite3.Connection, command: c.Command) -> Settings:
    """Return the current values of the settings that a command may change."""
    found: Settings = {}
    for rows in ROWS_OF.get(type(command), ()):
        # For example, `rows` is "queue WHERE name = {name}". The query is then
        # "SELECT '', priority, run_limit, … FROM queue WHERE name = ?", whose first column is the row's label.
        table = rows.partition(" ")[0]
        paths = [_column_and_field(path) for path in SHOWN[table].split()]
        columns = ", ".join((_LABELS.get(table, "''"), *(column for column, _ in paths)))
        # Each `{name}` becomes an SQL parameter, whose value is that field of the command.
        parameters = [attrgetter(name)(command) for name in _FIELD.findall(rows)]
        for label, *values in db.execute(f"SELECT {columns} FROM {_FIELD.sub('?', rows)}", parameters).fetchall():
            prefix = label + "." if label else label  # `label` is "" for a table without labels
            for (column, field), value in zip(paths, values, strict=True):
                found[f"{prefix}{field or column}"] = _read(table, column, field, value)
    return found


def changes_between(before: Settings, after: Settings) -> Iterator[tuple[str, str | int | bool]]:
    """Yield the old and new value of each changed setting, as audit log details.

    Empty settings of an added or removed object are omitted.
    """
    for name in sorted(before.keys() | after.keys()):
        if before.get(name) == after.get(name):
            continue
        value_by_side: Settings = {}
        if name in before:
            value_by_side[BEFORE] = before[name]
        if name in after:
            value_by_side[AFTER] = after[name]
        is_added_or_removed = len(value_by_side) == 1
        if is_added_or_removed and all(map(_is_empty, value_by_side.values())):
            continue
        # A name can include a label that a user chose, such as a branch, so it is made printable like a value.
        for side, value in value_by_side.items():
            yield side + str(detail_of(name)), detail_of(value)


def merged(earlier: Mapping[str, Any], later: Mapping[str, Any]) -> dict[str, Any]:
    """Merge the changes of two commands in one request, keeping each setting's first old value and last new value.

    For example, a role that changes from viewer to runner and then to admin is recorded as going from viewer to admin.
    """
    earlier_changes = {name: value for name, value in earlier.items() if name.startswith((BEFORE, AFTER))}
    changed_settings = {name.partition(".")[2] for name in earlier_changes}  # the names without "before." or "after."
    # For these settings, the later command's old value existed only between the two commands. That includes a setting
    # that the earlier command added, which must remain without an old value.
    intermediate = {BEFORE + setting for setting in changed_settings}
    return earlier_changes | {name: value for name, value in later.items() if name not in intermediate}


def detail_of(value: Any) -> str | int | bool:
    """Convert a value to an audit log detail: a number, or a printable string of bounded length."""
    if isinstance(value, int):
        return value
    if isinstance(value, list) and value and all(isinstance(one, str) for one in value):
        value = ",".join(value)
    text = value if isinstance(value, str) and value.isprintable() else json.dumps(value, separators=(",", ":"))
    return text if len(text) <= _CHARS_MAX else text[: _CHARS_MAX - 1] + "…"


def _column_and_field(path: str) -> tuple[str, str]:
    """Split an entry of `SHOWN`. The field is "" for a plain column."""
    column, _, field = path.partition(".")
    return column, field


def _read(table: str, column: str, field: str, value: Any) -> Any:
    """Return the setting in a column's `value`, or in its JSON `field` if one is named."""
    if not field:
        return bool(value) if column.startswith(_FLAGS) else value
    with suppress(ValueError, AttributeError):  # a corrupt row must not crash every master
        value = json.loads(value).get(field)
        # Older masters omit an empty list here. [] counts as missing, so that the difference is not seen as a change.
        if (table, field) == ("forge", "followed"):
            return value or None
        return redacted_url(value) if (table, field) == ("receiver", "url") else value
    return None


def _is_empty(value: Any) -> bool:
    return value is False or value in (None, "", [], {}, "[]", "{}")
