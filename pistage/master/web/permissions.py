"""The permissions that routes need, the one that a request needs, and whether a caller has it."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum, auto
from typing import Final

from aiohttp import web

from pistage.core.access import ANONYMOUS, Project, Role
from pistage.errors import Code, PistageError
from pistage.master.web.caller import Caller
from pistage.master.web.http import Handler


class Permission(StrEnum):
    """What a route needs of its caller. An operator, and so the cluster's token, has `USER` to `OPERATOR`."""

    PUBLIC = auto()
    TICKET = auto()  # in the path
    WEBHOOK = auto()  # a signature by the secret of a webhook
    INVITATION = auto()  # the secret of a join token

    USER = auto()  # whatever their roles
    VISITOR = auto()  # reads runs: a viewer, or anybody if the project is public
    VIEWER = auto()  # reads what a project has
    RUNNER = auto()  # runs what is registered, cancels and retries
    SUBMITTER = auto()  # by the body: `RUNNER` for a registered action, `EDITOR` for a definition
    EDITOR = auto()  # runs any code, and sets up actions, triggers and secrets
    KEEPER = auto()  # by the change: `EDITOR` for the value of a secret, `ADMIN` for who may use it
    ADMIN = auto()  # decides who is a member, who may use a secret, and what is kept
    OPERATOR = auto()  # of the cluster

    AGENT = auto()  # an agent's own secret, or the cluster's token
    PEER = auto()  # the masters' credential


#: These need no credential of the cluster. The handler checks the ticket, the signature or the invitation.
OPEN: Final = frozenset({Permission.PUBLIC, Permission.TICKET, Permission.WEBHOOK, Permission.INVITATION})
#: The lowest role that has a permission.
LEAST_ROLE: Final = {
    Permission.VISITOR: Role.VIEWER,
    Permission.VIEWER: Role.VIEWER,
    Permission.RUNNER: Role.RUNNER,
    Permission.SUBMITTER: Role.RUNNER,
    Permission.EDITOR: Role.EDITOR,
    Permission.KEEPER: Role.EDITOR,
    Permission.ADMIN: Role.ADMIN,
}
#: These hold in the project that ?project= names.
IN_PROJECT: Final = frozenset({*LEAST_ROLE, Permission.WEBHOOK})
#: Of routes between the parts of a cluster, whose formats belong to the version of the program.
INTERNAL: Final = frozenset({Permission.INVITATION, Permission.AGENT, Permission.PEER})

_NAMED_MAX: Final = 20  # projects in a hint

Permissions = Mapping[Handler, Permission]


def permission_for(request: web.Request, declared: Permissions) -> Permission:
    """The permission that the route of a request declares."""
    return declared.get(request.match_info.handler) or _without_route(request.path)


def refuse_unless_permitted(caller: Caller, needed: Permission, project: str, projects: Mapping[str, Project]) -> None:
    """The one decision about clients. PistageError `unauthenticated`, `forbidden`, or `not_found` for a project that
    the caller cannot see, as for one that does not exist."""
    is_public = project in projects and projects[project].is_public
    if needed is Permission.VISITOR and is_public:
        return
    if caller.name == ANONYMOUS:
        raise no_credential()
    if needed is Permission.USER:
        return
    if needed not in LEAST_ROLE:
        if needed is not Permission.OPERATOR or not caller.is_operator:
            hint = _narrowing(caller) or "ask a cluster administrator"
            raise PistageError(
                Code.FORBIDDEN, f"this requires a cluster administrator, and {caller.name} is not one", hint=hint
            )
        return
    role, least = caller.role_in(project) if project in projects else None, LEAST_ROLE[needed]
    if role is None and not is_public:
        raise no_project(project, caller, projects)
    if role is None or not role.includes(least):
        has = "no role" if role is None else f"the role {role}"
        asked = f"an admin gives it: pistage member add {caller.name} --role {least} --project {project}"
        hint = f"{narrowing}; else {asked}" if (narrowing := _narrowing(caller, of_role=True)) else asked
        message = f"this needs the role {least} in project {project!r}, and {caller.name} has {has} there"
        raise PistageError(Code.FORBIDDEN, message, hint=hint)


def visible_projects(caller: Caller, projects: Mapping[str, Project]) -> list[Project]:
    """The projects that a caller has a role in, and the public ones."""
    return [project for project in projects.values() if project.is_public or caller.role_in(project.name)]


def no_project(name: str, caller: Caller, projects: Mapping[str, Project]) -> PistageError:
    """The error for a project that does not exist, or that is hidden from the caller."""
    known = ", ".join(project.name for project in visible_projects(caller, projects)[:_NAMED_MAX])
    choose = f"known: {known}; name one by --project, PISTAGE_PROJECT or `project:` in client.yaml"
    hint = choose if known else "ask an admin of the project for a role: pistage member add"
    return PistageError(Code.NOT_FOUND, f"no project {name[:50]!r}", hint=hint)


def no_credential() -> PistageError:
    """The error for a request without a credential that is known."""
    return PistageError(
        Code.UNAUTHENTICATED,
        "the cluster token is missing or wrong",
        hint="set PISTAGE_TOKEN or token_file to the cluster's token; users log in by `pistage login`",
    )


def _narrowing(caller: Caller, *, of_role: bool = False) -> str:
    """How the caller's token allows less than its user may, as a hint; "" if it does not."""
    if (token := caller.token) is None:
        return ""
    if token.role is not None:
        return f"this token allows no more than the role {token.role}: use another"
    return "" if of_role or token.project is None else f"this token is only for project {token.project!r}"


def _without_route(path: str) -> Permission:
    """Who is told that there is no such route, or not yet.

    Masters and agents of a later version need the 404 to tell a route that this master lacks from a wrong credential.
    """
    if path.startswith("/raft/"):
        return Permission.PEER
    if path.startswith("/agent/"):
        return Permission.AGENT
    return Permission.PUBLIC if path in {"/livez", "/readyz"} else Permission.USER
