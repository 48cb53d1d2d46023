"""Bodies of requests about users, tokens and members."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from pistage.api_types.requests.common import Body, OneLine
from pistage.core import limits

RoleName = Literal["viewer", "runner", "editor", "admin"]


class UserBody(Body):
    """A new user. One of single sign-on needs the `subject` by which the provider knows them."""

    kind: Literal["local", "sso", "service"] = "local"
    subject: str | None = Field(None, min_length=1, max_length=limits.SSO_SUBJECT_CHARS_MAX)
    is_operator: bool = False
    password: str | None = Field(None, max_length=limits.LOGIN_BODY_BYTES_MAX, repr=False)


class LinkBody(Body):
    """An account at the `forge` with this URL, by its id, its login or both; or the `subject` of single sign-on."""

    forge: OneLine = Field("", max_length=500)
    account_id: OneLine = Field("", max_length=limits.SSO_SUBJECT_CHARS_MAX)
    login: OneLine = Field("", max_length=limits.NAME_CHARS_MAX)
    subject: OneLine = Field("", max_length=limits.SSO_SUBJECT_CHARS_MAX)


class RenameBody(Body):
    """The new name of a user."""

    name: str = Field(max_length=limits.NAME_CHARS_MAX)


class TokenBody(Body):
    """Whose a new token is, what it is for, and for how many seconds. By default it is the caller's, for 90 days."""

    user: str | None = Field(None, max_length=limits.NAME_CHARS_MAX)
    project: str | None = Field(None, max_length=limits.NAME_CHARS_MAX)
    all_projects: bool = False
    role: RoleName | None = None
    age_s: float | None = Field(None, ge=1, le=limits.TOKEN_S_MAX, allow_inf_nan=False)
    name: OneLine = Field("", max_length=limits.NAME_CHARS_MAX)


class MemberBody(Body):
    """The role of a member."""

    role: RoleName
