"""Pins each image name once per attempt, so that all its steps and all jobs of its matrix get the same image."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from pistage.agent.runtimes.common.contract import AttemptNotes, ExecutionError, FetchLogin
from pistage.agent.runtimes.common.pulls import AttemptPulls
from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.registry.logins import AttemptLogins
from pistage.agent.runtimes.common.registry.tags import FindAuth, TagResolver, is_outage
from pistage.core.backoff import BackoffDelay
from pistage.core.plans.build_storage import STORED
from pistage.core.plans.builds import built_digest, built_owner
from pistage.core.plans.plan import FailureClass, RegistryAuth, Service, Task
from pistage.core.plans.registries import digest_in, policies_of, with_digest
from pistage.core.runtimes import PullPolicy
from pistage.wire import Assign

log = logging.getLogger(__name__)

#: The journal key prefix for an image name. The value is the immutable reference that the name is pinned to, or "" if a
#: Kubernetes node resolves the name.
PIN: Final = "image:"
_REGISTRY_WAIT_S: Final = 1800.0  # how long a deployment waits for a registry, unless its timeout ends first


class AttemptTags:
    """Chooses one exact image version for each image name in an attempt, in case a tag moves.

    The choices ("pins") are stored in the journal, so that a restarted agent uses the same images. A pin is a
    reference with a digest, such as `alpine@sha256:…`, or the id of a local image that has no such reference.

    `notebook` reads and writes the attempt's journal. `policies` has each image's pull policy, or None if neither the
    task nor the agent sets one.

    `pulls` reports to users: its `remark` adds a warning to the run, and its `add_note` shows a message with the next
    step that starts.
    """

    def __init__(self, resolver: TagResolver, assign: Assign, notebook: AttemptNotes, fetch_login: FetchLogin) -> None:
        self._resolver = resolver
        self._assign = assign
        self._notes = notebook
        self._fetch_login = fetch_login
        self.policies = policies_of(assign.task, resolver.default)
        self.pulls = AttemptPulls()
        self._pins: dict[str, str] = {}
        for name in self.policies:
            if (pin := self._notes.read(PIN + name)) is not None:
                self._pins[name] = pin
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        #: Why the task, a deployment, could not check one of its tags. It must then start no container.
        self.failed_check: ExecutionError | None = None

    def pin_of(self, name: str) -> str:
        """Return the immutable reference that the image `name` is pinned to, or "" if it is not pinned."""
        return self._pins.get(name, "")

    def used_images(self) -> dict[str, RegistryAuth | None]:
        return used_images(self._assign.task)

    async def pin(
        self, name: str, auth: RegistryAuth | None, pull: Callable[[], Awaitable[object]] | None = None
    ) -> str:
        """Pin the image `name` to an immutable reference on first use, and return that reference.

        A missing image is fetched with `pull`. If `pull` is not given, "" is returned for a missing image. Raises
        ExecutionError on failure.
        """
        async with self._locks[name]:
            if name not in self._pins:
                pin = await self._resolve(name, auth)
                if not pin and pull:
                    pin = await self._pull(name, pull)
                # With a remote source (Kubernetes), an empty pin is stored too. It leaves the name to the node.
                if pin or self._resolver.source.is_remote:
                    self._store(name, await self._record(name, pin))
        return self.pin_of(name)

    async def note_pulled(self, name: str, digest: str) -> None:
        """Record which digest a Kubernetes node pulled for the image `name`, when the agent had not resolved the tag in
        advance.
        """
        accepts_any_local_copy = self.policies[name] in {PullPolicy.MISSING, PullPolicy.NEVER}
        if not accepts_any_local_copy:
            self._store(name, with_digest(name, digest))
        is_shared_by_matrix = False
        await self.pulls.record(name, digest, is_shared_by_matrix)
        self._announce(name, with_digest(name, digest))

    def _store(self, name: str, pin: str) -> None:
        self._notes.write(PIN + name, pin)
        self._pins[name] = pin

    async def _resolve(self, name: str, auth: RegistryAuth | None) -> str:
        """Return the pin for `name` according to its pull policy, without pulling it, or "" if none is found."""
        if self._is_built_by_other_owner(name):
            reason = f"image {name} was built without a push by another project, or by a run with other trust"
            raise ExecutionError(FailureClass.PULL, f"{reason}: set `push: true`")
        logins = AttemptLogins(self._assign, self._fetch_login)
        find_auth = partial(logins.login_for, name, auth)
        # This agent can pin a missing image after pulling it. If a Kubernetes node pulls it, ask the registry instead.
        is_remote = self._resolver.source.is_remote
        try:
            found = await self._resolver.resolve(name, self.policies[name], find_auth, looks_up_missing=is_remote)
        except ExecutionError as failure:
            raise logins.explained(failure) from None
        is_unpushed_build = bool(built_digest(name))
        if is_unpushed_build and not found.pin:
            reason = f"image {name} was built without a push, and this agent does not have it: set `push: true`"
            raise ExecutionError(FailureClass.PULL, reason)
        # Without a pull policy, only a task that does not deploy falls back to an existing copy after a failed lookup.
        if found.problem and self.policies[name] is None:
            if self._assign.task.checks_tags:
                return await self._pin_for_deployment(name, found.problem, logins, find_auth)
            copy = "the local copy" if found.pin else "any copy on its node"
            self.pulls.remark(f"image {name} may be outdated: the task uses {copy}, because {found.problem}")
        return found.pin

    async def _pin_for_deployment(self, name: str, problem: str, logins: AttemptLogins, find_auth: FindAuth) -> str:
        """Return the digest that a rollback ran before, if the agent has it, or else wait for the registry's answer.

        `problem` says why the first lookup has failed. Raises ExecutionError if the registry refuses or stays away.
        """
        if digest := self._assign.earlier_digests.get(name):
            pin = with_digest(name, digest)
            if await self._resolver.source.find_local(pin):
                self.pulls.remark(f"image {name} is {digest}, as in the release that is restored, because {problem}")
                return pin
        if self.failed_check is None:
            try:
                return await self._wait_for_registry(name, find_auth)
            except RegistryError as error:
                reason = f"a deployment needs the current image {name}, but its tag could not be checked: {error}"
                self.failed_check = logins.explained(ExecutionError(FailureClass.PULL, f"{reason}; {self._remedy}"))
        raise self.failed_check

    async def _wait_for_registry(self, name: str, find_auth: FindAuth) -> str:
        """Check the tag `name` until its registry answers. Raise RegistryError for a refusal, or after too long."""
        ends_s = time.monotonic() + _REGISTRY_WAIT_S
        delay = BackoffDelay(1.0, 30.0)
        try:
            while True:
                try:
                    return await self._resolver.check(name, find_auth)
                except RegistryError as error:
                    if not is_outage(error.status) or time.monotonic() >= ends_s:
                        raise
                    await self.pulls.report_outage(name, f"waiting for the registry of {name}: {error}; {self._remedy}")
                await asyncio.sleep(delay.take())
        finally:
            await self.pulls.report_outage(name, "")

    @property
    def _remedy(self) -> str:
        if self._resolver.source.is_remote:
            return "write `pull: always` to let the node check it, or `pull: missing` to use any copy on the node"
        return "write `pull: missing` to use the local copy"

    def _is_built_by_other_owner(self, name: str) -> bool:
        """Return whether `name` is an image that a run built without pushing it, and that this attempt may not use.

        The name of such an image contains its owner, followed by the suffix `STORED` if the masters store the image.
        """
        owner = built_owner(name)
        is_unpushed_build = owner is not None
        return is_unpushed_build and owner not in {self._assign.image_owner, self._assign.image_owner + STORED}

    async def _pull(self, name: str, pull: Callable[[], Awaitable[object]]) -> str:
        if self.policies[name] is PullPolicy.NEVER:
            reason = (
                f"image {name} is not on this agent, and its policy is `pull: never`: load it there, or allow a pull"
            )
            raise ExecutionError(FailureClass.PULL, reason)
        await pull()
        with suppress(ExecutionError):
            if pin := await self._resolver.source.find_local(name):
                return pin
        raise ExecutionError(FailureClass.LOST, f"image {name} was pulled, but cannot be found on this agent")

    async def _record(self, name: str, pin: str) -> str:
        """Report the image that was chosen for `name` to the masters, and return the reference to run.

        `pin` is the immutable reference that this agent resolved. If another job of the same matrix has already chosen
        a different digest, the result has that job's digest, so that all jobs use the same image.
        """
        digest = await self.pulls.record(name, digest_in(pin), self._is_shared_by_matrix(name, pin))
        if digest != digest_in(pin):
            pin = with_digest(name, digest)
            self.pulls.remark(f"image {name} is {digest}, as in the first job of its matrix")
        self._announce(name, pin)
        return pin

    def _is_shared_by_matrix(self, name: str, pin: str) -> bool:
        """Return whether all jobs of the task's matrix must use the same digest for the image `name`."""
        is_local_image_id = bool(pin) and not digest_in(pin)
        if is_local_image_id:
            return False
        if digest_in(name):  # the name already fixes the digest
            return False
        follows_registry = self.policies[name] in {None, PullPolicy.ALWAYS}
        return follows_registry and bool(self._assign.matrix)

    def _announce(self, name: str, pin: str) -> None:
        if pin:
            log.info("attempt=%s image=%s is %s", self._assign.attempt_id, name, digest_in(pin) or f"local, {pin}")
        if digest_in(pin) and not digest_in(name):
            self.pulls.add_note(f"image {name} is {digest_in(pin)}")


def used_images(task: Task) -> dict[str, RegistryAuth | None]:
    """Return the images of all services and non-skipped steps, each with its credentials from the task."""
    used = {step.context for step in task.steps() if step.skip_reason is None}
    containers = [one for one in task.containers if isinstance(one, Service) or one.id in used]
    return {one.image: one.auth for one in reversed(containers) if one.image}  # the first container of an image wins
