"""API response types for users, API tokens and project members. A token's secret is returned only on creation."""

from typing import NotRequired, TypedDict


class LinkedAccount(TypedDict, total=False):
    """A user's account at a Git provider or at the single sign-on (SSO) provider."""

    provider: str  # the Git provider's URL, or the SSO issuer
    account_id: str  # "" if only the login name is known
    logins: list[str]
    is_sso: bool  # the user logs in with this account
    is_self: bool  # the user made the link, by logging in at the provider


class User(TypedDict, total=False):
    """A user account, which belongs to a person or is a service account."""

    name: str
    kind: str  # local, sso or service
    is_operator: bool
    is_operator_by_group: bool  # an SSO group makes the user a cluster administrator
    has_password: bool
    roles: dict[str, str]  # the user's role in each project
    groups: list[str]  # SSO groups at the last login
    former_names: list[str]  # the user's earlier names, which lists of approvers may still use
    accounts: list[LinkedAccount]
    owner: str  # the user who created this account
    at: str


class ListedToken(TypedDict, total=False):
    """An API token without its secret. The cluster token has the id `cluster` and no user, creator or timestamps."""

    id: str
    name: str
    user: str | None
    project: str | None  # None: valid in all of the user's projects
    role: str | None  # None: the user's own role
    owner: str | None  # the user who created the token
    at: str | None
    expires_at: str | None
    used_at: str | None  # None: never used
    scope: NotRequired[str]  # "metrics" or "autoscaler": the token can do nothing else
    agent_labels: NotRequired[dict[str, str]]  # this and the next key describe the agents that an autoscaler can add
    agent_projects: NotRequired[list[str]]


class NewToken(ListedToken, total=False):
    """A newly created API token. This is the only response that contains its secret."""

    token: str
    # The access that the token grants: its scope, "operator", its highest role, or None if its user has no role.
    allows: str | None
    is_shortened: bool  # the lifetime was shortened, so that the token does not outlive the token that created it
    # The token expires early, because its user's role in a strict project comes from an SSO group.
    ends_with_groups: bool


class ProjectMember(TypedDict, total=False):
    """A user's role in a project."""

    name: str
    kind: str  # the kind of user
    project: str
    role: str
    is_by_group: bool  # the role comes from an SSO group, so it cannot be removed here
    is_operator: bool  # a cluster administrator has admin rights regardless of `role`


class UserDependent(TypedDict, total=False):
    """A resource, such as a schedule or an API token, that stops working when a certain user loses their role.

    A resource depends on a user in one of two ways. A schedule, for example, acts on the user's behalf. An API token,
    for example, has a secret that the user has seen.
    """

    kind: str  # repository, schedule, webhook, after, receiver, run, token, join_token or invitation
    project: str  # "" for a cluster-wide resource
    name: str
    is_transferable: bool
    url: NotRequired[str]  # a notification channel's URL, without the path
    secret: NotRequired[str]  # the new secret after a transfer; no other response contains it
    problem: NotRequired[str]  # why the transfer did not generate a new secret


class UserDependents(TypedDict, total=False):
    """The response that lists a departing user's resources: those that stop working without the user, or those that
    were transferred to a new owner.
    """

    items: list[UserDependent]
