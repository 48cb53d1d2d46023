"""Resolves image tags for all runtimes: applies the pull policy, limits the wait, and remembers registry outages.

The result is a pin, which is an immutable reference: `NAME@DIGEST`, or the id of an image that is not from a registry.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from http import HTTPStatus
from typing import Final, Protocol, runtime_checkable

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.registry.logins import mask_password
from pistage.background import start_in_group
from pistage.core.plans.builds import built_digest
from pistage.core.plans.plan import FailureClass, RegistryAuth
from pistage.core.plans.registries import digest_in, registry_of
from pistage.core.runtimes import PullPolicy
from pistage.value import Frozen

# How long a task waits for a registry. It is just under 2 s, so that an outage delays the task by at most 2 s in total.
_ANSWER_S: Final = 1.9
_OUTAGE_S: Final = 60.0  # the longest time for which a registry is not asked again after a failure
_SLOW_ANSWER_S: Final = 30.0  # how long a lookup continues after its task has stopped waiting

#: Returns the credentials for a registry request, or None if there are none.
FindAuth = Callable[[], Awaitable[RegistryAuth | None]]


class ImageSource(Protocol):
    """A runtime's access to local images and to their registries.

    Methods raise ExecutionError unless noted otherwise.
    """

    #: Whether other machines pull and store the images, so that the agent cannot see which are present.
    is_remote: bool
    #: The image names whose local copy is not known to come from a registry. They are pinned by image id until
    #: `look_up` finds their digest.
    untraced: Container[str]

    async def find_local(self, name: str) -> str:
        """Return an immutable reference (a digest or an image id) to the local copy of an image, or "" if there is
        none.
        """

    async def look_up(self, name: str, auth: RegistryAuth | None, local: str, on_answer: Callable[[], None]) -> str:
        """Ask the registry which image `name` currently refers to, and return an immutable reference.

        `local` is the reference of the local copy, if any. If the tag has moved, an implementation must call
        `on_answer` before downloading anything. The caller then stops applying the lookup timeout, which is not meant
        for downloads. Raises RegistryError if the registry provides no digest.
        """


class ResolvedTag(Frozen):
    """The result of resolving an image tag.

    `pin` is an immutable reference to the image, or "" if the image still has to be pulled by name. `problem` explains
    why the registry returned no digest.
    """

    pin: str
    problem: str = ""


class _Outage(Frozen):
    """A period in which a registry is not asked, because a request has failed."""

    ends_s: float  # monotonic
    reason: str


class _LateAnswer(Frozen):
    """A registry's answer, saved for later tasks in case the task that asked has stopped waiting."""

    local: str  # the pin of the local copy at the time of the lookup
    pin: str


class TagResolver:
    """Resolves image names, such as `alpine:3`, to immutable references (digests or image ids).

    `default` is the agent's default pull policy. Before the first use, the caller must assign an `asyncio.TaskGroup` to
    the attribute `background`.
    """

    background: asyncio.TaskGroup

    def __init__(self, source: ImageSource, default: str | None = None) -> None:
        self.source = source
        self.default = None if default is None else PullPolicy(default)
        self._outages: dict[str, _Outage] = {}  # by registry
        self._late_answers: dict[str, _LateAnswer] = {}  # by image name

    async def resolve(
        self, name: str, policy: PullPolicy | None, find_auth: FindAuth, *, looks_up_missing: bool
    ) -> ResolvedTag:
        """Decide which exact image a task gets for the image `name`, according to the pull `policy`.

        - `missing` and `never` use the local copy without a lookup.
        - `always` requires the registry's answer, unless other machines pull the images.
        - Without a policy, the registry is asked whether the tag now refers to a newer image. If the registry does not
          answer, the local copy is used.

        An image without a local copy is looked up only if `looks_up_missing` is true.

        Raises ExecutionError if the policy is `always` and the registry lookup fails.
        """
        if built_digest(name):  # the image was built by a pipeline, and is in no registry
            return ResolvedTag(pin=await self.source.find_local(name))
        if policy in {PullPolicy.MISSING, PullPolicy.NEVER}:
            return ResolvedTag(pin="" if self.source.is_remote else await self.source.find_local(name))
        local = await self.source.find_local(name)
        if not local and not looks_up_missing:
            return ResolvedTag(pin="")
        if policy is not None:  # the only one left is `always`
            return await self._resolve_always(name, find_auth, local)
        if self._needs_no_lookup(name, local):
            return ResolvedTag(pin=local)
        return await self._look_up_or_fall_back(name, find_auth, local, fallback=local)

    async def check(self, name: str, find_auth: FindAuth) -> str:
        """Return the registry's pin for `name`, for a task that may not fall back to an unchecked copy.

        This asks even during an outage, and gives a slow registry time. An untraced copy whose digest the registry
        lacks was built locally, so its own pin is returned. Raises RegistryError if the registry provides no digest.
        """
        local = await self.source.find_local(name)
        auth = await find_auth()
        pin_or_error = await self._look_up_in_background(name, auth, local, asyncio.Event())
        match pin_or_error:
            case str():
                return pin_or_error
            case TimeoutError():
                raise RegistryError(f"{registry_of(name)} did not answer within {_SLOW_ANSWER_S:g} s")
            case RegistryError(status=HTTPStatus.NOT_FOUND) if name in self.source.untraced:
                return local
            case RegistryError():
                raise RegistryError(mask_password(str(pin_or_error), auth), status=pin_or_error.status)
            case _:
                raise pin_or_error

    def _needs_no_lookup(self, name: str, local: str) -> bool:
        """Return whether no registry can have a newer image: `name` has a digest, or the image is only local."""
        if digest_in(name):
            return True
        is_pinned_by_id = bool(local) and not digest_in(local)
        return is_pinned_by_id and name not in self.source.untraced

    async def _resolve_always(self, name: str, find_auth: FindAuth, local: str) -> ResolvedTag:
        """Resolve `name` for the policy `always`, which never falls back to the local copy."""
        if self.source.is_remote:  # the machine that pulls may reach the registry even if the agent does not
            return await self._look_up_or_fall_back(name, find_auth, local, fallback="")
        # `look_up` may return an untraced copy if it was built locally. `always` needs the registry's image instead.
        traced_local = "" if name in self.source.untraced else local
        auth = await find_auth()
        try:
            return ResolvedTag(pin=await self.source.look_up(name, auth, traced_local, lambda: None))
        except RegistryError as error:
            reason = f"image {name} could not be pulled (pull: always): {mask_password(str(error), auth)}"
            raise ExecutionError(FailureClass.PULL, reason) from None

    async def _look_up_or_fall_back(self, name: str, find_auth: FindAuth, local: str, *, fallback: str) -> ResolvedTag:
        """Ask the registry for a pin. Return `fallback` with the problem if it fails, is slow, or has an outage."""
        registry = registry_of(name)
        late_answer = self._late_answers.get(name)
        if fallback and late_answer is not None and late_answer.local == fallback:
            fallback = late_answer.pin
        self._forget_past_outages()
        if registry in self._outages:
            return ResolvedTag(pin=fallback, problem=self._outages[registry].reason)
        auth = await find_auth()
        started_s = time.monotonic()
        try:
            pin = await self._look_up_with_short_wait(name, auth, local)
        except TimeoutError:
            self._start_outage(registry, _OUTAGE_S)
            return ResolvedTag(pin=fallback, problem=f"{registry} did not answer within 2 s")
        except RegistryError as error:
            problem = mask_password(str(error), auth)
            if pause_s := _pause_after(error.status, time.monotonic() - started_s):
                self._start_outage(registry, pause_s)
            return ResolvedTag(pin=fallback, problem=problem)
        self._late_answers.pop(name, None)  # this answer came in time
        return ResolvedTag(pin=pin)

    def _start_outage(self, registry: str, duration_s: float) -> None:
        # Other tasks get this generic reason, because the real message may name another project's image.
        reason = f"{registry} was just unavailable or rate-limited"
        self._outages[registry] = _Outage(ends_s=time.monotonic() + duration_s, reason=reason)

    def _forget_past_outages(self) -> None:
        self._outages = {
            registry: outage for registry, outage in self._outages.items() if outage.ends_s > time.monotonic()
        }

    async def _look_up_with_short_wait(self, name: str, auth: RegistryAuth | None, local: str) -> str:
        """Return the registry's pin, or raise the error of the lookup.

        Raise TimeoutError if the registry does not answer within `_ANSWER_S`. The lookup then continues in the
        background, because otherwise an image from a slow registry would never be updated.
        """
        answered = asyncio.Event()
        lookup = start_in_group(self.background, self._look_up_in_background(name, auth, local, answered))
        with suppress(TimeoutError):
            await asyncio.wait_for(answered.wait(), _ANSWER_S)
        if not answered.is_set():
            raise TimeoutError
        pin_or_error = await lookup  # this may include a download
        if isinstance(pin_or_error, Exception):
            raise pin_or_error
        return pin_or_error

    async def _look_up_in_background(
        self, name: str, auth: RegistryAuth | None, local: str, answered: asyncio.Event
    ) -> str | Exception:
        """Return the registry's pin, and save it. Return any error, since raising it would cancel the task group."""

        def on_answer() -> None:
            if not deadline.expired():
                deadline.reschedule(None)  # a download may follow, to which the timeout does not apply
            answered.set()

        try:
            async with asyncio.timeout(_SLOW_ANSWER_S) as deadline:
                pin = await self.source.look_up(name, auth, local, on_answer)
        except Exception as error:
            return error
        finally:
            answered.set()
        self._late_answers[name] = _LateAnswer(local=local, pin=pin)
        return pin


@runtime_checkable
class ResolvingRuntime(Protocol):
    """A runtime that uses container images, and can resolve their tags."""

    def tag_resolver(self) -> TagResolver:
        """Return the runtime's tag resolver. Raises ExecutionError if the runtime is not open yet."""


def is_outage(status: int) -> bool:
    """Return whether a request that failed with this HTTP status, or with 0 for none, may succeed after a wait."""
    is_about_image = HTTPStatus.BAD_REQUEST <= status < HTTPStatus.INTERNAL_SERVER_ERROR
    return status in {HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.REQUEST_TIMEOUT} or not is_about_image


def _pause_after(status: int, spent_s: float) -> float:
    """Return how many seconds to back off from tag lookups in a registry after a failed request.

    HTTP 429 (rate limit) gets the longest backoff, and other 4xx statuses get none. For any other failure, the backoff
    grows with `spent_s`, the duration of the request. A registry that fails fast during a restart is therefore retried
    soon.
    """
    if status == HTTPStatus.TOO_MANY_REQUESTS:
        return _OUTAGE_S
    return _OUTAGE_S * min(1.0, spent_s / _ANSWER_S) if is_outage(status) else 0.0
