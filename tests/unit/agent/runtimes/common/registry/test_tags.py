"""Tests that a failed tag lookup does not reveal the registry's password."""

import asyncio
from base64 import b64encode
from collections.abc import Callable

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.registry.tags import ResolvedTag, TagResolver
from pistage.core.plans.plan import RegistryAuth
from pistage.core.runtimes import PullPolicy

LOGINS = (RegistryAuth(username="ann", password="first-s3cret"), RegistryAuth(username="bob", password="other-s3cret"))


class EchoingRegistry:
    is_remote, untraced = False, ()

    async def find_local(self, name: str) -> str:
        return ""

    async def look_up(self, name: str, auth: RegistryAuth, local: str, on_answer: Callable[[], None]) -> str:
        raise RegistryError(f"rejected {auth.password} in Basic {encoded(auth)}", status=401)


def encoded(auth: RegistryAuth) -> str:
    return b64encode(f"{auth.username}:{auth.password}".encode()).decode()


async def resolve(resolver: TagResolver, auth: RegistryAuth, policy: PullPolicy | None) -> ResolvedTag:
    async def find_auth() -> RegistryAuth:
        return auth

    return await resolver.resolve("registry.test/app:1", policy, find_auth, looks_up_missing=True)


async def test_each_password_is_masked_in_the_note_and_in_the_error() -> None:
    resolver = TagResolver(EchoingRegistry())
    for auth in LOGINS:
        async with asyncio.TaskGroup() as resolver.background:
            note = (await resolve(resolver, auth, None)).problem
        with pytest.raises(ExecutionError) as error:
            await resolve(resolver, auth, PullPolicy.ALWAYS)
        for text in (note, str(error.value)):
            assert "rejected" in text and auth.password not in text and encoded(auth)[:16] not in text
