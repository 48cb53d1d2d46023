"""Who may do what: roles, accounts, their credentials, and projects."""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum, auto
from typing import Final

from pistage.errors import Code, PistageError
from pistage.value import Frozen, field

DEFAULT_PROJECT: Final = "default"
#: Owners that are no users: who shows the cluster's token, who needs none, and who shows nothing.
CLUSTER, LOCAL, ANONYMOUS = "cluster", "local", "anonymous"
RESERVED_NAMES: Final = frozenset({CLUSTER, LOCAL, ANONYMOUS, "restore"})
_USER_NAME: Final = re.compile(r"[a-z0-9][a-z0-9._@-]{0,63}")
_PROJECT_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,49}")


class Role(StrEnum):
    """What a member may do in a project. Each role includes those before it."""

    VIEWER = auto()
    RUNNER = auto()
    EDITOR = auto()
    ADMIN = auto()

    @property
    def rank(self) -> int:
        return _RANKS[self]

    def includes(self, other: Role) -> bool:
        """Whether this role may do all that `other` may."""
        return self.rank >= other.rank


_RANKS: Final = {role: rank for rank, role in enumerate(Role)}


class UserKind(StrEnum):
    """How a user logs in."""

    LOCAL = auto()  # with a password
    SSO = auto()
    SERVICE = auto()  # never: it only has tokens


class Account(Frozen):
    """A user, with the roles that were given by hand and by groups of single sign-on."""

    name: str
    kind: UserKind
    is_operator: bool = False
    roles: Mapping[str, Role] = field(default_factory=dict)  # by project
    groups: tuple[str, ...] = ()
    groups_until: int | None = None  # when they lapse in strict projects, milliseconds UTC
    former_names: tuple[str, ...] = ()

    def role_in(self, project: str) -> Role | None:
        """The role in a project. An operator is an admin of all."""
        return Role.ADMIN if self.is_operator else self.roles.get(project)


class Token(Frozen):
    """A user's token. `project` and `role` narrow what the user has at the time of a request; None narrows nothing."""

    id: str
    digest: str  # SHA-256 of the whole token
    user: str
    project: str | None
    role: Role | None
    ends_at: int  # milliseconds UTC
    used_at: int | None  # to within some minutes
    makers: tuple[str, ...] = ()  # who made it, or a token by which it was made

    @property
    def is_narrowed(self) -> bool:
        return self.project is not None or self.role is not None

    def narrow(self, project: str, role: Role | None) -> Role | None:
        """What is left of the user's role in a project."""
        if role is None or self.project not in {None, project}:
            return None
        return role if self.role is None or self.role.includes(role) else self.role


class Session(Frozen):
    """A browser that is logged in."""

    digest: str  # of the secret in its cookie
    owner: str  # a user, or `CLUSTER`
    used_at: int  # milliseconds UTC, to within some minutes
    ends_at: int
    is_invited: bool = False  # it began with an invitation, and may set a password without the current one


class Project(Frozen):
    """A project. Anybody may read the runs of a public one."""

    name: str
    is_public: bool = False
    is_strict: bool = False


def refuse_bad_project_name(name: str) -> None:
    """PistageError `invalid` unless a new project can have this name, which is safe in any path, URL or command."""
    if not _PROJECT_NAME.fullmatch(name):
        raise PistageError(
            Code.INVALID,
            f"{name[:70]!r} cannot be the name of a project",
            hint="use up to 50 lower-case letters, digits, _ and -, and begin with a letter or a digit",
        )


def is_user_name(name: str) -> bool:
    """Whether a user can have this name."""
    return name not in RESERVED_NAMES and _USER_NAME.fullmatch(name) is not None


def refuse_bad_user_name(name: str) -> None:
    """PistageError `invalid` unless a user can have this name. No two such names look alike."""
    if name in RESERVED_NAMES:
        raise PistageError(Code.INVALID, f"the name {name!r} is reserved", hint="choose another")
    if not _USER_NAME.fullmatch(name):
        raise PistageError(
            Code.INVALID,
            f"{name[:70]!r} cannot be the name of a user",
            hint="use up to 64 lower-case letters, digits and . _ @ -, and begin with a letter or a digit",
        )
