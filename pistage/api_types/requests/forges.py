"""Request bodies for adding Git providers and repositories.

A branch is "suspended" if its name may have been reused, or if it has lost its protection. It then does not satisfy the
rules of secrets, environments and tokens that name it. To "renew" it ends this state. See `core.machine.suspensions`.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta

from pistage.api_types.requests.common import Body, OneLine
from pistage.core import limits
from pistage.core.access import Role
from pistage.value import Hidden

_URL_CHARS_MAX: Final = 1_000
#: Printable ASCII without spaces.
_Token = Annotated[str, Meta(max_length=4 * limits.KIB, pattern=r"^[!-~]*$")]
#: A user name at a Git provider: no whitespace, control characters, `*`, `@` or commas.
_Login = Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX, pattern=r"^[^\s\x00-\x1f*@,]+$")]
#: A CA certificate in PEM format.
_Authority = Annotated[str, Meta(max_length=64 * limits.KIB)]
#: An organization or team at a Git provider.
_Group = Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX, pattern=r"^[A-Za-z0-9_.:/+-]+$")]
_Groups = Annotated[dict[_Group, Role], Meta(max_length=limits.FILTER_PATTERNS_MAX)]


class ForgeLoginBody(Body):
    """Who may log in with a Git provider: the role of each organization or team in the provider's project.

    The OAuth application stays as it is unless `client_id` and `client_secret` are given.
    """

    groups: _Groups
    client_id: _Token = ""
    client_secret: Hidden[Annotated[OneLine, Meta(max_length=4 * limits.KIB)]] = ""


class AppManifestBody(Body):
    """A GitHub App to create for an `organization`, or without one for the user's account, as the provider `name`."""

    name: str
    url: Annotated[str, Meta(max_length=_URL_CHARS_MAX)]
    organization: Annotated[str, Meta(max_length=100, pattern=r"^[A-Za-z0-9_-]*$")] = ""
    authority: _Authority = ""
    groups: _Groups | None = None
    comments: bool = False  # let the App comment on pull requests
    webhook: bool = True  # GitHub rejects a manifest whose webhook has a private address


class AppCallbackBody(Body):
    """The query with which GitHub returns a browser after it has created an App."""

    code: Hidden[Annotated[str, Meta(max_length=200, pattern=r"^[A-Za-z0-9_-]+$")]]
    state: Hidden[_Token]


class ForgeBody(Body):
    """A Git provider and its credentials: a `token`, or `app_id` and `app_key` for a GitHub App.

    On Gitea, `username` and `password` create the tokens and the OAuth application instead, and are not stored.
    `authority` is a CA certificate in PEM format. It stays as it is if omitted, as do `clone_token` and `login`.
    With `move`, a new `url` is the same server, so that its repositories and accounts follow.
    """

    kind: Literal["gitea", "github", "gitlab"]
    url: Annotated[str, Meta(max_length=_URL_CHARS_MAX)]
    token: Hidden[_Token] = ""
    app_id: Annotated[str, Meta(max_length=100, pattern=r"^[A-Za-z0-9.]*$")] = ""
    app_key: Hidden[Annotated[str, Meta(max_length=16 * limits.KIB)]] = ""
    clone_token: Hidden[_Token] = ""
    authority: _Authority = ""
    username: Annotated[OneLine, Meta(max_length=limits.NAME_CHARS_MAX)] = ""
    password: Hidden[Annotated[OneLine, Meta(max_length=4 * limits.KIB)]] = ""
    login: ForgeLoginBody | None = None
    move: bool = False


class RenewalBody(Body):
    """The suspended branch to renew. Without a branch, the suspension of the whole repository ends."""

    branch: Annotated[OneLine, Meta(max_length=_URL_CHARS_MAX)] = ""


class RepositoryBody(Body):
    """A request to add a Git repository to a project, or to update the repository's settings.

    For a repository at a registered Git provider, give the provider in `forge` and the repository's `path` there.
    Otherwise give a `url`, with `username`, `password` and a CA certificate (`authority`) as needed.

    Omitted settings keep their values. The login and the certificate stay only while `url` is the same.
    """

    forge: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = ""
    path: Annotated[str, Meta(max_length=_URL_CHARS_MAX)] = ""
    url: Annotated[str, Meta(max_length=_URL_CHARS_MAX)] = ""
    username: Annotated[OneLine, Meta(max_length=limits.NAME_CHARS_MAX)] = ""
    password: Hidden[Annotated[OneLine, Meta(max_length=4 * limits.KIB)]] = ""
    authority: _Authority = ""
    poll_s: Annotated[float, Meta(ge=1, le=86_400)] | None = None
    forks: Literal["approve", "run", "ignore"] | None = None  # how to handle pull requests from forks
    untrusted_branches: Annotated[list[str], Meta(max_length=limits.FILTER_PATTERNS_MAX)] | None = None
    untrusted_authors: Annotated[list[_Login], Meta(max_length=limits.FILTER_PATTERNS_MAX)] | None = None
    token_write: list[str] | None = None  # the permissions with which provider tokens may write, such as `contents`
    # Patterns that limit `token_write` to the matching branches and tags.
    token_branches: Annotated[list[str], Meta(max_length=limits.FILTER_PATTERNS_MAX)] | None = None
    token_tags: Annotated[list[str], Meta(max_length=limits.FILTER_PATTERNS_MAX)] | None = None
    reuse_merged: bool | None = None  # let the default branch accept results of merged pull requests
    waive_second_approval: bool | None = None  # accept one approver even if it is unknown who started a run
    comments: bool | None = None  # keep one comment with the results on each pull request
    move: bool = False  # change the URL of the existing repository with this name


class RepositorySettingsBody(Body):
    """The settings of a repository that are to change, as in `RepositoryBody`. All others keep their values."""

    poll_s: Annotated[float, Meta(ge=1, le=86_400)] | None = None
    webhook: bool = False  # create and test the webhook again, and poll only until it delivers
    forks: Literal["approve", "run", "ignore"] | None = None
    untrusted_branches: Annotated[list[str], Meta(max_length=limits.FILTER_PATTERNS_MAX)] | None = None
    untrusted_authors: Annotated[list[_Login], Meta(max_length=limits.FILTER_PATTERNS_MAX)] | None = None
    token_write: list[str] | None = None
    token_branches: Annotated[list[str], Meta(max_length=limits.FILTER_PATTERNS_MAX)] | None = None
    token_tags: Annotated[list[str], Meta(max_length=limits.FILTER_PATTERNS_MAX)] | None = None
    reuse_merged: bool | None = None
    waive_second_approval: bool | None = None
    comments: bool | None = None
