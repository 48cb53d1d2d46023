"""Requests an attempt's secrets as an agent does."""

from typing import Any

from pistage import wire
from pistage.core.features import Feature
from pistage.wire.secrets import (
    SECRETS_PATH,
    GivenSecrets,
    SecretsRequest,
)
from pistage.wire.stored_files import pack_fields, unpack_fields
from tests.support.master.fakes import Api

RELEASE = "name: Release\nimage: busybox\nrun: x\nretry: 0\nsecrets: {TOKEN: token}\n"
FEATURES = {"features": tuple(Feature), "labels": {"zone": "prod"}}


async def asked(api: Api, assign: wire.Assign, **other: Any) -> dict[str, str] | str:
    """Return the secrets of an attempt, or the error code of the rejection."""
    given = {"attempt_id": assign.attempt_id, "fence": assign.fence, "incarnation": "i1"} | other
    async with api.session.post(api.url + SECRETS_PATH, data=pack_fields(SecretsRequest(**given))) as answer:
        if answer.status != 200:
            return str((await answer.json())["code"])
        return dict(unpack_fields(GivenSecrets, await answer.read()).values)
