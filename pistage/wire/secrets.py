"""How an agent asks for secrets of an attempt. They are in these answers alone: an assignment is written to disk."""

from __future__ import annotations

from collections.abc import Mapping

from pistage.value import Frozen, Hidden

SECRETS_PATH = "/agent/v1/secrets"
SECRETS_OF_MANY_PATH = "/agent/v1/secrets/many"
REGISTRY_LOGIN_PATH = "/agent/v1/registries"


class SecretsRequest(Frozen):
    """The attempt that is about to begin, and the process of the agent that has it."""

    attempt_id: str
    fence: int
    incarnation: str


class GivenSecrets(Frozen):
    """The values of all secrets that the steps of the attempt name."""

    values: Hidden[Mapping[str, str]]


class ManySecretsRequest(Frozen):
    """Attempts that begin at one time, with their fences, and the process of the agent that has them."""

    attempts: Mapping[str, int]
    incarnation: str


class ManyGivenSecrets(Frozen):
    """The values by attempt and name. For an attempt that is not in it the agent asks alone: it is told the reason."""

    values: Hidden[Mapping[str, Mapping[str, str]]]


class RegistryLoginRequest(Frozen):
    """The attempt for which an image is pulled from a registry, and the process of the agent that has it."""

    attempt_id: str
    fence: int
    incarnation: str
    registry: str


class RegistryLogin(Frozen):
    """The login of a registry."""

    username: str
    password: Hidden[str]
