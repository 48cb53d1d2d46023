"""An attempt's secrets: fetched from the masters when it starts, held only in memory, and discarded with it."""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import ExecutionError, FetchLogin, ProviderOutageError, no_login
from pistage.agent.session.master_calls import MasterCalls
from pistage.background import wait_at_most
from pistage.core.plans.plan import PROVIDER_TOKEN, FailureClass, Service, Step
from pistage.core.plans.secrets import ID_TOKEN, SECRET_NAME, stored_password_names
from pistage.core.reasons import problem_text
from pistage.errors import Code, PistageError
from pistage.value import Frozen, field
from pistage.wire import Assign
from pistage.wire.git import PROVIDER_OUTAGE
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

# Longest time to collect a batch while the previous request is pending, for example on a slow Vault.
_BATCH_WAIT_S: Final = 0.05
_TOKENS = "provider tokens"  # journal key: digests of the access tokens for the Git provider that the steps got
_BATCH_ATTEMPTS_MAX: Final = 100
_OUTAGE_PAUSE_S: Final = 5.0

#: Fetches the values of all secrets that an attempt uses. Raises PistageError if the masters deny them.
FetchSecrets = Callable[[Assign], Awaitable[Mapping[str, str]]]


async def no_secrets(_: Assign) -> Mapping[str, str]:
    """Return no secrets. This is the default `FetchSecrets`, for attempts whose steps use none."""
    return {}


def secret_fetcher(calls: MasterCalls, incarnation: str) -> FetchSecrets:
    """Return a function that fetches secrets from the masters. All attempts of an agent process share that function.

    `incarnation` identifies this agent process to the masters.
    """
    return _SecretCalls(calls, incarnation).fetch


class _SecretCalls:
    """Fetches secrets from the masters in batches.

    Attempts that start while a request is in flight share the next request, which reduces the load on the master's
    event loop.
    """

    def __init__(self, calls: MasterCalls, incarnation: str) -> None:
        self._calls = calls
        self._incarnation = incarnation
        self._answered = asyncio.Event()  # set while no request is in flight
        self._answered.set()
        self._open_batch: _Together | None = None  # the batch that attempts can still join

    async def fetch(self, assign: Assign) -> Mapping[str, str]:
        """Return the values of all secrets that an attempt uses. Raises PistageError if the masters deny them."""
        batch = self._open_batch
        if batch is not None and len(batch.attempts) < _BATCH_ATTEMPTS_MAX:
            batch.attempts[assign.attempt_id] = assign.fence
            values = (await asyncio.shield(batch.answer)).get(assign.attempt_id)
        else:
            values = await self._lead_batch(assign)
        if values is None:  # the batch did not deliver this attempt's secrets
            return await self._ask(assign)
        return values

    async def _lead_batch(self, assign: Assign) -> Mapping[str, str] | None:
        """Start a batch request for secrets, and return the secrets of the attempt `assign`.

        Other attempts can join the batch until the previous request completes or a short timeout passes. If none joins,
        no batch request is sent. Return None if the caller must request the secrets of `assign` separately.
        """
        batch = self._open_batch = _Together({assign.attempt_id: assign.fence})
        values: Mapping[str, Mapping[str, str]] = {}
        try:
            await wait_at_most(self._answered, _BATCH_WAIT_S)
            self._close_to_joiners(batch)
            if len(batch.attempts) > 1:
                values = await self._ask_for_batch(batch)
        finally:  # if this attempt was stopped, the others send their own requests
            self._close_to_joiners(batch)
            batch.answer.set_result(values)
        return values.get(assign.attempt_id)

    def _close_to_joiners(self, batch: _Together) -> None:
        if self._open_batch is batch:  # a full batch may already have been replaced by a newer one
            self._open_batch = None

    async def _ask_for_batch(self, batch: _Together) -> Mapping[str, Mapping[str, str]]:
        request = pack_fields(ManySecretsRequest(attempts=batch.attempts, incarnation=self._incarnation))
        try:
            with self._request_in_flight():
                answer = await self._calls.ask("POST", SECRETS_OF_MANY_PATH, request)
            return unpack_fields(ManyGivenSecrets, answer).values
        except PistageError:  # older masters have no batch route
            return {}

    async def _ask(self, assign: Assign) -> Mapping[str, str]:
        request = SecretsRequest(attempt_id=assign.attempt_id, fence=assign.fence, incarnation=self._incarnation)
        with self._request_in_flight():
            answer = await self._calls.ask("POST", SECRETS_PATH, pack_fields(request), outlasts_outage=False)
        return unpack_fields(GivenSecrets, answer).values

    @contextmanager
    def _request_in_flight(self) -> Iterator[None]:
        self._answered.clear()
        try:
            yield
        finally:
            self._answered.set()


class _Together(Frozen, kw_only=False):
    """A batch of attempts whose secrets are fetched from the masters in one request.

    `attempts` maps each attempt id to its fencing token, a number by which the masters recognize outdated attempts. The
    future `answer` receives the granted secrets, keyed by attempt id.
    """

    attempts: dict[str, int]
    answer: asyncio.Future[Mapping[str, Mapping[str, str]]] = field(
        default_factory=lambda: asyncio.get_running_loop().create_future()
    )


def login_fetcher(calls: MasterCalls, incarnation: str) -> FetchLogin:
    """Return a function that fetches registry credentials from the masters on behalf of this agent process."""

    async def fetch(assign: Assign, registry: str) -> RegistryLogin | None:
        request = RegistryLoginRequest(
            attempt_id=assign.attempt_id, fence=assign.fence, incarnation=incarnation, registry=registry
        )
        try:
            return unpack_fields(RegistryLogin, await calls.ask("POST", REGISTRY_LOGIN_PATH, pack_fields(request)))
        except PistageError as refusal:
            if refusal.code is Code.NOT_FOUND:
                return None
            raise

    return fetch


class AttemptSecrets:
    """The secrets that one attempt's steps use, and the registry passwords that the masters store for its images.

    `of_agent` are the passwords in the agent's default variables.
    """

    def __init__(
        self, assign: Assign, fetch: FetchSecrets, fetch_login: FetchLogin = no_login, of_agent: Collection[str] = ()
    ) -> None:
        self._of_agent = of_agent
        self._assign = assign
        self._fetch = fetch
        self._fetch_login = fetch_login
        self.is_needed = any(assign.task.secret_uses()) or bool(stored_password_names(assign.task))
        self._values: Mapping[str, str] = {}
        self.problem = ""  # set if the masters deny a request with an error that tells the user how to fix it

    @property
    def values(self) -> Collection[str]:
        """Return the secret values, all of which must be masked."""
        return (*self._values.values(), *self._of_agent)

    @property
    def fingerprint(self) -> str:
        """Return a digest that changes with any secret's value. It must stay in memory, because it has no salt."""
        # These tokens have new values in every attempt, so a placeholder stands in for them.
        tokens = (PROVIDER_TOKEN, ID_TOKEN)
        inputs = [(name, True if name.startswith(tokens) else value) for name, value in sorted(self._values.items())]
        return hashlib.sha256(ascii(inputs).encode()).hexdigest()

    def title_of(self, value: str) -> str:
        """Return a label by which error messages can refer to a secret without revealing its `value`.

        The label is the secret's name, or the name of the environment variable for an unnamed secret. A value that
        matches none of the task's secrets is a password of the agent or of a registry, or was added by a step.
        """
        for use in self._assign.task.secret_uses():
            if self._values.get(use.name) == value:
                return f"'{use.name}'" if re.fullmatch(SECRET_NAME, use.name) else f"${use.variable}"
        if value in self._of_agent:
            return "a password of the agent"
        is_of_registry = value in self._assign.masks or value in self._values.values()
        return "the password of a registry" if is_of_registry else "a value of ::add-mask::"

    async def open(self, *, outlasts_outage: bool = False) -> None:
        """Fetch the secret values. Raises ExecutionError if the masters deny them.

        During an outage of the Git provider, raises ProviderOutageError, or keeps asking with `outlasts_outage`.
        """
        while True:
            try:
                self._values = await self._fetch(self._assign)
                return
            except PistageError as refusal:
                if not refusal.details.get(PROVIDER_OUTAGE):
                    self.problem = problem_text(refusal)
                    is_superseded = refusal.code is Code.STALE_FENCE
                    raise ExecutionError(
                        FailureClass.LOST if is_superseded else FailureClass.REFUSED, str(refusal)
                    ) from None
                if not outlasts_outage:
                    raise ProviderOutageError(str(refusal)) from None
            await asyncio.sleep(_OUTAGE_PAUSE_S)

    def check_tokens(self, entry: JournalEntry, *, has_begun: bool) -> None:
        """Make sure that the steps' access tokens for the Git provider stay the same across an agent restart.

        Before the first step (`has_begun` is false), record digests of the tokens in the journal. Once steps have
        begun, raise ExecutionError if the tokens that were just fetched differ from the recorded ones.

        They can differ because a restarted agent fetches the secrets again, and a different master creates a new token.
        The running steps would still use the old token, which stays valid but could no longer be masked in their logs.
        """
        tokens = sorted(value for name, value in self._values.items() if name.startswith(PROVIDER_TOKEN))
        digests = [hashlib.sha256(token.encode()).hexdigest()[:16] for token in tokens]
        if not digests:
            return
        if not has_begun:
            entry.write(_TOKENS, digests)
            return
        recorded_digests = list(entry.read(_TOKENS) or ())
        if recorded_digests != digests:
            reason = "the agent restarted without the provider token of the steps, so their logs cannot be masked"
            raise ExecutionError(FailureClass.LOST, reason)

    async def login(self, assign: Assign, registry: str) -> RegistryLogin | None:
        """Fetch the credentials for pulling images from `registry`. Return None if the masters have none.

        `registry` may also be the name of a secret that the attempt uses. In that case no request is made, and the
        secret's value is returned as the password.
        """
        if registry in self._values:
            return RegistryLogin(username="", password=self._values[registry])
        try:
            return await self._fetch_login(assign, registry)
        except PistageError as refusal:
            self.problem = problem_text(refusal)
            raise

    def variables(self, step: Step | Service) -> dict[str, str]:
        """Return the secrets that the step receives as environment variables."""
        return self._of(step, is_file=False)

    def files(self, step: Step | Service) -> dict[str, str]:
        """Return the contents of the step's secret files, keyed by the variable that receives each file's path."""
        return self._of(step, is_file=True)

    def _of(self, step: Step | Service, *, is_file: bool) -> dict[str, str]:
        uses = [use for use in step.secrets if use.is_file is is_file]
        if any(use.name not in self._values for use in uses):
            raise ExecutionError(FailureClass.REFUSED, "the attempt was stopped before it got its secrets")
        return {use.variable: self._values[use.name] for use in uses}
