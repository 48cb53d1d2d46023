"""A Git server with the credentials for it, and how the program `git` is told of them."""

from __future__ import annotations

from base64 import b64encode
from dataclasses import dataclass, field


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
