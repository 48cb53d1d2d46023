"""The messages with which an agent fetches an attempt's secrets and registry credentials.

Secret values are sent only in these responses, never in an assignment, because assignments are written to disk.

An attempt is one execution of a task. In a request, `fence` is the attempt's fencing token, which shows that the
assignment is still current. `incarnation` identifies the agent's process.
"""

from __future__ import annotations

from collections.abc import Mapping

from pistage.value import Frozen, Hidden

SECRETS_PATH = "/agent/v1/secrets"
SECRETS_OF_MANY_PATH = "/agent/v1/secrets/many"
REGISTRY_LOGIN_PATH = "/agent/v1/registries"


class SecretsRequest(Frozen):
    """A request for the secrets of an attempt that is about to start, from the agent process that runs it."""

    attempt_id: str
    fence: int
    incarnation: str


class GivenSecrets(Frozen):
    """The response to `SecretsRequest`, with the values of all secrets that the attempt's steps reference."""

    values: Hidden[Mapping[str, str]]


class ManySecretsRequest(Frozen):
    """An agent's request for the secrets of several attempts that start at the same time.

    `attempts` maps each attempt id to its fencing token, the number that shows that the assignment is still current.
    """

    attempts: Mapping[str, int]
    incarnation: str


class ManyGivenSecrets(Frozen):
    """The secrets of several attempts, which a master returns for an agent's `ManySecretsRequest`.

    Values are keyed by attempt id, then by secret name.

    If an attempt is missing from the response, the agent requests its secrets separately to learn the reason.
    """

    values: Hidden[Mapping[str, Mapping[str, str]]]


class RegistryLoginRequest(Frozen):
    """An agent's request for the container registry credentials that a task attempt needs to pull an image.

    For a push, `registry` is the name of the secret that holds the login: `PUSH_LOGIN`, then the host.
    """

    attempt_id: str
    fence: int
    incarnation: str
    registry: str


class RegistryLogin(Frozen):
    """The credentials for a container registry."""

    username: str
    password: Hidden[str]
