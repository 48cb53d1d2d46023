"""Authorization: the permissions that routes can require, and the check of a caller's role against them."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum, auto
from typing import Final

from aiohttp import web

from pistage.core.access import ANONYMOUS, Project, Role, ScopeKind
from pistage.errors import Code, PistageError
from pistage.master.web.caller import Caller
from pistage.master.web.http import Handler


class Permission(StrEnum):
    """The permission that an API route requires of its caller.

    Cluster administrators, and callers with the cluster token, have every permission that a user can have. These are
    the members from `USER` through `OPERATOR`.
    """

    PUBLIC = auto()
    TICKET = auto()  # a signed ticket in the path
    WEBHOOK = auto()  # a signature made with the webhook's secret
    INVITATION = auto()  # the secret of a join token

    USER = auto()  # any user, regardless of roles
    VISITOR = auto()  # read runs: a viewer, or anyone if the project is public
    VIEWER = auto()  # read a project's resources
    RUNNER = auto()  # run registered pipelines, cancel and retry
    SUBMITTER = auto()  # depends on the body: `RUNNER` for a registered action, `EDITOR` for a pipeline file
    EDITOR = auto()  # run any code, and set up actions, triggers and secrets
    KEEPER = auto()  # depends on the change: `EDITOR` for a secret's value, `ADMIN` for its restrictions
    ADMIN = auto()  # manage members, secret restrictions and retention
    METRICS = auto()  # a cluster administrator, also with a token that is limited to a role or to the scope `metrics`
    AUTOSCALER = auto()  # a cluster administrator, also with a token that is limited to the scope `autoscaler`
    OPERATOR = auto()  # a cluster administrator

    AGENT = auto()  # an agent's own secret, or the cluster token
    PEER = auto()  # the masters' credential


#: These permissions need no cluster credential. The handler verifies the ticket, signature or join token.
OPEN: Final = frozenset({Permission.PUBLIC, Permission.TICKET, Permission.WEBHOOK, Permission.INVITATION})
#: The lowest role that grants each permission.
LEAST_ROLE: Final = {
    Permission.VISITOR: Role.VIEWER,
    Permission.VIEWER: Role.VIEWER,
    Permission.RUNNER: Role.RUNNER,
    Permission.SUBMITTER: Role.RUNNER,
    Permission.EDITOR: Role.EDITOR,
    Permission.KEEPER: Role.EDITOR,
    Permission.ADMIN: Role.ADMIN,
}
#: These permissions apply to the project in ?project=.
IN_PROJECT: Final = frozenset({*LEAST_ROLE, Permission.WEBHOOK})
#: The permissions of internal routes between masters and agents, whose formats depend on the Pistage version.
INTERNAL: Final = frozenset({Permission.INVITATION, Permission.AGENT, Permission.PEER})
#: The only permission of a token with each scope.
_OF_SCOPE: Final = {ScopeKind.METRICS: Permission.METRICS, ScopeKind.AUTOSCALER: Permission.AUTOSCALER}
_OF_OPERATORS: Final = frozenset({*_OF_SCOPE.values(), Permission.OPERATOR})

_NAMED_MAX: Final = 20  # projects listed in a hint

Permissions = Mapping[Handler, Permission]


def permission_for(request: web.Request, declared: Permissions) -> Permission:
    """Return the permission that a request's route declares."""
    return declared.get(request.match_info.handler) or _without_route(request.path)


def refuse_unless_permitted(caller: Caller, needed: Permission, project: str, projects: Mapping[str, Project]) -> None:
    """Raise PistageError unless the caller has the permission `needed` in `project`.

    All authorization of clients goes through this function. The error is `unauthenticated` or `forbidden`, or
    `not_found` if the caller cannot see the project, exactly as if it did not exist.
    """
    if (scope := caller.scope) is not None:
        _check_scope(caller, scope.kind, needed)
        return
    is_public = project in projects and projects[project].is_public
    if needed is Permission.VISITOR and is_public:
        return
    if caller.name == ANONYMOUS:
        raise no_credential()
    if needed is Permission.USER or (needed is Permission.METRICS and caller.sees_all_projects):
        return
    if needed in LEAST_ROLE:
        _check_role(caller, LEAST_ROLE[needed], project, projects, is_public=is_public)
    else:
        _check_operator(caller, needed)


def visible_projects(caller: Caller, projects: Mapping[str, Project]) -> list[Project]:
    """Return the projects in which the caller has a role, and the public projects."""
    return [project for project in projects.values() if project.is_public or caller.role_in(project.name)]


def no_project(name: str, caller: Caller, projects: Mapping[str, Project]) -> PistageError:
    """Build the error for a project that does not exist or is hidden from the caller."""
    known = ", ".join(project.name for project in visible_projects(caller, projects)[:_NAMED_MAX])
    choose = f"your projects: {known}; select one with --project, PISTAGE_PROJECT or `project:` in client.yaml"
    hint = choose if known else "ask an admin of the project for a role: pistage member add NAME --role ROLE"
    return PistageError(Code.NOT_FOUND, f"no project {name[:50]!r}", hint=hint)


def no_credential() -> PistageError:
    """Build the error for a request whose credential is missing or unknown."""
    return PistageError(
        Code.UNAUTHENTICATED,
        "the cluster token is missing or wrong",
        hint="set PISTAGE_TOKEN or token_file to the cluster token; users log in with `pistage login`",
    )


def _check_scope(caller: Caller, scope: ScopeKind, needed: Permission) -> None:
    """Check a token with a scope. It has only that scope's permission, and must belong to a cluster administrator."""
    if needed is not _OF_SCOPE[scope]:
        message = f"this token is limited to the scope {scope}"
        raise PistageError(Code.FORBIDDEN, message, hint="use a token that was created without --scope")
    if not caller.sees_all_projects:
        raise _no_operator(caller)


def _check_role(caller: Caller, least: Role, project: str, projects: Mapping[str, Project], *, is_public: bool) -> None:
    """Check that the caller has at least the role `least` in `project`."""
    role = caller.role_in(project) if project in projects else None
    if role is None and not is_public:
        raise no_project(project, caller, projects)
    if role is None or not role.includes(least):
        has = "no role" if role is None else f"the role {role}"
        asked = f"an admin can grant it: pistage member add {caller.name} --role {least} --project {project}"
        limit_hint = _token_limit_hint(caller, of_role=True)
        hint = f"{limit_hint}; else {asked}" if limit_hint else asked
        message = f"this needs the role {least} in project {project!r}, and {caller.name} has {has} there"
        raise PistageError(Code.FORBIDDEN, message, hint=hint)


def _check_operator(caller: Caller, needed: Permission) -> None:
    """Check a permission that no role in a project grants.

    A cluster administrator has the permissions in `_OF_OPERATORS`. No user has any other, such as `AGENT` or `PEER`.
    """
    is_granted = caller.is_operator and needed in _OF_OPERATORS
    if not is_granted:
        raise _no_operator(caller)


def _no_operator(caller: Caller) -> PistageError:
    message = f"this requires a cluster administrator, and {caller.name} is not one"
    return PistageError(Code.FORBIDDEN, message, hint=_token_limit_hint(caller) or "ask a cluster administrator")


def _token_limit_hint(caller: Caller, *, of_role: bool = False) -> str:
    """Return a hint for a permission error if the caller's API token is limited to a role or a project.

    Return "" if the token has no such limit. With `of_role`, only a limit to a role is reported.
    """
    if (token := caller.token) is None:
        return ""
    if token.role is not None:
        return f"this token is limited to the role {token.role}: use another"
    if token.project is not None and not of_role:
        return f"this token is only for project {token.project!r}"
    return ""


def _without_route(path: str) -> Permission:
    """Return the permission to require for a URL path that matches no route.

    Callers who have it get a 404, and others get an authentication error.

    A master or agent of a later version may request a route that does not exist here. It must get the 404, so that it
    does not mistake a missing route for a wrong credential.
    """
    if path.startswith("/raft/"):
        return Permission.PEER
    if path.startswith("/agent/"):
        return Permission.AGENT
    return Permission.PUBLIC if path in {"/livez", "/readyz"} else Permission.USER
