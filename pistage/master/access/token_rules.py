"""Rules for creating API tokens: who may create a token for which user or service account, and its default scope."""

from __future__ import annotations

from collections.abc import Mapping

from pistage.api_types.requests.access import TokenBody
from pistage.api_types.requests.cluster import InvitationBody
from pistage.core import limits
from pistage.core.access import (
    CLUSTER,
    DEFAULT_PROJECT,
    LOCAL,
    Account,
    Project,
    Role,
    ScopeKind,
    Token,
    TokenScope,
    UserKind,
)
from pistage.core.machine.access.accounts import no_user
from pistage.errors import Code, PistageError
from pistage.master.web.caller import Caller
from pistage.master.web.permissions import Permission, no_project, refuse_unless_permitted, visible_projects
from pistage.value import Frozen


class Grant(Frozen):
    """The owner, scope and expiry of a new API token (see `Token`).

    `is_shortened` is set if the token expires sooner than requested.
    """

    account: Account
    project: str | None  # None for all projects
    role: Role | None  # the highest role that the token may use; None for all of the account's rights
    ends_at: int
    is_shortened: bool
    scope: TokenScope | None = None

    @property
    def allows(self) -> str | None:
        """Return the highest level of access that the new API token gives its holder.

        The result is the token's scope, or "operator" for cluster administrator rights. Otherwise it is the highest
        project role that the token grants, or None if the token grants no role.
        """
        if self.scope is not None:
            return self.scope.kind
        if self.account.is_operator and self.project is None and self.role is None:
            return "operator"
        held = _highest_role(self.account, self.project)
        # The result is the lower of two roles: the one that the account holds, and the token's own limit.
        if held and self.role and held.includes(self.role):
            return self.role
        return held


def grant_for(
    asked: TokenBody,
    caller: Caller,
    *,
    configured: str | None,
    accounts: Mapping[str, Account],
    projects: Mapping[str, Project],
    now: int,
) -> Grant:
    """Decide the owner, project, role and expiry of a new API token, from the caller's request `asked`.

    `configured` is the project that the HTTP request is addressed to. Raises PistageError if the caller may not create
    such a token.
    """
    if asked.all_projects and asked.project is not None:
        raise PistageError(Code.INVALID, "expected project or all_projects, not both")
    account = _account_for(asked.user, caller, accounts)
    scope = _scope_for(asked, account, caller, projects)
    project = _project_for(asked, account, caller, configured)
    may_create = caller.is_operator or caller.name == account.name or _is_administered(account, project, caller)
    if not may_create:
        raise _may_not_create()
    if project is not None and project not in {one.name for one in visible_projects(caller, projects)}:
        raise no_project(project, caller, projects)
    role = _role_for(asked, account, project)
    wanted_end = _wanted_end_for(asked, scope, now)
    ends_at = wanted_end
    parent = caller.token  # the token with which this request was made, if any
    if parent is not None and parent.user == account.name:  # a token cannot create a stronger one for its user
        role = role or parent.role
        ends_at = min(ends_at, parent.ends_at)
        _refuse_wider_than_parent(parent, project, role)
    return Grant(
        account=account, project=project, role=role, ends_at=ends_at, is_shortened=ends_at < wanted_end, scope=scope
    )


def refuse_outside_pool(asked: InvitationBody, scope: TokenScope | None) -> None:
    """Raise PistageError `forbidden` if an autoscaler asks for a join token that its `scope` does not allow.

    A join token lets new agents join the cluster. An autoscaler may only ask for a short-lived join token for a single
    agent that runs one task. The agent must have exactly the scope's labels and projects, because they decide which
    tasks and secrets it gets. Even an agent with fewer labels or projects could get tasks outside the scope.
    """
    if scope is None:
        return
    if not asked.is_once or asked.agents != 1 or asked.age_s > limits.INVITATION_S:
        message = f"this token can only create join tokens for a single one-task agent and {limits.INVITATION_S:g} s"
        raise PistageError(Code.FORBIDDEN, message, hint="use `pistage agent token --once` without --agents and --for")
    if asked.labels != scope.labels or set(asked.projects) != set(scope.projects):
        options = [f"--label {key}={value}" for key, value in scope.labels.items()]
        options += [f"--assign {name}" for name in scope.projects]
        message = f"this token can only add agents with exactly {' '.join(options) or 'no --label and no --assign'}"
        raise PistageError(Code.FORBIDDEN, message, hint="pass the same options, or create a token for this pool")


def refuse_foreign_service(accounts: Mapping[str, Account], name: str, project: str, caller: Caller) -> None:
    """Raise PistageError `forbidden` if the caller may not add the service account `name` to `project`.

    The caller must be an admin of every project that the account already belongs to. Otherwise, the admin of one
    project could add another project's account and then act in its name.
    """
    account = accounts.get(name)
    caller_account = accounts.get(caller.name)  # None for a caller that is not a user, such as the cluster token
    if account is None or caller_account is None:
        return
    if account.kind is not UserKind.SERVICE or project in account.roles:
        return
    if any(caller_account.role_in(other) is not Role.ADMIN for other in account.roles):
        hint = (
            "a cluster administrator can add it here, or add another for this project: pistage user add NAME --service"
        )
        raise PistageError(Code.FORBIDDEN, f"{name} is a service account of another project", hint=hint)


def _account_for(name: str | None, caller: Caller, accounts: Mapping[str, Account]) -> Account:
    if name is None and caller.name in {CLUSTER, LOCAL}:
        hint = "specify a user with --user; `pistage user add NAME` creates one"
        raise PistageError(Code.INVALID, f"a token belongs to a user, and {caller.name!r} is not a user", hint=hint)
    name = caller.name if name is None else name
    if name not in accounts:
        raise no_user(name) if caller.is_operator else _may_not_create()
    return accounts[name]


def _scope_for(
    asked: TokenBody, account: Account, caller: Caller, projects: Mapping[str, Project]
) -> TokenScope | None:
    """Validate the requested scope, which limits a token to one purpose, such as autoscaling. None means no scope."""
    if asked.scope != "autoscaler" and (asked.agent_labels or asked.agent_projects):
        raise PistageError(
            Code.INVALID, "only an autoscaler's token has labels and assigned projects", hint="add --scope autoscaler"
        )
    if asked.scope is None:
        return None
    refuse_unless_permitted(caller, Permission.OPERATOR, project="", projects=projects)  # a cluster-wide permission
    if asked.project is not None or asked.role is not None:
        raise PistageError(
            Code.INVALID, "a token with a scope has no project and no role", hint="omit --project and --role"
        )
    if not account.is_operator:
        message = f"a token with a scope belongs to a cluster administrator, and {account.name} is not one"
        raise PistageError(Code.INVALID, message, hint="create one for it: pistage user add NAME --service --operator")
    if unknown := sorted(set(asked.agent_projects) - projects.keys()):
        raise no_project(unknown[0], caller, projects)
    assigned = tuple(sorted(set(asked.agent_projects)))
    return TokenScope(kind=ScopeKind(asked.scope), labels=dict(sorted(asked.agent_labels.items())), projects=assigned)


def _project_for(asked: TokenBody, account: Account, caller: Caller, configured: str | None) -> str | None:
    """Return the project that the new token is limited to, or None for all projects.

    If the request does not choose, a cluster administrator's new token inherits the limit of the caller's token. Any
    other account's token is limited to one project.
    """
    if asked.project is not None or asked.all_projects:
        return asked.project
    parent_project = None if caller.token is None else caller.token.project
    if account.is_operator:
        return parent_project
    only_project = next(iter(account.roles)) if len(account.roles) == 1 else None
    by_precedence = (configured, parent_project, only_project, DEFAULT_PROJECT)
    return next(project for project in by_precedence if project is not None)


def _role_for(asked: TokenBody, account: Account, project: str | None) -> Role | None:
    """Return the requested role, or None if there is none. Refuse a role that is higher than the account's own."""
    role = None if asked.role is None else Role(asked.role)
    held = _highest_role(account, project)
    if role is not None and (held is None or not held.includes(role)):
        has = "no role" if held is None else f"the role {held}"
        where = f" in project {project!r}" if project else ""
        message = f"{account.name} has {has}{where}, so a token cannot have the role {role}"
        raise PistageError(
            Code.FORBIDDEN, message, hint="omit the role, or raise the user's role: pistage member add NAME --role ROLE"
        )
    return role


def _wanted_end_for(asked: TokenBody, scope: TokenScope | None, now: int) -> int:
    """Return the requested expiry time (ms UTC). By default, a token with a scope never expires."""
    if scope is not None and asked.age_s is None:
        return limits.TOKEN_NEVER_MS
    return now + round(1000 * (asked.age_s or limits.TOKEN_S))


def _is_administered(account: Account, project: str | None, caller: Caller) -> bool:
    """Return whether `account` is a service account of `project` and the caller is that project's admin.

    Such a caller may create API tokens for the account.
    """
    is_service = account.kind is UserKind.SERVICE and not account.is_operator
    if not is_service or project is None:
        return False
    return project in account.roles and caller.role_in(project) is Role.ADMIN


def _highest_role(account: Account, project: str | None) -> Role | None:
    """Return the account's role in `project`, or its highest role in any project if `project` is None."""
    if project is not None or account.is_operator:
        # A cluster administrator has the same role in every project, so any project will do.
        return account.role_in(project or DEFAULT_PROJECT)
    return max(account.roles.values(), key=lambda role: role.rank, default=None)


def _refuse_wider_than_parent(parent: Token, project: str | None, role: Role | None) -> None:
    """Raise PistageError `forbidden` if the new token would allow more than `parent`, the token that creates it."""
    if parent.project is not None and parent.project != project:
        limit = f"is limited to project {parent.project!r}"
    elif parent.role and role and not parent.role.includes(role):
        limit = f"is limited to the role {parent.role}"
    else:
        return
    raise PistageError(
        Code.FORBIDDEN,
        f"this token {limit}, and cannot create a token with more permissions",
        hint="create it in the console",
    )


def _may_not_create() -> PistageError:
    """Return the error for a token that the caller may not create. It does not reveal whether the user exists."""
    return PistageError(
        Code.FORBIDDEN,
        "you may not create this token",
        hint=(
            "users can create their own tokens, and cluster administrators anyone's; a project admin can "
            "create tokens with --project for service accounts that are members of that project and not "
            "cluster administrators"
        ),
    )
