"""A Git server with the credentials for it, and how the program `git` is told of them."""

from __future__ import annotations

from base64 import b64encode
from dataclasses import dataclass, field

CHECKOUT_PATH = "/agent/v1/checkouts"


@dataclass(frozen=True, slots=True, kw_only=True)
class GitRemote:
    """A repository at an HTTP or HTTPS `url`. `authority` is the PEM of who vouches for it; "" for the system's."""

    url: str
    username: str = ""
    password: str = field(default="", repr=False)
    authority: str = field(default="", repr=False)

    @property
    def authorization(self) -> str:
        """The value of the header `Authorization`; "" without credentials."""
        return f"Basic {b64encode(f'{self.username}:{self.password}'.encode()).decode()}" if self.password else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckoutRequest:
    """The attempt that begins with a checkout, and the process of the agent that has it."""

    attempt_id: str
    fence: int
    incarnation: str
    submodule: str = ""  # its address; "" for the repository of the run


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckoutAccess:
    """What an attempt fetches from. It shares mirrors only with those of the same `repository_id` and `stranger`."""

    remote: GitRemote
    repository_id: str  # of the run
    stranger: str = ""  # "" if the run is trusted
