"""Git remotes with their credentials, and the messages with which an agent requests access for a checkout."""

from __future__ import annotations

from base64 import b64encode

from pistage.value import Frozen, Hidden

CHECKOUT_PATH = "/agent/v1/checkouts"
#: A key in the `details` of a master's `unavailable` error. Its value is true if the Git provider is temporarily down.
PROVIDER_OUTAGE = "is_provider_outage"


class GitRemote(Frozen):
    """A Git repository at an HTTP or HTTPS `url`, with its credentials.

    `authority` is the CA certificate in PEM format, or "" to use the system's trust store.
    """

    url: str
    username: str = ""
    password: Hidden[str] = ""
    authority: Hidden[str] = ""

    @property
    def authorization(self) -> str:
        """Return the value of the `Authorization` header, or "" if there are no credentials."""
        if not self.password:
            return ""
        credentials = f"{self.username}:{self.password}".encode()
        return f"Basic {b64encode(credentials).decode()}"

    @property
    def lfs_url(self) -> str:
        return f"{self.url.rstrip('/').removesuffix('.git')}.git/info/lfs"


class CheckoutRequest(Frozen):
    """An agent's request for the Git credentials that it needs to check out a repository for a task attempt.

    `attempt_id` identifies the attempt, and `incarnation` identifies the agent process that runs the attempt.
    """

    attempt_id: str
    fence: int
    incarnation: str
    submodule: str = ""  # the submodule's URL, or "" for the run's own repository


class CheckoutAccess(Frozen):
    """The Git URL and credentials with which an agent checks out the repository for a task attempt.

    An agent may use one local copy of a repository for two attempts only if both have the same `repository_id` and the
    same `stranger`. `stranger` identifies the external contributor behind an untrusted run, and is "" for a trusted
    run.
    """

    remote: GitRemote
    repository_id: str  # the run's repository
    stranger: str = ""  # identifies the external contributor of an untrusted run; "" if trusted
    forge_url: str = ""  # the base URL of the Git provider that hosts the run's repository
