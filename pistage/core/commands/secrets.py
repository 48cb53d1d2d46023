"""Commands about secrets. The leader seals values before it proposes, so that no log and no state has them in clear."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

from pistage.core.field_versions import Since
from pistage.core.plans.secrets import DataKey, SealedSecret, SecretRule
from pistage.value import Frozen, Tagged


class PutSecret(Tagged, tag="put_secret", since=2):
    """Set a secret. Refused unless its version is the next one, and `new_key` or a known key seals it.

    One that `is_renewal` ends the suspensions of its bindings.
    """

    at: int = 0
    owner: str
    secret: SealedSecret
    rule: SecretRule
    new_key: DataKey | None = None
    is_renewal: Annotated[bool, Since(5)] = False
    keeps_value: Annotated[bool, Since(5)] = False  # only the rule changes


class DeleteSecret(Tagged, tag="delete_secret", since=2):
    """Delete a secret."""

    at: int = 0
    project: str
    name: str


class SealAnew(Tagged, tag="seal_anew", since=2):
    """Replace the seals of these secrets. One that was changed meanwhile keeps its own."""

    at: int = 0
    secrets: tuple[SealedSecret, ...]
    new_key: DataKey | None = None


class KeepGiven(Tagged, tag="keep_given", since=3):
    """Keep secret values that were given to a run or stood in a definition. Their names begin with SECRET_GIVEN.

    The name follows from the value, so one that is known already is only needed for longer.
    """

    at: int = 0
    owner: str
    secrets: tuple[SealedSecret, ...]
    new_key: DataKey | None = None


class ForgetGiven(Tagged, tag="forget_given", since=3):
    """Forget such values by project and name, unless they were given again after `since`."""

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


class StoredText(Frozen):
    """A new text for one of them, found by its `key`, which nothing has any more once the text has changed."""

    of: TextOf
    key: tuple[str, ...]
    text: str


class ReplaceTexts(Tagged, tag="replace_texts", since=3):
    """Replace stored texts that were written with secrets in them."""

    at: int = 0
    texts: tuple[StoredText, ...]


class ForgetLog(Tagged, tag="forget_log", since=3):
    """Have every master remove the entries before this one from its log, since some have secrets in clear."""

    at: int = 0


SecretCommand = PutSecret | DeleteSecret | SealAnew | KeepGiven | ForgetGiven | ReplaceTexts | ForgetLog
