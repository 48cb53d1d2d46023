"""Reads the access-related settings whose old and new values the audit log records for each change.

The settings are read from the tables, so an entry shows what actually changed, not what was requested. Only the
settings listed here are recorded, which keeps secret values out of the audit log. A test fails if a command, column or
field has not been classified.

Three tables describe what to read. Take the command `PutMember(user="ada", project="web", …)`:

1. `ROWS_OF` gives the rows that it may change: "member WHERE user = {user} AND project = {project}".
2. `SHOWN` gives the audited columns of the table `member`: "role".
3. `_LABELS` gives the label of each such row, here its project: "web".

`settings_of` then returns `{"web.role": "viewer"}`, for example. It is called before and after the command, and
`changes_between` turns the difference into the details `before.web.role` and `after.web.role`.
"""

from __future__ import annotations

import json
import re
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import suppress
from operator import attrgetter
from typing import Any, Final, NamedTuple

from pistage.core import commands as c
from pistage.core.notices import redacted_url
from pistage.core.values.stable_unicode import mask_unassigned

#: Setting values, keyed by their names in an audit log entry.
Settings = dict[str, Any]
BEFORE = "before."
AFTER = "after."

#: The audited settings of each table: column names, or `column.field` for a field of a JSON column. Each value is one
#: list of names, separated by whitespace. Some are joined from several strings only because a test compares the
#: literals with those of earlier releases.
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
_BY_PROJECT_AND_NAME: Final = "WHERE project = {project} AND name = {name}"
_BY_SSO_SUBJECT: Final = "WHERE user = (SELECT name FROM user WHERE subject = {subject})"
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
    (c.SyncSsoUser,): (
        "user WHERE subject = {subject}",
        f"member {_BY_SSO_SUBJECT}",
        f"linked_account {_BY_SSO_SUBJECT}",
    ),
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
    (c.DeleteSecret,): (f"secret {_BY_PROJECT_AND_NAME}",),
    (c.PutAction, c.AcceptAction, c.DeleteAction): (f"action {_BY_PROJECT_AND_NAME} ORDER BY version DESC LIMIT 1",),
    (c.PutQueue,): ("queue WHERE name = {queue.name}",),
    (c.DeleteQueue,): ("queue WHERE name = {name}",),
    (c.PutRetention, c.DeleteRetention): (f"retention {_BY_PROJECT_AND_NAME}",),
    (c.PutSchedules,): ("schedule WHERE project = {project} AND definition = {definition}",),
    (c.DeleteSchedule, c.EnableSchedule): (f"schedule {_BY_PROJECT_AND_NAME}",),
    (c.PutWebhook, c.DeleteWebhook): (f"webhook {_BY_PROJECT_AND_NAME}",),
    (c.PutAfter, c.DeleteAfter): ("after_rule WHERE project = {project} AND definition = {definition}",),
    (c.PutReceiver, c.DeleteReceiver): (f"receiver {_BY_PROJECT_AND_NAME}",),
    (c.PutEnvironment, c.DeleteEnvironment, c.FreezeEnvironment, c.ResumeEnvironment): (
        f"environment {_BY_PROJECT_AND_NAME}",
    ),
    (c.PutForge, c.DeleteForge): (f"forge {_BY_PROJECT_AND_NAME}",),
    (c.PutRepository, c.ChangeRepository, c.DeleteRepository): (f"repository {_BY_PROJECT_AND_NAME}",),
    (c.TakeOver,): (
        f"repository {_BY_PROJECT_AND_NAME} AND {{owned_kind}} = 'repository'",
        f"schedule {_BY_PROJECT_AND_NAME} AND {{owned_kind}} = 'schedule'",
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
_PLACEHOLDER: Final = re.compile(r"\{([\w.]+)\}")
#: The prefixes of boolean columns, which SQLite stores as 0 or 1.
_BOOLEAN_PREFIXES: Final = ("is_", "uses_", "has_", "allows_")
_CHARS_MAX: Final = 2_000


def settings_of(db: sqlite3.Connection, command: c.Command) -> Settings:
    """Return the current values of the settings that a command may change."""
    settings: Settings = {}
    for rows in ROWS_OF.get(type(command), ()):
        settings.update(_read_rows(db, rows, command))
    return settings


def changes_between(before: Settings, after: Settings) -> Iterator[tuple[str, str | int | bool]]:
    """Yield the old and new value of each changed setting, as audit log details.

    Empty settings of an added or removed object are omitted.
    """
    for name in sorted(before.keys() | after.keys()):
        if before.get(name) == after.get(name):
            continue
        old = {BEFORE: before[name]} if name in before else {}
        new = {AFTER: after[name]} if name in after else {}
        value_by_prefix = old | new
        is_added_or_removed = not (old and new)
        if is_added_or_removed and all(map(_is_empty, value_by_prefix.values())):
            continue
        # A name can include a label that a user chose, such as a branch, so it is made printable like a value.
        for prefix, value in value_by_prefix.items():
            yield prefix + str(detail_of(name)), detail_of(value)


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
    is_printable = isinstance(value, str) and mask_unassigned(value).isprintable()
    text = value if is_printable else json.dumps(value, separators=(",", ":"))
    return text if len(text) <= _CHARS_MAX else text[: _CHARS_MAX - 1] + "…"


class _Setting(NamedTuple):
    """One name in `SHOWN`, with its table."""

    table: str
    column: str
    field: str  # the field of a JSON column, or "" for a plain column


def _read_rows(db: sqlite3.Connection, rows: str, command: c.Command) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each audited setting in `rows`, which is a string from `ROWS_OF`.

    For "queue WHERE name = {name}", the query is "SELECT '', priority, run_limit, … FROM queue WHERE name = ?". Its
    first column is the row's label, and its parameter is `command.name`.
    """
    table = rows.partition(" ")[0]
    settings = [_setting_of(table, name) for name in SHOWN[table].split()]
    columns = ", ".join((_LABELS.get(table, "''"), *(setting.column for setting in settings)))
    sql = f"SELECT {columns} FROM {_PLACEHOLDER.sub('?', rows)}"
    parameters = [attrgetter(name)(command) for name in _PLACEHOLDER.findall(rows)]
    for label, *values in db.execute(sql, parameters).fetchall():
        prefix = label + "." if label else label  # `label` is "" for a table without labels
        for setting, value in zip(settings, values, strict=True):
            yield f"{prefix}{setting.field or setting.column}", _decode(setting, value)


def _setting_of(table: str, name: str) -> _Setting:
    column, _, field = name.partition(".")
    return _Setting(table, column, field)


def _decode(setting: _Setting, column_value: Any) -> Any:
    """Return the value of a setting, given that of its column."""
    table, column, field = setting
    if not field:
        return bool(column_value) if column.startswith(_BOOLEAN_PREFIXES) else column_value
    with suppress(ValueError, AttributeError):  # a corrupt row must not crash every master
        value = json.loads(column_value).get(field)
        # Older masters omit an empty list here. [] counts as missing, so that the difference is not seen as a change.
        if (table, field) == ("forge", "followed"):
            return value or None
        return redacted_url(value) if (table, field) == ("receiver", "url") else value
    return None


def _is_empty(value: Any) -> bool:
    return value is False or value in (None, "", [], {}, "[]", "{}")
