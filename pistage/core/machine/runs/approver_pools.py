"""Reads the users who might approve a project's tasks, for both the state machine and the API."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any, Final

from pistage.core.access import Role, UserKind
from pistage.core.approvals import Approver
from pistage.core.machine.access.rows import GROUPS_UNTIL
from pistage.core.machine.strictness import strict_sql

#: Selects the rows for `approvers_in`: the users with a role in the project ?1, or named in the JSON list ?2. Groups
#: that have expired at the time ?3 are omitted if the project is strict. The columns are the name, the kind, whether
#: the user is a cluster administrator, the roles separated by commas, and JSON lists of the groups and former names.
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
    return next((role for role in reversed(Role) if role in roles), None)
