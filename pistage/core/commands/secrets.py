"""Commands about secrets. The leader seals values before it proposes, so that no log and no state has them in clear."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Literal

from pistage.core.plans.secrets import DataKey, SealedSecret, SecretRule


@dataclass(frozen=True, slots=True, kw_only=True)
class PutSecret:
    """Set a secret. Refused unless its version is the next one, and `new_key` or a known key seals it.

    One that `is_renewal` ends the suspensions of its bindings.
    """

    kind: Literal["put_secret"] = "put_secret"
    at: int = 0
    owner: str
    secret: SealedSecret
    rule: SecretRule
    new_key: DataKey | None = None
    is_renewal: bool = False
    keeps_value: bool = False  # only the rule changes


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteSecret:
    """Delete a secret."""

    kind: Literal["delete_secret"] = "delete_secret"
    at: int = 0
    project: str
    name: str


@dataclass(frozen=True, slots=True, kw_only=True)
class SealAnew:
    """Replace the seals of these secrets. One that was changed meanwhile keeps its own."""

    kind: Literal["seal_anew"] = "seal_anew"
    at: int = 0
    secrets: tuple[SealedSecret, ...]
    new_key: DataKey | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class KeepGiven:
    """Keep secret values that were given to a run or stood in a definition. Their names begin with SECRET_GIVEN.

    The name follows from the value, so one that is known already is only needed for longer.
    """

    kind: Literal["keep_given"] = "keep_given"
    at: int = 0
    owner: str
    secrets: tuple[SealedSecret, ...]
    new_key: DataKey | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ForgetGiven:
    """Forget such values by project and name, unless they were given again after `since`."""

    kind: Literal["forget_given"] = "forget_given"
    at: int = 0
    names: tuple[tuple[str, str], ...]
    since: int


class TextOf(StrEnum):
    """What has a stored text that may have been written with a secret in it."""

    RUN = "run"
    TASK = "task"
    ACTION = "action"
    SCHEDULE = "schedule"
    WEBHOOK = "webhook"
    AFTER = "after"


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredText:
    """A new text for one of them, found by its `key`, which nothing has any more once the text has changed."""

    of: TextOf
    key: tuple[str, ...]
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplaceTexts:
    """Replace stored texts that were written with secrets in them."""

    kind: Literal["replace_texts"] = "replace_texts"
    at: int = 0
    texts: tuple[StoredText, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ForgetLog:
    """Have every master remove the entries before this one from its log, since some have secrets in clear."""

    kind: Literal["forget_log"] = "forget_log"
    at: int = 0


SecretCommand = PutSecret | DeleteSecret | SealAnew | KeepGiven | ForgetGiven | ReplaceTexts | ForgetLog
