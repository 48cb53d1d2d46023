"""API response types for secrets and container registry logins. No response contains a secret value."""

from typing import Any, NotRequired, TypedDict

from pistage.api_types.common import Finding


class SuspendedBinding(TypedDict, total=False):
    """A permission for a repository or branch to use a secret, which has been suspended for the given `reason`.

    The permission has no effect until an admin grants it again.
    """

    secret: str
    repository: str
    branch: str  # "" for the whole repository
    reason: str
    hint: NotRequired[str]  # set with `remedy`, if the repository was added again
    remedy: NotRequired[dict[str, Any]]


class SuspendedBranch(TypedDict, total=False):
    """A branch whose name may have been reused. It satisfies no rule that names it, and its identity tokens say so."""

    branch: str  # "" for the whole repository
    reason: str


class ShownSecret(TypedDict, total=False):
    """A secret's metadata and the restrictions on its use, without its value."""

    name: str
    version: int
    owner: str
    at: str
    actions: list[str]
    agents: list[str]
    untrusted: bool
    source: str
    approved_by: list[str]
    repositories: list[str]
    repository_ids: list[str]  # pass one of these as `?repository_id=` to address this value of the secret
    branches: list[str]  # `branches` and `tags` are patterns
    tags: list[str]
    environments: list[str]
    environment_ids: list[str]  # pass one of these as `?environment_id=` to address this value of the secret
    # Which runs can get this value: `environments`, `repositories`, `project` (all), or `no_repository` (in a strict
    # project, only runs without a repository). The other restrictions narrow this.
    reach: str
    suspended: list[SuspendedBinding]
    warnings: NotRequired[list[Finding]]  # such as unknown approvers, in the response to a change


class SealedAnew(TypedDict, total=False):
    """The result of rotating the encryption key for secrets: the number of secrets that were re-encrypted."""

    sealed: int


class KeptLogin(TypedDict, total=False):
    """A stored container registry login, without its password.

    `username` is null if this master cannot decrypt the login.
    """

    name: str
    username: str | None
    source: str
    owner: str
    at: str
    untrusted: bool
