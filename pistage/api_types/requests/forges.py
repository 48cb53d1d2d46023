"""Bodies of requests that add forges and repositories."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from pydantic import Field

from pistage.api_types.requests.common import Body, OneLine
from pistage.core import limits

_URL_CHARS_MAX: Final = 1_000
_Token = Annotated[str, Field(max_length=4 * limits.KIB, pattern=r"^[!-~]*$")]
_Login = Annotated[str, Field(max_length=limits.NAME_CHARS_MAX, pattern=r"^[^\s\x00-\x1f*@,]+$")]
_Authority = Annotated[str, Field(max_length=64 * limits.KIB)]


class ForgeBody(Body):
    """A forge with its credentials: a `token`, or for GitHub `app_id` and `app_key`. `authority` is PEM."""

    kind: Literal["gitea", "github", "gitlab"]
    url: str = Field(max_length=_URL_CHARS_MAX)
    token: _Token = Field("", repr=False)
    app_id: str = Field("", max_length=100, pattern=r"^[A-Za-z0-9.]*$")
    app_key: str = Field("", max_length=16 * limits.KIB, repr=False)
    clone_token: _Token = Field("", repr=False)
    authority: _Authority = ""


class RepositoryBody(Body):
    """A repository at the `path` of a `forge`, or at a `url` with its login and authority.

    `forks`, `untrusted_branches` and `untrusted_authors` stay as they are if they are left out.
    """

    forge: str = Field("", max_length=limits.NAME_CHARS_MAX)
    path: str = Field("", max_length=_URL_CHARS_MAX)
    url: str = Field("", max_length=_URL_CHARS_MAX)
    username: OneLine = Field("", max_length=limits.NAME_CHARS_MAX)
    password: OneLine = Field("", max_length=4 * limits.KIB, repr=False)
    authority: _Authority = ""
    poll_s: float | None = Field(None, ge=1, le=86_400)
    forks: Literal["approve", "run", "ignore"] | None = None
    untrusted_branches: list[str] | None = Field(None, max_length=limits.FILTER_PATTERNS_MAX)
    untrusted_authors: list[_Login] | None = Field(None, max_length=limits.FILTER_PATTERNS_MAX)
    move: bool = False  # the repository of this name has this address from now on
