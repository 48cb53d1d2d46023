"""The data model of secrets: encrypted values, data keys, and the access rules of bound secrets."""

from __future__ import annotations

import json
import re
from collections.abc import Container, Iterator, Mapping
from typing import Annotated, Any, Final

from pistage.core import codec
from pistage.core.field_versions import Since
from pistage.core.plans.plan import PROVIDER_TOKEN, Constraint, StepSecret, Task
from pistage.core.values.stable_unicode import mask_unassigned
from pistage.value import Frozen, Hidden

#: The pattern for the secret names that users can choose.
SECRET_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}"
#: Name prefixes of the secrets that belong to other objects. Users' secret names cannot contain a colon.
SECRET_OF_WEBHOOK: Final = "webhook:"
SECRET_OF_RECEIVER: Final = "notice:"
SECRET_OF_FORGE: Final = "forge:"
SECRET_OF_REPOSITORY: Final = "repository:"
SECRET_OF_REGISTRY: Final = "registry:"
SECRET_OF_ISSUER: Final = "issuer:"  # a key that signs identity tokens
SECRET_GIVEN: Final = "given:"  # a value that was supplied with a run or written in a pipeline file
#: The prefix of a registry password that was supplied with a run or written in a pipeline file. Passwords have their
#: own prefix, so that a pipeline file cannot use any other supplied secret as a password.
KEPT_PASSWORD: Final = SECRET_GIVEN + "password:"
#: Matches the name under which a secret input or a registry password is stored.
GIVEN_NAME: Final = re.compile(rf"(?:{KEPT_PASSWORD}|{SECRET_GIVEN})[0-9a-f]{{32}}")
#: The prefix of a login for pushing images, as in "push:ghcr.io". Its value is USER:PASSWORD. Only `build` steps get
#: such a secret.
PUSH_LOGIN: Final = "push:"
#: The prefix under which an identity token (OIDC) for an audience appears among a step's secrets. The token is created
#: on request.
ID_TOKEN: Final = "id_token:"
#: The secret that a step gets for `provider_token` if the Git provider cannot create tokens.
STORED_PROVIDER_TOKEN: Final = "provider-token"
#: The permissions that a provider token can have, by their names in GitHub's API.
TOKEN_PERMISSIONS: Final = (
    *("actions", "checks", "contents", "deployments", "discussions", "issues", "packages", "pages"),
    *("pull_requests", "security_events", "statuses"),
)


class SecretRule(Frozen):
    """The restrictions on which runs and steps may read a secret, and where the secret's value comes from.

    - `actions`: only steps of these registered actions get the secret. If empty, every run of the project does.
    - `agents`: the task's agent must satisfy all these label constraints.
    - `allows_untrusted`: untrusted runs get the secret too.
    - `source`: where the value is fetched at the time of use, such as `vault:team/app#password`, or "" if the value is
      stored encrypted in the state.
    - `approved_by`: the task must have been approved by one of these approvers.
    - `repositories`: only runs of these repositories get the secret. They are matched by `repository_ids`, which were
      resolved when the rule was set.
    - `branches` and `tags`: only runs of the refs that match these patterns get the secret.
    - `environments`: only deployments that meet the rule of one of these environments get the secret. They are matched
      by `environment_ids`, which were resolved when the rule was set.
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
    environments: Annotated[tuple[str, ...], Since(6)] = ()
    environment_ids: Annotated[tuple[str, ...], Since(6)] = ()

    @property
    def needs_repository(self) -> bool:
        """Return whether only runs of certain repositories get the secret, by its own rule or an environment's."""
        return bool(self.repositories or self.environments)


class DataKey(Frozen):
    """A key that encrypts secrets. It is itself encrypted with the cluster key whose fingerprint is `wrapped_by`."""

    id: str
    wrapped: str
    wrapped_by: str


class SealedSecret(Frozen):
    """The encrypted value of one version of a secret.

    Decryption needs the key that `data_key` identifies. The ciphertext is also tied to the secret's name and version,
    so it cannot be decrypted as another secret or version.
    """

    project: str
    name: str
    version: int
    data_key: str
    sealed: Hidden[str]


def stored_name_of(name: str) -> str:
    """Return the name of the stored secret that can serve a step's request for the secret `name`.

    A request for a Git provider's token, such as "provider_token:contents=write", gives `STORED_PROVIDER_TOKEN`.
    """
    return STORED_PROVIDER_TOKEN if name.startswith(PROVIDER_TOKEN) else name


def name_of_value(key: str) -> str:
    """Return the name of the secret that has a value under the storage key `key`, which is NAME or NAME#NUMBER."""
    number = re.search(r"#\d+$", mask_unassigned(key))
    return key if number is None else key[: number.start()] + key[number.end() :]


def permissions_in(name: str) -> dict[str, str]:
    """Return the access level for each permission in the name of a requested provider token.

    For example, "provider_token:contents=write,issues=read" gives {"contents": "write", "issues": "read"}.
    """
    return dict(one.split("=") for one in name.removeprefix(PROVIDER_TOKEN).split(","))


def stored_password_names(task: Task) -> tuple[str, ...]:
    """Return the names of the secrets that hold the task's registry passwords.

    A password that the masters store as a secret appears in the plan as that secret's name.
    """
    return tuple(password for password in task.credentials() if password.startswith(KEPT_PASSWORD))


def secret_uses_of(task: Mapping[str, Any], late_values: str | None) -> list[StepSecret]:
    """Return the secrets that a task's steps and services request, read from the task's JSON.

    Steps whose `when` condition turned out false during the run are left out. The results of these conditions come from
    `late_values`, the JSON list of the values of the task's runtime expressions.
    """
    late = zip(task.get("late") or (), json.loads(late_values or "[]"), strict=False)
    skipped = set()
    for expression, value in late:
        # A condition's value is empty if the step runs, and is otherwise the reason for skipping the step `at`.
        if expression["kind"] == "when" and value:
            skipped.add(expression["at"])
    services = task.get("services") or ()
    return [use for node in (task["body"], *services) for use in secret_uses_in(node, skipped)]


def secret_uses_in(node: Mapping[str, Any], skipped: Container[str] = ()) -> Iterator[StepSecret]:
    """Yield each request for a secret in `node`, the JSON of a step or group of steps.

    Steps that the plan skips, or whose id is in `skipped`, are left out. The JSON is read directly because that is
    faster than decoding the whole task.
    """
    if node.get("skip_reason") is None and node.get("id") not in skipped:
        for use in node.get("secrets") or ():
            yield codec.from_plain(StepSecret, use)
    for child in node.get("children") or ():
        yield from secret_uses_in(child, skipped)
