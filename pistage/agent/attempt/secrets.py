"""The secrets of an attempt: asked for when it begins, kept in memory alone, and gone with it."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError, FetchLogin, no_login
from pistage.agent.session.master_calls import MasterCalls
from pistage.core.plans.plan import FailureClass, Service, Step
from pistage.core.plans.secrets import SECRET_NAME, kept_passwords
from pistage.errors import Code, PistageError
from pistage.value import Frozen, field
from pistage.wire import Assign
from pistage.wire.secrets import (
    REGISTRY_LOGIN_PATH,
    SECRETS_OF_MANY_PATH,
    SECRETS_PATH,
    GivenSecrets,
    ManyGivenSecrets,
    ManySecretsRequest,
    RegistryLogin,
    RegistryLoginRequest,
    SecretsRequest,
)
from pistage.wire.stored_files import pack_fields, unpack_fields

_TOGETHER_S: Final = 0.05  # a request may take long, while Vault does not answer a master
_TOGETHER_MAX: Final = 100

#: Asks the masters for the values of all secrets that an attempt names. PistageError for a refusal.
FetchSecrets = Callable[[Assign], Awaitable[Mapping[str, str]]]


async def no_secrets(_: Assign) -> Mapping[str, str]:
    """For attempts whose steps name none."""
    return {}


def secret_fetcher(calls: MasterCalls, incarnation: str) -> FetchSecrets:
    """Asks the masters, as this process of the agent; one of these is for all of its attempts."""
    return _SecretCalls(calls, incarnation).fetch


class _SecretCalls:
    """Attempts that begin while a master is asked for others share the next request, which delays its loop less."""

    def __init__(self, calls: MasterCalls, incarnation: str) -> None:
        self._calls, self._incarnation = calls, incarnation
        self._answered = asyncio.Event()  # there is no request on its way
        self._answered.set()
        self._next: _Together | None = None

    async def fetch(self, assign: Assign) -> Mapping[str, str]:
        """The values of all secrets that an attempt names. PistageError for a refusal."""
        if (together := self._next) is not None and len(together.attempts) < _TOGETHER_MAX:
            together.attempts[assign.attempt_id] = assign.fence
            values = (await asyncio.shield(together.answer)).get(assign.attempt_id)
        else:
            values = await self._begin(assign)
        return await self._ask(assign) if values is None else values

    async def _begin(self, assign: Assign) -> Mapping[str, str] | None:
        """Collect attempts until the request before this one is answered, and ask for all of them."""
        together = self._next = _Together({assign.attempt_id: assign.fence})
        values: Mapping[str, Mapping[str, str]] = {}
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_TOGETHER_S):
                    await self._answered.wait()
            if self._next is together:
                self._next = None
            if len(together.attempts) > 1:
                values = await self._ask_together(together)
        finally:  # also if this attempt was stopped: then each of the others asks for itself
            if self._next is together:
                self._next = None
            together.answer.set_result(values)
        return values.get(assign.attempt_id)

    async def _ask_together(self, together: _Together) -> Mapping[str, Mapping[str, str]]:
        asked = pack_fields(ManySecretsRequest(attempts=together.attempts, incarnation=self._incarnation))
        try:
            with self._under_way():
                answer = await self._calls.ask("POST", SECRETS_OF_MANY_PATH, asked)
            return unpack_fields(ManyGivenSecrets, answer).values
        except PistageError:  # of a master of an earlier release
            return {}

    async def _ask(self, assign: Assign) -> Mapping[str, str]:
        asked = SecretsRequest(attempt_id=assign.attempt_id, fence=assign.fence, incarnation=self._incarnation)
        with self._under_way():
            return unpack_fields(GivenSecrets, await self._calls.ask("POST", SECRETS_PATH, pack_fields(asked))).values

    @contextmanager
    def _under_way(self) -> Iterator[None]:
        self._answered.clear()
        try:
            yield
        finally:
            self._answered.set()


class _Together(Frozen, kw_only=False):
    """Attempts with their fences, and the secrets of those that the masters gave some."""

    attempts: dict[str, int]
    answer: asyncio.Future[Mapping[str, Mapping[str, str]]] = field(
        default_factory=lambda: asyncio.get_running_loop().create_future()
    )


def login_fetcher(calls: MasterCalls, incarnation: str) -> FetchLogin:
    """Asks the masters for logins of registries, as this process of the agent."""

    async def fetch(assign: Assign, registry: str) -> RegistryLogin | None:
        asked = RegistryLoginRequest(
            attempt_id=assign.attempt_id, fence=assign.fence, incarnation=incarnation, registry=registry
        )
        try:
            return unpack_fields(RegistryLogin, await calls.ask("POST", REGISTRY_LOGIN_PATH, pack_fields(asked)))
        except PistageError as refusal:
            if refusal.code is Code.NOT_FOUND:
                return None
            raise

    return fetch


class AttemptSecrets:
    """The secrets that the steps of one attempt name, and the passwords that the masters keep for its images."""

    def __init__(self, assign: Assign, fetch: FetchSecrets, fetch_login: FetchLogin = no_login) -> None:
        self._assign, self._fetch, self._fetch_login = assign, fetch, fetch_login
        self.is_needed = any(assign.task.secret_uses()) or bool(kept_passwords(assign.task))
        self._values: Mapping[str, str] = {}

    @property
    def values(self) -> Collection[str]:
        """What must be masked."""
        return self._values.values()

    def title_of(self, value: str) -> str:
        """What people call the secret that has this value: by its name if they gave it one, else by its variable."""
        for use in self._assign.task.secret_uses():
            if self._values.get(use.name) == value:
                return f"'{use.name}'" if re.fullmatch(SECRET_NAME, use.name) else f"${use.variable}"
        return "the password of a registry"

    async def open(self) -> None:
        """Get the values. ExecutionError if the masters refuse them."""
        try:
            self._values = await self._fetch(self._assign)
        except PistageError as refusal:
            is_over = refusal.code is Code.STALE_FENCE
            raise ExecutionError(FailureClass.LOST if is_over else FailureClass.REFUSED, str(refusal)) from None

    async def login(self, assign: Assign, registry: str) -> RegistryLogin | None:
        """The login that the masters keep for a registry, or the password that has this name."""
        if registry in self._values:
            return RegistryLogin(username="", password=self._values[registry])
        return await self._fetch_login(assign, registry)

    def variables(self, step: Step | Service) -> dict[str, str]:
        """The secrets that the step gets as variables."""
        return self._of(step, is_file=False)

    def files(self, step: Step | Service) -> dict[str, str]:
        """The contents of files, by the variables that get their paths."""
        return self._of(step, is_file=True)

    def _of(self, step: Step | Service, *, is_file: bool) -> dict[str, str]:
        uses = [use for use in step.secrets if use.is_file is is_file]
        if any(use.name not in self._values for use in uses):
            raise ExecutionError(FailureClass.REFUSED, "the attempt was stopped before it got its secrets")
        return {use.variable: self._values[use.name] for use in uses}
