"""Commands that register and delete actions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True, kw_only=True)
class PutAction:
    """Register `text` as a new version of the action `name`, unless the newest version has the same text."""

    kind: Literal["put_action"] = "put_action"
    at: int = 0
    project: str
    owner: str
    name: str
    text: str
    allows_untrusted: bool | None = None  # whether strangers may use it; None: as before, and at first not
    sha256: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteAction:
    """Delete every version of an action. Existing runs keep their plans."""

    kind: Literal["delete_action"] = "delete_action"
    at: int = 0
    project: str
    name: str


ActionCommand = PutAction | DeleteAction
