"""A Git server with the credentials for it, and how the program `git` is told of them."""

from __future__ import annotations

from base64 import b64encode

from pistage.value import Frozen, Hidden

CHECKOUT_PATH = "/agent/v1/checkouts"


class GitRemote(Frozen):
    """A repository at an HTTP or HTTPS `url`. `authority` is the PEM of who vouches for it; "" for the system's."""

    url: str
    username: str = ""
    password: Hidden[str] = ""
    authority: Hidden[str] = ""

    @property
    def authorization(self) -> str:
        """The value of the header `Authorization`; "" without credentials."""
        return f"Basic {b64encode(f'{self.username}:{self.password}'.encode()).decode()}" if self.password else ""


class CheckoutRequest(Frozen):
    """The attempt that begins with a checkout, and the process of the agent that has it."""

    attempt_id: str
    fence: int
    incarnation: str
    submodule: str = ""  # its address; "" for the repository of the run


class CheckoutAccess(Frozen):
    """What an attempt fetches from. It shares mirrors only with those of the same `repository_id` and `stranger`."""

    remote: GitRemote
    repository_id: str  # of the run
    stranger: str = ""  # "" if the run is trusted
    forge_url: str = ""  # the front page of the forge that has the run's repository
