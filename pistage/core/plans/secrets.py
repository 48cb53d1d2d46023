"""Secrets as the state and plans know them: sealed values, and rules that say who may use them."""

from __future__ import annotations

import json
from collections.abc import Container, Iterator, Mapping
from typing import Annotated, Any, Final

from pistage.core import codec
from pistage.core.field_versions import Since
from pistage.core.plans.plan import Constraint, StepSecret, Task
from pistage.value import Frozen, Hidden

#: The names that people can give to secrets.
SECRET_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}"
#: How the names of secrets begin that belong to something else. Those of users have no colon.
SECRET_OF_WEBHOOK: Final = "webhook:"
SECRET_OF_RECEIVER: Final = "notice:"
SECRET_OF_FORGE: Final = "forge:"
SECRET_OF_REPOSITORY: Final = "repository:"
SECRET_OF_REGISTRY: Final = "registry:"
SECRET_OF_ISSUER: Final = "issuer:"  # a key that signs identity tokens
SECRET_GIVEN: Final = "given:"  # a value that was given to a run, or stood in a definition
#: The same for the password of a registry. No definition can have another given value in its place.
KEPT_PASSWORD: Final = SECRET_GIVEN + "password:"
#: What an identity token for an audience is called where steps name secrets; it is made when it is asked for.
ID_TOKEN: Final = "id_token:"


class SecretRule(Frozen):
    """Who may use a secret: steps of one of the registered `actions`, on agents that meet all constraints.

    Without `actions` those of every run of the project, but for runs that are marked untrusted. `source` says where its
    value is read when it is used, such as `vault:team/app#password`; "" if the value is sealed in the state. With
    `approved_by` only tasks get it that one of these people has approved.

    With `repositories` only runs of those get it that had these names when the rule was set: `repository_ids`. With
    patterns of `branches` or `tags` only their runs do.
    """

    actions: tuple[str, ...] = ()
    agents: tuple[Constraint, ...] = ()
    allows_untrusted: bool = False
    source: str = ""
    approved_by: Annotated[tuple[str, ...], Since(4)] = ()
    repositories: Annotated[tuple[str, ...], Since(4)] = ()
    repository_ids: tuple[str, ...] = ()
    branches: Annotated[tuple[str, ...], Since(4)] = ()
    tags: Annotated[tuple[str, ...], Since(4)] = ()


class DataKey(Frozen):
    """A key that seals secrets, sealed itself with the cluster key of this fingerprint."""

    id: str
    wrapped: str
    wrapped_by: str


class SealedSecret(Frozen):
    """A value that only the data key opens, for this name and version."""

    project: str
    name: str
    version: int
    data_key: str
    sealed: Hidden[str]


def kept_passwords(task: Task) -> tuple[str, ...]:
    """The names of the passwords of registries that the masters keep for a task."""
    return tuple(password for password in task.credentials() if password.startswith(KEPT_PASSWORD))


def secret_uses_of(task: Mapping[str, Any], late_values: str | None) -> list[StepSecret]:
    """The secrets in the JSON of a task, but for those of steps that an output or a value of the matrix skips."""
    late = zip(task.get("late") or (), json.loads(late_values or "[]"), strict=False)
    skipped = {one["at"] for one, reason in late if one["kind"] == "when" and reason}
    return [use for node in (task["body"], *(task.get("services") or ())) for use in secret_uses_in(node, skipped)]


def secret_uses_in(node: Mapping[str, Any], skipped: Container[str] = ()) -> Iterator[StepSecret]:
    """The secrets of all steps that may run, in the JSON of a task's body. To read all of it would take longer."""
    if node.get("skip_reason") is None and node.get("id") not in skipped:
        for use in node.get("secrets") or ():
            yield codec.from_plain(StepSecret, use)
    for child in node.get("children") or ():
        yield from secret_uses_in(child, skipped)
