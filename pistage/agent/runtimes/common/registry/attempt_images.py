"""Pulls images for one attempt, using the task's own registry credentials or those that the masters store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Protocol

from pistage.agent.runtimes.common.contract import ExecutionError, FetchLogin
from pistage.agent.runtimes.common.pulls import AttemptPulls, PullProgress
from pistage.agent.runtimes.common.registry.attempt_tags import AttemptTags
from pistage.agent.runtimes.common.registry.logins import AttemptLogins, mask_password
from pistage.background import run_concurrently
from pistage.core.phases import Phase
from pistage.core.plans.plan import FailureClass, RegistryAuth
from pistage.core.plans.registries import digest_in, registry_of
from pistage.wire import Assign

#: Returns the credentials for a pull, or None if there are none.
FindLogin = Callable[[], Awaitable[RegistryAuth | None]]


class PulledImages[Image](Protocol):
    """A runtime's local image store, which pulls missing images."""

    async def ensure(self, name: str, auth: RegistryAuth | None, find_login: FindLogin | None = None) -> Image:
        """Return an image, pulling it if it is missing.

        Without `auth`, credentials come from `find_login`, which is called only if they are needed. Raises
        ExecutionError `pull` on failure, or `lost` if the machine is at fault.
        """

    def progress_of(self, name: str) -> PullProgress:
        """Return the object that tracks the progress of pulling the image `name`.

        `ensure` updates the object during a pull. The object exists only as long as a caller holds a reference.
        """

    def forget(self, name: str) -> None:
        """Discard cached information about the image, so that the next request checks for it again."""


class AttemptImages[Image]:
    """Provides the images for one attempt's containers, and pulls those that are missing.

    `images` is the agent's local image store. Registry credentials are fetched for each request and never stored.

    `tags` ensures that an image name means the same image for the whole attempt, even if the tag moves. It gives each
    name a "pin": a reference with a digest, such as `alpine@sha256:…`, or the id of a local image without a digest.
    Set `takes_ids` if the store can look up a local image by image id. Otherwise the store must retain each image under
    the image's name.
    """

    def __init__(
        self,
        images: PulledImages[Image],
        assign: Assign,
        fetch_login: FetchLogin,
        tags: AttemptTags | None = None,
        *,
        takes_ids: bool = False,
    ) -> None:
        self._images = images
        self._assign = assign
        self._fetch_login = fetch_login
        self._tags = tags
        self._takes_ids = takes_ids
        self.pulls = AttemptPulls() if tags is None else tags.pulls

    async def resolve_tags(self) -> None:
        """Choose the exact image that each of the attempt's tags refers to, for the images that are already on this
        machine.

        A missing image is not resolved until its first use, because an earlier step may push it.
        """

        async def resolve(tags: AttemptTags, name: str, auth: RegistryAuth | None) -> None:
            with suppress(ExecutionError):
                async with self.pulls.waiting_for(name, self._images.progress_of(name)):
                    await tags.pin(name, auth)

        if self._tags is not None:
            await run_concurrently(
                *(resolve(self._tags, name, auth) for name, auth in self._tags.used_images().items())
            )

    async def ensure(self, name: str, auth: RegistryAuth | None) -> Image:
        """Return the image `name`, pulling it if needed.

        Every call in this attempt gets the same image, even if the tag moves.

        If `auth` contains no credentials, those that the masters store for the registry are used.
        """
        require_image(name)
        with self.pulls.time_pull_or_start(Phase.PULL):
            if self._tags is not None and self._assign.task.checks_tags:
                await self.resolve_tags()  # a deployment must not begin before it knows the images of its later steps
                if self._tags.failed_check is not None:
                    raise self._tags.failed_check
            if self._tags is not None and not self._tags.pin_of(name):
                self._images.forget(name)
                pull_by_name = partial(self._ensure, name, reference=name, auth=auth)
                await self._tags.pin(name, auth, pull_by_name)
            return await self._ensure(name, self.reference_of(name), auth)

    def reference_of(self, name: str) -> str:
        """Return the digest reference, id or name with which to create a container from the image `name`.

        Call `ensure` first, so that the attempt's version of the image has been chosen.
        """
        pin = "" if self._tags is None else self._tags.pin_of(name)
        if not pin:
            return name
        store_can_find_pin = digest_in(pin) or self._takes_ids
        return pin if store_can_find_pin else name

    async def _ensure(self, name: str, reference: str, auth: RegistryAuth | None) -> Image:
        """Return the image `reference`, pulling it if needed. `name` is what the pipeline calls the image."""
        logins = AttemptLogins(self._assign, self._fetch_login)
        async with self.pulls.waiting_for(name, self._images.progress_of(reference)):
            if auth is not None and auth.username:
                return await self._images.ensure(reference, await logins.login_for(name, auth))
            try:
                return await self._images.ensure(reference, None, lambda: logins.login_for(name, None))
            except ExecutionError as failure:
                raise logins.explained(failure) from None

    def forget(self, name: str) -> None:
        """Discard cached information about an image that has been removed."""
        self._images.forget(self.reference_of(name))


def require_image(name: str) -> None:
    """Raise ExecutionError `refused` if a step has no image."""
    if not name:
        raise ExecutionError(FailureClass.REFUSED, "this agent runs steps in containers, and the step names no image")


def failed_pull(name: str, why: str, auth: RegistryAuth | None, *, is_shortage: bool = False) -> ExecutionError:
    """Build the error for a failed pull of the image `name`.

    Set `is_shortage` if the machine ran out of a resource, such as disk space. The failure class is then `lost` instead
    of `pull`, since another agent may succeed.
    """
    failure = FailureClass.LOST if is_shortage else FailureClass.PULL
    if auth is None and "no basic auth credentials" in why:
        why += f"; pulls need a login of their own: `pistage registry login {registry_of(name)}`"
    return ExecutionError(failure, f"image {name} could not be pulled: {mask_password(why, auth)}")
