"""Request bodies for users, API tokens and project members."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from pistage.api_types.requests.cluster import AgentLabels
from pistage.api_types.requests.common import Body, OneLine
from pistage.core import limits
from pistage.value import Hidden, field

RoleName = Literal["viewer", "runner", "editor", "admin"]


class UserBody(Body):
    """A user to create. A single sign-on user needs the `subject` that identifies them at the identity provider."""

    kind: Literal["local", "sso", "service"] = "local"
    subject: Annotated[str, Meta(min_length=1, max_length=limits.SSO_SUBJECT_CHARS_MAX)] | None = None
    is_operator: bool = False
    password: Hidden[Annotated[str, Meta(max_length=limits.LOGIN_BODY_BYTES_MAX)] | None] = None


class LinkBody(Body):
    """An external account to link to a user.

    For a Git provider account, give the provider's URL in `forge`, and `account_id`, `login` or both. For single
    sign-on, give `subject`.
    """

    forge: Annotated[OneLine, Meta(max_length=500)] = ""
    account_id: Annotated[OneLine, Meta(max_length=limits.SSO_SUBJECT_CHARS_MAX)] = ""
    login: Annotated[OneLine, Meta(max_length=limits.NAME_CHARS_MAX)] = ""
    subject: Annotated[OneLine, Meta(max_length=limits.SSO_SUBJECT_CHARS_MAX)] = ""


class RenameBody(Body):
    """The new name of a user."""

    name: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)]


class TokenBody(Body):
    """The user, scope and lifetime in seconds of a new API token.

    By default the token belongs to the caller and is valid for 90 days. With a `scope`, it does not expire by default.
    """

    user: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    project: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    all_projects: bool = False
    role: RoleName | None = None
    age_s: Annotated[float, Meta(ge=1, le=limits.TOKEN_S_MAX)] | None = None
    name: Annotated[OneLine, Meta(max_length=limits.NAME_CHARS_MAX)] = ""
    scope: Literal["metrics", "autoscaler"] | None = None
    agent_labels: AgentLabels = field(default_factory=dict)
    agent_projects: Annotated[list[str], Meta(max_length=limits.PROJECTS_MAX)] = field(default_factory=list)


class MemberBody(Body):
    """The role to give a member of a project."""

    role: RoleName


class TakeoverBody(Body):
    """The kind of resource that an admin takes over."""

    kind: Literal["repository", "schedule", "after", "webhook"]
