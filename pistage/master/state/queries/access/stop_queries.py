"""Finds what has stopped because its owner lost their role, and what will stop when a role from a group lapses.

A repository, trigger or notification channel works only while each of its "holders" is an editor of the project. The
holders are its `owner`, and the users in `known_by`, who have seen the API token that set it up.

In a strict project, a role from a single sign-on group "lapses" if the user does not log in for a while. For example,
Ann owns the schedule `nightly`, and her role lapses on Friday. The schedule then has a "stop" on Friday.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final, NamedTuple

from pistage.core.machine.access import organizations, owners
from pistage.core.machine.access.owners import DependentKind
from pistage.core.machine.access.rows import GROUPS_UNTIL, credential_holders
from pistage.master.state.database import Snapshot
from pistage.value import Frozen, replace

#: Selects a `_RoleStatus`. ?1 is the user's name, ?2 is the project, and ?3 and ?4 are the roles that suffice. A
#: cluster administrator (`is_operator`) has every role. The SELECT after UNION ALL is for a deleted user.
_ROLE_STATUS: Final = f"""
SELECT 0 AS is_removed, {GROUPS_UNTIL} AS lapses_at,
  is_operator
    OR is_operator_by_group
    OR EXISTS (SELECT 1 FROM member WHERE member.user = ?1 AND project = ?2 AND role IN (?3, ?4))
    AS has_role,
  is_operator
    OR (is_operator_by_group AND NOT EXISTS (SELECT 1 FROM project WHERE is_strict))
    OR EXISTS (SELECT 1 FROM member WHERE member.user = ?1 AND project = ?2 AND role IN (?3, ?4)
               AND NOT (is_by_group AND project IN (SELECT name FROM project WHERE is_strict)))
    AS is_lasting
FROM user WHERE name = ?1
UNION ALL SELECT 1, NULL, 0, 0 FROM former_user WHERE name = ?1 AND NOT EXISTS (SELECT 1 FROM user WHERE name = ?1)
"""
#: The values of ?3 and ?4 for each role that may be needed. "" matches no role, so ("", "") leaves only cluster
#: administrators.
_SUFFICIENT_ROLES: Final = {"editor": ("editor", "admin"), "admin": ("admin", ""), owners.OPERATOR: ("", "")}
#: Selects the objects of the project ?1 that have holders. A repository's own schedules are covered by the repository.
_OWNED: Final = """
SELECT 'repository' AS kind, name, owner, known_by FROM repository WHERE project = ?1
UNION ALL SELECT 'schedule', name, owner, known_by FROM schedule WHERE project = ?1 AND repository_id IS NULL
UNION ALL SELECT 'webhook', name, owner, known_by FROM webhook WHERE project = ?1
UNION ALL SELECT 'after', definition, owner, known_by FROM after_rule WHERE project = ?1
UNION ALL SELECT 'receiver', name, owner, known_by FROM receiver WHERE project = ?1
"""
#: Selects one of those objects. ?1 is the project, ?2 the object's kind, and ?3 its name.
_ONE_OWNED: Final = f"SELECT kind, name, owner, known_by FROM ({_OWNED}) WHERE kind = ?2 AND name = ?3"
_REPOSITORY_OF_RUN: Final = """
SELECT name FROM repository WHERE id = (SELECT repository_id FROM run WHERE id = ?) AND project = ?
"""
#: Selects the unexpired tokens of service accounts that work in a project. ?1 is the project, and ?2 the current time.
#: A token without a project works in every project.
#: `needs` is the role that the token's creators must keep. A project's `admin` suffices if the token is limited to that
#: project and its account is not a cluster administrator. Otherwise the creators must be cluster administrators.
_SERVICE_TOKENS: Final = f"""
SELECT id, user, token.owner, known_by, ends_at,
  IIF(project IS NOT NULL AND NOT is_operator, 'admin', '{owners.OPERATOR}') AS needs
FROM token JOIN user ON user.name = token.user
WHERE kind = 'service' AND COALESCE(project, ?1) = ?1 AND ends_at > ?2
"""


class OwnerStop(Frozen):
    """An object that stops working at the time `at`, because its holder `user` loses a role then.

    `at` is None if the object has already stopped. `is_removed` means that the user was deleted. `is_outside` is true
    for a repository that belongs to no organization whose members can log in. Users get a different remedy for it.
    """

    kind: DependentKind
    name: str
    user: str
    at: int | None
    is_removed: bool = False
    is_outside: bool = False


class _RoleStatus(NamedTuple):
    """Whether a user has a needed role in a project, and for how long."""

    is_removed: bool  # the user was deleted
    lapses_at: int | None  # when the user's roles from groups lapse
    has_role: bool
    # The role never lapses. A member's role lapses if it comes from a group and the project is strict. A cluster
    # administrator's role lapses if it comes from a group and any project is strict.
    is_lasting: bool

    @classmethod
    def of(cls, row: Row) -> _RoleStatus:
        return cls(bool(row["is_removed"]), row["lapses_at"], bool(row["has_role"]), bool(row["is_lasting"]))


class StopFinder:
    """Finds the stops in one project and snapshot. It reads the roles of each owner once."""

    def __init__(self, snapshot: Snapshot, project: str) -> None:
        self._snapshot = snapshot
        self._project = project
        self._role_statuses: dict[tuple[str, str], _RoleStatus | None] = {}  # by user and needed role

    async def of_one(self, kind: DependentKind, name: str) -> OwnerStop | None:
        """Return the stop of a repository, trigger or notification channel, or None if no role will stop it."""
        row = await self._snapshot.row(_ONE_OWNED, (self._project, kind.value, name))
        return None if row is None else await self._stop_of_object(row)

    async def of_run(self, run_id: str) -> OwnerStop | None:
        """Return the stop of a run's repository, if that has stopped."""
        name = await self._snapshot.value(_REPOSITORY_OF_RUN, (run_id, self._project))
        stop = None if name is None else await self.of_one(DependentKind.REPOSITORY, name)
        return stop if stop is not None and _has_happened(stop) else None

    async def of_triggers(self) -> list[OwnerStop]:
        """Return the stops of all repositories, triggers and notification channels."""
        found = [await self._stop_of_object(row) for row in await self._snapshot.rows(_OWNED, (self._project,))]
        return [stop for stop in found if stop is not None]

    async def of_service_tokens(self, now: int, *, is_for_operator: bool) -> list[OwnerStop]:
        """Return the stops of the service accounts' tokens that a lapse would revoke before they expire.

        Tokens that only a cluster administrator can create are included only with `is_for_operator`.
        """
        found = []
        for row in await self._snapshot.rows(_SERVICE_TOKENS, (self._project, now)):
            if row["needs"] == owners.OPERATOR and not is_for_operator:
                continue
            holders = credential_holders(row["owner"], row["known_by"])
            creators = [holder for holder in holders if holder != row["user"]]  # without the service account itself
            token_name = f"{row['id']} of {row['user']}"
            stop = await self._earliest_stop(DependentKind.TOKEN, token_name, creators, row["needs"])
            if stop is not None and stop.at is not None and stop.at < row["ends_at"]:
                found.append(stop)
        return found

    async def has_outlasted_lapse(self, repository: str) -> bool:
        """Return whether a holder's role has lapsed, but the repository still runs because an organization owns it."""
        row = await self._snapshot.row(_ONE_OWNED, (self._project, DependentKind.REPOSITORY.value, repository))
        if row is None:
            return False
        for user in credential_holders(row["owner"], row["known_by"]):
            status = await self._role_status(user, "editor")
            has_lapsed = status is not None and not status.has_role
            if has_lapsed and await self._outlasts_lapse(DependentKind.REPOSITORY, repository, user):
                return True
        return False

    async def _stop_of_object(self, row: Row) -> OwnerStop | None:
        holders = credential_holders(row["owner"], row["known_by"])
        stop = await self._earliest_stop(DependentKind(row["kind"]), row["name"], holders, "editor")
        if stop is None or stop.kind is not DependentKind.REPOSITORY:
            return stop
        organization = await self._snapshot.row(organizations.IS_OF_ORGANIZATION, (self._project, stop.name))
        return replace(stop, is_outside=organization is None)

    async def _earliest_stop(self, kind: DependentKind, name: str, holders: list[str], needs: str) -> OwnerStop | None:
        """Return the earliest stop of an object whose `holders` must all have the role `needs`, or None."""
        stops = []
        for user in holders:
            status = await self._role_status(user, needs)
            if status is None or status.is_lasting or await self._outlasts_lapse(kind, name, user):
                continue
            at = status.lapses_at if status.has_role else None
            stops.append(OwnerStop(kind=kind, name=name, user=user, at=at, is_removed=status.is_removed))
        return min(stops, key=lambda stop: stop.at or 0, default=None)  # a stop that has already happened comes first

    async def _role_status(self, user: str, needs: str) -> _RoleStatus | None:
        """Look up a user's role `needs`. Return None if no user ever had that name, as for the cluster token."""
        key = (user, needs)
        if key not in self._role_statuses:
            role, other_role = _SUFFICIENT_ROLES[needs]
            row = await self._snapshot.row(_ROLE_STATUS, (user, self._project, role, other_role))
            self._role_statuses[key] = None if row is None else _RoleStatus.of(row)
        return self._role_statuses[key]

    async def _outlasts_lapse(self, kind: DependentKind, name: str, user: str) -> bool:
        """Return whether an object keeps running when the role of `user` lapses.

        Only a repository can, if it belongs to an organization at the Git provider whose members can log in to Pistage.
        The organization, and not the user, then decides who can push to it.
        """
        if kind is not DependentKind.REPOSITORY:
            return False
        return await self._snapshot.row(organizations.IS_KEPT, (user, self._project, name)) is not None


def _has_happened(stop: OwnerStop) -> bool:
    return stop.at is None
