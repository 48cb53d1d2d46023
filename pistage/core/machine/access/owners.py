"""Finds the objects, such as schedules and webhooks, that work only while their creator has a certain role.

For example, a schedule starts runs on behalf of the editor who added it, and stops if that user loses the role. An
object can depend on several users, its "owners":

- Its creator, who is `owner` in the database and `maker` in parameters.
- The users in its `known_by` list, who have seen a credential behind the object. That is the object's own secret, or
  the API token that set it up. Whoever creates a token has seen it.

A role that comes from a group at a Git provider expires if the user does not log in for a long time. A repository of
the group's organization is then "kept": it goes on running, because the organization decides who can push to it.

The module also lists the database columns that contain user names, so that a name can be replaced in all of them.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Container, Iterable, Sequence
from enum import StrEnum, auto
from typing import Any, Final

from pistage.core import codec
from pistage.core.access import Account, Role
from pistage.core.machine.access import organizations, rows
from pistage.core.machine.outcome import Transaction
from pistage.core.plans.secrets import SecretRule
from pistage.core.repositories.environments import EnvironmentRule
from pistage.core.repositories.settings import Forge
from pistage.value import Frozen, replace

#: The columns (`table.column`) that name the user whose account a row belongs to. These rows are deleted with the user.
OF_ACCOUNT: Final = (
    *("user.name", "member.user", "token.user", "login.owner", "login_link.owner"),
    *("linked_account.user", "former_user.user"),
)
#: The columns that name the creator of an object that stops when the creator loses their role. See `DEPENDENTS`.
OF_DEPENDENT: Final = (
    *("repository.owner", "schedule.owner", "webhook.owner", "after_rule.owner", "receiver.owner"),
    *("token.owner", "agent_invitation.owner", "login_link.inviter"),
)
#: The columns with a JSON list of the other users on whose roles an object depends. These users have seen either the
#: object's own credential, such as a webhook's secret, or the API token with which the object was created.
OF_CREDENTIAL: Final = (
    *("token.known_by", "webhook.known_by", "repository.known_by", "schedule.known_by"),
    *("after_rule.known_by", "receiver.known_by"),
)
#: The columns that name the creator of an object that belongs to a project or the cluster, and outlives the user.
OF_SETTING: Final = (
    "user.owner",
    "member.owner",
    "project.owner",
    "secret.owner",
    "action.owner",
    "forge.owner",
    "backfill.owner",
    "environment.frozen_by",
)
#: The columns that record who performed an action, or was asked to. Some are JSON lists.
OF_HISTORY: Final = (
    *("run.owner", "run.earlier_owners", "run.known_by", "approval.decided_by", "approval.first_approver"),
    *("hold.decided_by", "audit.user", "deployment.started_by", "deployment.approved_by"),
    "approval.environment_approvers",
)

#: The cluster administrator role, which ranks above all project roles.
OPERATOR: Final = "operator"
#: The rank of each role, where a higher rank has more rights. None stands for having no role in the project.
_RANKS: Final[dict[str | None, int]] = {name: rank for rank, name in enumerate((None, *Role, OPERATOR))}


class DependentKind(StrEnum):
    """The kinds of objects that act on a user's behalf, or that have a credential the user has seen."""

    REPOSITORY = auto()
    SCHEDULE = auto()
    WEBHOOK = auto()
    AFTER = auto()
    RECEIVER = auto()
    RUN = auto()
    TOKEN = auto()
    JOIN_TOKEN = auto()
    INVITATION = auto()


#: How another user can take over a stopped object. `{}` and `{0}` stand for the object's name.
_TAKEOVERS: Final = {
    DependentKind.REPOSITORY: "an admin takes it over: pistage repo add FORGE/PATH --name {0}, or {0} --url URL",
    DependentKind.SCHEDULE: "an editor takes it over: pistage cron add {} FILE --cron …, or pistage run FILE",
    DependentKind.WEBHOOK: "an editor takes it over, with a new secret: pistage webhook add {} FILE",
    DependentKind.AFTER: "an editor takes it over: pistage run FILE, with the definition of {}",
    DependentKind.RECEIVER: "an editor takes it over: pistage notice add {} URL",
}
#: An SQL expression that is true if the user named ?1 is a row's `owner`, or is in its `known_by` list. Insert the
#: table's name with `format`, as in `HAS_SEEN.format("token")`.
HAS_SEEN: Final = "(?1 = {0}.owner OR ?1 IN (SELECT value FROM json_each({0}.known_by)))"
# The parts of `DEPENDENTS` follow. Each selects the fields of `Dependent`: kind, project, name, id, needs and
# is_transferable (1 or 0).
_REPOSITORIES: Final = f"""
SELECT 'repository', project, name, id, 'editor', 1 FROM repository WHERE {HAS_SEEN.format("repository")}
"""
# The schedules of a repository are left out, because they count as part of the repository.
_SCHEDULES: Final = f"""
SELECT 'schedule', project, name, id, 'editor', 1 FROM schedule WHERE repository_id IS NULL
  AND {HAS_SEEN.format("schedule")}
"""
_WEBHOOKS: Final = f"""
SELECT 'webhook', project, name, id, 'editor', 1 FROM webhook WHERE {HAS_SEEN.format("webhook")}
"""
_AFTER_RULES: Final = f"""
SELECT 'after', project, definition, id, 'editor', 1 FROM after_rule WHERE {HAS_SEEN.format("after_rule")}
"""
# A notification channel is not transferable. Its URL may belong to the departing user, and only a human can replace it.
_CHANNELS: Final = f"""
SELECT 'receiver', project, name, name, 'editor', 0 FROM receiver WHERE {HAS_SEEN.format("receiver")}
"""
# A run is transferable unless it was started through the API or as a retry.
_UNFINISHED_RUNS: Final = f"""
SELECT 'run', project, name || '#' || number, id, 'editor',
    IIF(json_valid(started_by), json_extract(started_by, '$.kind') NOT IN ('api', 'retry'), 0)
  FROM run WHERE state IN ('pending', 'queued', 'running') AND {HAS_SEEN.format("run")}
"""
# Only a service account's token is transferable. A token needs the role admin if it is limited to a project, and
# belongs to a service account that is no cluster administrator. Any other token needs the role operator.
_TOKENS_OF_OTHERS: Final = f"""
SELECT 'token', COALESCE(project, ''), id || ' of ' || user, id,
    IIF(project IS NOT NULL AND kind = 'service' AND NOT is_operator, 'admin', '{OPERATOR}'), kind = 'service'
  FROM token JOIN user ON user.name = token.user WHERE user != ?1 AND ends_at > ?2 AND {HAS_SEEN.format("token")}
"""
# Join tokens and invitations have neither a project nor an id.
_JOIN_TOKENS: Final = f"""
SELECT 'join_token', '', SUBSTR(digest, 1, 12), '', '{OPERATOR}', 0
  FROM agent_invitation WHERE owner = ?1 AND ends_at > ?2
"""
_INVITATIONS: Final = f"""
SELECT 'invitation', '', owner, '', '{OPERATOR}', 0 FROM login_link WHERE inviter = ?1 AND ends_at > ?2
"""
#: Selects the objects that depend on the roles of the user named ?1 at the time ?2, by project, kind, name and id.
DEPENDENTS: Final = f"""
{_REPOSITORIES} UNION ALL {_SCHEDULES} UNION ALL {_WEBHOOKS} UNION ALL {_AFTER_RULES} UNION ALL {_CHANNELS}
UNION ALL {_UNFINISHED_RUNS} UNION ALL {_TOKENS_OF_OTHERS} UNION ALL {_JOIN_TOKENS} UNION ALL {_INVITATIONS}
ORDER BY 2, 1, 3, 4
"""
#: For each kind of object, selects the creators of the API token that set the object up, given its project and name.
KNOWN_BY: Final = {
    DependentKind.REPOSITORY: "SELECT known_by FROM repository WHERE project = ? AND name = ?",
    DependentKind.SCHEDULE: "SELECT known_by FROM schedule WHERE project = ? AND name = ?",
    DependentKind.AFTER: "SELECT known_by FROM after_rule WHERE project = ? AND definition = ?",
    DependentKind.RECEIVER: "SELECT known_by FROM receiver WHERE project = ? AND name = ?",
}
#: Selects the Git providers whose `followed` list mentions a user name, which is passed as a JSON string. That list has
#: patterns such as `shop/*`, whose new repositories are added automatically. Each pattern names its `owners`.
_FOLLOWING: Final = """
SELECT spec FROM forge WHERE json_valid(spec) AND INSTR(json_extract(spec, '$.followed'), ?) ORDER BY spec
"""
#: The tables whose `rule` column has `approved_by`, each with the type of that column's JSON.
_RULE_TYPES: Final = {"secret": SecretRule, "environment": EnvironmentRule}


class Dependent(Frozen, kw_only=False):
    """An object that stops working when its creator loses the role named by `needs`.

    `project` is "" for cluster-wide objects. `is_transferable` means that the object can be handed to another user when
    its creator leaves, instead of stopping.
    """

    kind: DependentKind
    project: str
    name: str
    id: str
    needs: str
    is_transferable: bool

    @staticmethod
    def of(row: Sequence[Any]) -> Dependent:
        """Decode a row of the `DEPENDENTS` query."""
        kind, project, name, object_id, needs, is_transferable = row[:6]
        return Dependent(DependentKind(kind), project, name, object_id, needs, bool(is_transferable))

    def is_allowed_to(self, account: Account) -> bool:
        """Return whether `account` has the role that the owner of this object needs."""
        return _rank_of(account, self.project) >= _RANKS[self.needs]


def stopped_dependents(
    found: Iterable[Sequence[Any]],
    before: Account,
    after: Account | None,
    *,
    kept_before: Container[str] = (),
    kept_after: Container[str] = (),
) -> list[Dependent]:
    """Return a user's schedules, webhooks and other objects that stop working when the user loses a role.

    `found` lists the candidate objects, as rows of the `DEPENDENTS` query. `before` is the user's current account.
    `after` is the account with the reduced roles, or None if the user is removed. `kept_before` and `kept_after` hold
    the ids of the repositories and runs that go on although the user's role has expired, before and after the change.
    """
    candidates = [Dependent.of(row) for row in found]
    if after is None:
        return candidates
    stopped = []
    for dependent in candidates:
        if dependent.is_allowed_to(after) or dependent.id in kept_after:
            continue
        # The object cannot work afterwards. Report it only if this change is the cause.
        loses_exemption = dependent.id in kept_before
        loses_rank = _rank_of(after, dependent.project) < _rank_of(before, dependent.project)
        if loses_exemption or loses_rank:
            stopped.append(dependent)
    return stopped


def stop_message(kind: DependentKind, name: str, maker: str, *, is_removed: bool) -> str:
    """Return a message which explains that an object stopped because its creator was removed or lost the editor role.

    The message includes the CLI command with which another user can take over the object.
    """
    return f"{stop_cause(maker, is_removed=is_removed)}; {_TAKEOVERS[kind].format(shlex.quote(name))}"


def stop_cause(maker: str, *, is_removed: bool) -> str:
    """Return the part of `stop_message` that has no command."""
    why = "was removed" if is_removed else "is no editor of the project any more"
    return f"it was set up by {maker}, who {why}"


def stop_reason(tx: Transaction, project: str, maker: str, kind: DependentKind, name: str) -> str:
    """Return the reason why a trigger or notification channel may not act on its creator's behalf, or "" if it may."""
    owner_without_role = first_to_stop(tx, project, maker, kind, name)
    if not owner_without_role:
        return ""
    is_removed = rows.account_of(tx.db, owner_without_role) is None
    return stop_message(kind, name, owner_without_role, is_removed=is_removed)


def first_to_stop(tx: Transaction, project: str, maker: str, kind: DependentKind, name: str) -> str:
    """Return the first owner of a trigger or notification channel whose missing role stops it, or "" if it may act.

    The owners are its creator, `maker`, and the users in its `known_by` list. A kept repository needs no role.
    """
    for owner in (maker, *known_by_of(tx, project, kind, name)):
        if has_role(tx, owner, project, Role.EDITOR):
            continue
        if kind is not DependentKind.REPOSITORY or not organizations.is_kept(tx.db, owner, project, name):
            return owner
    return ""


def known_by_of(tx: Transaction, project: str, kind: DependentKind, name: str) -> tuple[str, ...]:
    """Return the users who own an object besides its `owner`, because they created the API token that set it up."""
    row = tx.db.execute(KNOWN_BY[kind], (project, name)).fetchone() if kind in KNOWN_BY else None
    known_by = row[0] if row else None  # a JSON list, or NULL if there are no such users
    return tuple(json.loads(known_by)) if known_by else ()


def first_without_role(tx: Transaction, names: Iterable[str], project: str, role: Role) -> str:
    """Return the first of an object's owners who lacks `role` in `project`, or "" if they all have it."""
    return next((name for name in names if not has_role(tx, name, project, role)), "")


def has_role(tx: Transaction, owner: str, project: str, role: Role) -> bool:
    """Return whether `owner`, the creator of a trigger or other object, has `role` or a higher role in `project`.

    An owner that never was a user account, such as a caller with the cluster token, has every role.
    """
    if not rows.is_name_of_user(tx.db, owner):
        return True
    account = rows.account_of(tx.db, owner)
    return account is not None and _rank_of(account, project) >= _RANKS[role]


def disown(tx: Transaction, name: str) -> None:
    """Detach a removed user's objects from their name, so that a new user with that name inherits nothing.

    Call this before reusing the name. In the removed user's objects, and in `approved_by` lists, the name is
    replaced by "NAME (former)", which no user can have.
    """
    if not tx.db.execute("SELECT 1 FROM former_user WHERE name = ?", (name,)).fetchone():
        return
    former = f"{name} (former)"
    # Register the new name as a removed user's. `has_role` grants every role to a name that never was a user's.
    tx.db.execute("INSERT OR IGNORE INTO former_user (name) VALUES (?)", (former,))
    rows.remove_tokens(tx, HAS_SEEN.format("token"), (name,))  # older masters did not revoke these tokens
    move(tx, name, former)


def move(tx: Transaction, name: str, new: str, also: Sequence[str] = ()) -> None:
    """Transfer a user's objects, such as schedules and webhooks, from the user name `name` to `new`.

    The name is also replaced in the lists of users who have seen a credential, and in the approver lists of secrets
    and environments (`approved_by`). `also` lists further database columns to update, as `table.column`.
    """
    for table, column in (qualified_name.split(".") for qualified_name in (*OF_DEPENDENT, *OF_SETTING, *also)):
        tx.db.execute(f"UPDATE {table} SET {column} = ? WHERE {column} = ?", (new, name))
    for table, column in (qualified_name.split(".") for qualified_name in OF_CREDENTIAL):
        # ?1 is the old name and ?2 the new one. Both include their JSON quotes, so that "ann" does not match "anna".
        sql = f"UPDATE {table} SET {column} = REPLACE({column}, ?1, ?2) WHERE INSTR({column}, ?1)"
        tx.db.execute(sql, (json.dumps(name), json.dumps(new)))
    _rename_approver(tx, name, new)
    _rename_in_followed(tx, name, new)


def _rename_approver(tx: Transaction, name: str, new: str) -> None:
    """Replace a user's name in the `approved_by` lists of secrets and environments."""
    for table, rule_type in _RULE_TYPES.items():
        sql = f"SELECT DISTINCT rule FROM {table} WHERE INSTR(rule, ?) ORDER BY rule"
        for (text,) in tx.db.execute(sql, (json.dumps(name),)).fetchall():
            rule = codec.from_json_or_none(rule_type, text)
            if rule is not None and name in rule.approved_by:
                rule = replace(rule, approved_by=_renamed(rule.approved_by, name, new))
                tx.db.execute(f"UPDATE {table} SET rule = ? WHERE rule = ?", (codec.to_json(rule_type, rule), text))


def _rename_in_followed(tx: Transaction, name: str, new: str) -> None:
    """Replace a user's name among the `owners` in each Git provider's `followed` list."""
    for (text,) in tx.db.execute(_FOLLOWING, (json.dumps(name),)).fetchall():
        forge: Forge = codec.from_json(Forge, text)
        followed = tuple(replace(pattern, owners=_renamed(pattern.owners, name, new)) for pattern in forge.followed)
        tx.db.execute(
            "UPDATE forge SET spec = ? WHERE spec = ?", (codec.to_json(Forge, replace(forge, followed=followed)), text)
        )


def _renamed(names: Iterable[str], old: str, new: str) -> tuple[str, ...]:
    return tuple(new if name == old else name for name in names)


def _rank_of(account: Account, project: str) -> int:
    return _RANKS[OPERATOR if account.is_operator else account.roles.get(project)]
