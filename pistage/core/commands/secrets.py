"""Raft commands for secrets.

The leader encrypts values before it proposes a command, so neither the Raft log nor the state contains plaintext.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

from pistage.core.field_versions import CreateKey, Since
from pistage.core.plans.secrets import DataKey, SealedSecret, SecretRule
from pistage.value import Frozen, Tagged


class PutSecret(Tagged, tag="put_secret", since=2):
    """Create or update a secret.

    The command is rejected unless `secret` has the next version number, and is encrypted with either `new_key` or a
    stored data key.

    A secret can be restricted to a repository or branch. If the name of that repository or branch may have been reused,
    its runs stop receiving the secret. Set `is_renewal` to let them receive the secret again.

    With a `create_key`, the command only creates. It is then also rejected if it would replace a value, or if a task
    would get two values for the secret. Repeating the command with the same key has no effect.
    """

    at: int = 0
    owner: str
    secret: SealedSecret
    rule: SecretRule
    new_key: DataKey | None = None
    is_renewal: Annotated[bool, Since(5)] = False
    keeps_value: Annotated[bool, Since(5)] = False  # only the rule changes
    create_key: CreateKey = ""


class DeleteSecret(Tagged, tag="delete_secret", since=2):
    """Delete a secret."""

    at: int = 0
    project: str
    name: str


class SealAnew(Tagged, tag="seal_anew", since=2):
    """Replace the ciphertexts of secrets after re-encryption. A secret that changed in the meantime is skipped."""

    at: int = 0
    secrets: tuple[SealedSecret, ...]
    new_key: DataKey | None = None


class KeepGiven(Tagged, tag="keep_given", since=3):
    """Store ad hoc secrets: values that were passed to a run or written inline in a pipeline file.

    Each secret's name starts with the prefix `SECRET_GIVEN`, and is derived from the value. Storing the same value
    again therefore only extends the lifetime of the existing secret.
    """

    at: int = 0
    owner: str
    secrets: tuple[SealedSecret, ...]
    new_key: DataKey | None = None


class ForgetGiven(Tagged, tag="forget_given", since=3):
    """Delete ad hoc secrets: values that were passed to a run or written inline in a pipeline file.

    The command `KeepGiven` stored these values. `names` lists them as (project, name) pairs. A value is retained if it
    was supplied again after the time `since`.
    """

    at: int = 0
    names: tuple[tuple[str, str], ...]
    since: int


class TextOf(StrEnum):
    """The kinds of records whose stored source text may contain a plaintext secret."""

    RUN = "run"
    TASK = "task"
    ACTION = "action"
    SCHEDULE = "schedule"
    WEBHOOK = "webhook"
    AFTER = "after"


class StoredText(Frozen):
    """A redacted replacement for a stored text, such as a pipeline file, that contained plaintext secrets.

    `of` is the kind of record that holds the original text, and `key` identifies that record. If the original has
    changed in the meantime, the key no longer matches.
    """

    of: TextOf
    key: tuple[str, ...]
    text: str


class ReplaceTexts(Tagged, tag="replace_texts", since=3):
    """Replace stored source text that contains plaintext secrets with a redacted version."""

    at: int = 0
    texts: tuple[StoredText, ...]


class ForgetLog(Tagged, tag="forget_log", since=3):
    """Make every master delete all earlier entries from its Raft log, because some contain plaintext secrets."""

    at: int = 0


class RecordRedacted(Tagged, tag="record_redacted", since=6):
    """Record that no run with an id below `before` has a plaintext registry password in its source or its tasks."""

    at: int = 0
    before: str


SecretCommand = (
    PutSecret | DeleteSecret | SealAnew | KeepGiven | ForgetGiven | ReplaceTexts | ForgetLog | RecordRedacted
)
