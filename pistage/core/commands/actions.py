"""Commands that register, accept and delete actions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True, kw_only=True)
class PutAction:
    """Register `text` as a new version of the action `name`, unless the newest version has the same text.

    Unless it `needs_acceptance`, the version is accepted, also if it is not new.
    """

    kind: Literal["put_action"] = "put_action"
    at: int = 0
    project: str
    owner: str
    name: str
    text: str
    allows_untrusted: bool | None = None  # whether strangers may use it; None: as before, and at first not
    sha256: str
    needs_acceptance: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class AcceptAction:
    """Let the newest version of an action have bound secrets. Refused unless its text has this SHA-256."""

    kind: Literal["accept_action"] = "accept_action"
    at: int = 0
    project: str
    name: str
    sha256: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteAction:
    """Delete every version of an action. Existing runs keep their plans."""

    kind: Literal["delete_action"] = "delete_action"
    at: int = 0
    project: str
    name: str


ActionCommand = PutAction | AcceptAction | DeleteAction
