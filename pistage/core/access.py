"""The data model of access control: roles, users, service accounts, API tokens, sessions and strict projects.

Roles apply per project. A cluster administrator ("operator" in identifiers) is an admin of every project.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum, auto
from typing import Annotated, Final

from pistage.core.field_versions import Since
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError
from pistage.value import Frozen, field

DEFAULT_PROJECT: Final = "default"
#: Identities that are not users: a caller with the cluster token, a local caller that needs no token, and a caller
#: without credentials.
CLUSTER = "cluster"
LOCAL = "local"
ANONYMOUS = "anonymous"
RESERVED_NAMES: Final = frozenset({CLUSTER, LOCAL, ANONYMOUS, "restore"})
_USER_NAME: Final = re.compile(r"[a-z0-9][a-z0-9._@-]{0,63}")
_PROJECT_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,49}")


class Role(StrEnum):
    """The role of a project member. Each role includes the permissions of the roles listed before it."""

    VIEWER = auto()
    RUNNER = auto()
    EDITOR = auto()
    ADMIN = auto()

    @property
    def rank(self) -> int:
        return _RANKS[self]

    def includes(self, other: Role) -> bool:
        """Return whether this role has all the permissions of `other`."""
        return self.rank >= other.rank


_RANKS: Final = {role: rank for rank, role in enumerate(Role)}


class UserKind(StrEnum):
    """The way in which a user logs in."""

    LOCAL = auto()  # with a password
    SSO = auto()
    SERVICE = auto()  # a service account, which only has API tokens and cannot log in


class Account(Frozen):
    """A user account, with the roles that were assigned directly or through single sign-on groups."""

    name: str
    kind: UserKind
    is_operator: bool = False
    roles: Mapping[str, Role] = field(default_factory=dict)  # keyed by project name
    groups: tuple[str, ...] = ()
    groups_until: int | None = None  # when the groups expire in strict projects, in milliseconds UTC
    former_names: tuple[str, ...] = ()

    def role_in(self, project: str) -> Role | None:
        """Return the user's role in a project. A cluster administrator ("operator") is an admin of every project."""
        return Role.ADMIN if self.is_operator else self.roles.get(project)


#: The type of a Raft command's field that lists who else could have sent the command.
#:
#: For example, Ada creates an API token for the service account `deploy-bot`. She has seen the token, so she could use
#: it herself. A command that is sent with this token therefore has the owner `deploy-bot`, and is "known by" Ada. If
#: the command creates a run, Ada counts as having started it. If it creates a trigger or a notification channel, she
#: counts as an owner.
KnownBy = Annotated[tuple[str, ...], Since(6)]


class ScopeKind(StrEnum):
    """The program that a scoped API token is for."""

    METRICS = auto()
    AUTOSCALER = auto()


class TokenScope(Frozen):
    """The single purpose of an API token. The agents of an autoscaler have exactly these `labels` and `projects`."""

    kind: ScopeKind
    labels: Mapping[str, str] = field(default_factory=dict)
    projects: tuple[str, ...] = ()  # sorted; empty for shared agents


class Token(Frozen):
    """An API token of a user.

    The token has the permissions that the user has at the time of a request, restricted to `project` and `role`. None
    means no restriction. A token with a `scope` has no role in any project.
    """

    id: str
    digest: str  # SHA-256 of the whole token
    user: str
    project: str | None
    role: Role | None
    ends_at: int  # milliseconds UTC
    used_at: int | None  # accurate to a few minutes
    makers: tuple[str, ...] = ()  # the users who created this token, or who created a token that was used to create it
    scope: TokenScope | None = None

    @property
    def is_narrowed(self) -> bool:
        return self.project is not None or self.role is not None or self.scope is not None

    def narrow(self, project: str, role: Role | None) -> Role | None:
        """Return the effective role in `project` after applying the token's restrictions to the user's `role`."""
        is_for_other_project = self.project not in {None, project}
        if role is None or self.scope is not None or is_for_other_project:
            return None
        if self.role is None or self.role.includes(role):
            return role
        return self.role  # the token's role is lower than the user's


class Session(Frozen):
    """The login session of a browser."""

    digest: str  # hash of the secret in the session cookie
    owner: str  # a user, or `CLUSTER`
    used_at: int  # milliseconds UTC, accurate to a few minutes
    ends_at: int
    is_invited: bool = False  # started from an invitation link, so it may set a password without the current one


class Project(Frozen):
    """A project and its access settings. Anyone can read the runs of a public project."""

    name: str
    is_public: bool = False
    is_strict: bool = False


def check_project_name(name: str) -> None:
    """Raise an `invalid` error unless `name` is valid for a new project.

    Valid names are safe in paths, URLs and commands.
    """
    if not _PROJECT_NAME.fullmatch(name):
        raise PistageError(
            Code.INVALID,
            f"{stable_repr(name[:70])} is not a valid project name",
            hint="use up to 50 lower-case letters, digits, _ and -, and start with a letter or a digit",
        )


def is_user_name(name: str) -> bool:
    """Return whether `name` is a valid user name."""
    return name not in RESERVED_NAMES and _USER_NAME.fullmatch(name) is not None


def check_user_name(name: str) -> None:
    """Raise an `invalid` error unless `name` is a valid user name.

    Only lowercase ASCII is allowed, to prevent lookalikes.
    """
    if name in RESERVED_NAMES:
        raise PistageError(Code.INVALID, f"the name {stable_repr(name)} is reserved", hint="choose another")
    if not _USER_NAME.fullmatch(name):
        raise PistageError(
            Code.INVALID,
            f"{stable_repr(name[:70])} cannot be the name of a user",
            hint="use up to 64 lower-case letters, digits and . _ @ -, and start with a letter or a digit",
        )
