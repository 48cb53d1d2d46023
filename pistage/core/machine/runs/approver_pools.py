"""Reads the users who might approve a project's tasks, for both the state machine and the API."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any, Final

from pistage.core.access import Role, UserKind
from pistage.core.approvals import Approver
from pistage.core.machine.access.rows import GROUPS_UNTIL
from pistage.core.machine.strictness import strict_sql

#: Selects the rows for `approvers_in`: cluster administrators, the members of a project, and further users by name.
#: The parameters are:
#:   ?1  the project
#:   ?2  the names of the further users, as a JSON list
#:   ?3  the current time
#: The columns are:
#:   1. the user's name
#:   2. the kind of account
#:   3. whether the user is a cluster administrator, directly or through a group
#:   4. the user's roles in the project, separated by commas, or NULL
#:   5. the user's single sign-on groups as a JSON list, which is empty if the project is strict and they have expired
#:   6. the user's former names, as a JSON list
USERS: Final = f"""
SELECT name, kind, is_operator OR is_operator_by_group,
  (SELECT group_concat(role) FROM member WHERE member.user = user.name AND project = ?1),
  IIF({strict_sql("?1")} AND COALESCE({GROUPS_UNTIL}, 0) <= ?3, '[]', groups),
  (SELECT json_group_array(former_user.name) FROM former_user WHERE former_user.user = user.name)
FROM user WHERE is_operator OR is_operator_by_group OR name IN (SELECT user FROM member WHERE project = ?1)
  OR name IN (SELECT value FROM json_each(?2))
ORDER BY name
"""


def approvers_in(rows: Iterable[Sequence[Any]]) -> list[Approver]:
    """Decode the rows of the `USERS` query."""
    return [
        Approver(
            name=name,
            kind=UserKind(kind),
            role=Role.ADMIN if is_operator else _highest_role(roles or ""),
            groups=tuple(json.loads(groups)),
            former_names=tuple(sorted(json.loads(former_names))),
        )
        for name, kind, is_operator, roles, groups, former_names in rows
    ]


def _highest_role(roles: str) -> Role | None:
    """Return the highest role in a comma-separated list."""
    highest_first = reversed(Role)
    return next((role for role in highest_first if role in roles), None)
