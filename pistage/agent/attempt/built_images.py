"""Stores the unpushed images that an attempt builds, and fetches those that it uses.

The name of a built image contains the image's digest and an "owner", which `built_owner` extracts. An attempt can use
the images of two owners. Both come from `image_owner`, a hash of the project and of whether the run is trusted:

- `image_owner + STORED`: a "stored" image. The masters keep it as an artifact, and any agent can fetch it. An attempt
  builds such images if its assignment has `stores_images`.
- `image_owner` alone: a local image, which exists only on the agent that built it.

The agent keeps the blobs of each owner apart, in `ImageFiles.built_by(owner)`.

An image is "private" if it may hold secrets. Its "parts" are its blobs: the manifests, configurations and layers. A
"bundle" is a set of files on the masters, here the parts of one image.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from pistage.agent.files.image_blobs import ImageBlobs
from pistage.agent.files.requests import RefusedFilesError
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.registry.image_files import BlobTooLargeError, ImageFiles, ScopedBlobs
from pistage.core.attempt_events import ArtifactStored, AttemptEvent
from pistage.core.plans.build_storage import STORED, content_secrets, image_artifact
from pistage.core.plans.builds import built_digest, built_owner
from pistage.core.plans.plan import FailureClass
from pistage.errors import Code
from pistage.wire import now_ms
from pistage.wire.stored_files import ImageRequest, UploadRequest

_HAS_PRIVATE_BASE: Final = "private-base"  # journal key
_NOT_STORED: Final = "the built image could not be stored"


class AttemptBuiltImages:
    """The built images of one attempt. Methods raise ExecutionError. `report` sends an event to the masters."""

    def __init__(
        self,
        entry: JournalEntry,
        transfers: FileTransfers,
        files: ImageFiles,
        report: Callable[[AttemptEvent], Awaitable[None]],
    ) -> None:
        self._entry = entry
        self._assign = entry.assign
        self._files = files
        self.transfers = transfers
        self.report = report
        #: The fields that identify the attempt in requests and reports to the masters. The `fence` is a number by which
        #: they recognize an outdated assignment.
        self.about: dict[str, Any] = {"attempt_id": entry.attempt_id, "fence": entry.assign.fence}
        #: Transfers blobs between the masters and `blobs.local`, the agent's files for stored images. Every new image
        #: arrives in `blobs.local` first, even a local one, which the method `store` then copies to its owner's files.
        self.blobs = ImageBlobs(transfers, files.built_by(entry.assign.image_owner + STORED))
        #: The owner in the names of the images that this attempt builds.
        self.owner = entry.assign.image_owner + (STORED if entry.assign.stores_images else "")
        self._accessible_names: set[str] = set()  # the images that this attempt has looked up or built

    @property
    def has_private_base(self) -> bool:
        """Return whether the attempt has read an image that was built with secrets."""
        return bool(self._entry.read(_HAS_PRIVATE_BASE))

    @property
    def is_private(self) -> bool:
        """Return whether the attempt's images may hold secrets."""
        return self.has_private_base or bool(content_secrets(self._assign.task))

    @property
    def stays_on_agent(self) -> bool:
        """Return whether the agent keeps the attempt's images, where any run with the same owner can use them."""
        if self._assign.stores_images:  # the masters keep the images instead
            return False
        if self._assign.stores_layers:
            # The masters keep the layers of the task's builds. An image that may hold secrets is then not left on the
            # agent, where other runs could use it.
            return not self.is_private
        return True  # the masters keep nothing, for example because they are too old, so the agent has the only copy

    async def open(self, name: str) -> bool:
        """Look up a stored image on the masters, so that `blobs` can download its parts. This downloads none of them.

        Return False, and do nothing, if `name` is not that of a stored image. A missing image raises ExecutionError.

        The masters are asked even if the agent has the image, so that the answer is the same on every agent.
        """
        if name in self._accessible_names:
            return True
        if built_owner(name) != self._assign.image_owner + STORED:
            return False
        with explained(f"image {name} is not available"):
            image = await self.transfers.requests.image(ImageRequest(**self.about, digest=built_digest(name)))
            # This attempt's caches must not pass the layers of a private image on to another branch or tag.
            if image.is_private:
                self._entry.write(_HAS_PRIVATE_BASE, True)
            await self.blobs.open(image.bundle)
        self._accessible_names.add(name)
        return True

    async def fetch(self, name: str) -> ScopedBlobs:
        """Put all blobs of a built image on the agent's disk, and return them."""
        blobs = self._files.built_by(built_owner(name))
        digest = built_digest(name)
        is_stored_image = await self.open(name)
        if is_stored_image:
            with explained(f"image {name} is not available"):
                for part in await self.blobs.parts_of(digest):
                    await self.blobs.download(part)
            return self.blobs.local
        if built_owner(name) != self._assign.image_owner or blobs.size_of(digest) is None:
            reason = f"image {name} is not available: only the agent that built it may have it; set `push: true`"
            raise ExecutionError(FailureClass.PULL, reason)
        return blobs

    async def store(self, name: str, *, is_tagged: bool) -> None:
        """Store an image that the attempt's build engine has sent to the agent.

        The image goes to the masters if the assignment says so. Otherwise the agent keeps it if `stays_on_agent` or
        `is_tagged` is true. `is_tagged` means that the agent's runtime will get the image under the build's tags.
        """
        self._accessible_names.add(name)
        if self._assign.stores_images:
            await self._upload_to_masters(name)
        else:
            await self._keep_on_agent(name, is_tagged=is_tagged)

    async def _upload_to_masters(self, name: str) -> None:
        with explained(_NOT_STORED):
            digest = built_digest(name)
            part_sizes = await self.blobs.parts_of(digest)
            artifact = image_artifact(digest, is_private=self.is_private)
            fields: dict[str, Any] = {**self.about, "size": sum(part_sizes.values()), "files": len(part_sizes)}
            await self._announce_upload(UploadRequest(**fields, artifact=artifact))
            bundle = await self.blobs.store(part_sizes, labels={})
        await self.report(ArtifactStored(**fields, at=now_ms(), name=artifact, bundle=bundle.name))

    async def _keep_on_agent(self, name: str, *, is_tagged: bool) -> None:
        with explained(_NOT_STORED):
            parts = await self.blobs.parts_of(built_digest(name))
            destination = self._files.built_by(self.owner)
            if is_tagged or self.stays_on_agent:
                await self._copy_missing_blobs(parts, destination)

    async def _copy_missing_blobs(self, digests: Iterable[str], destination: ScopedBlobs) -> None:
        for digest in digests:
            if destination.size_of(digest) is None:
                await self.blobs.download(digest)
                await destination.store(partial(self.blobs.local.copy, digest), digest)

    async def _announce_upload(self, request: UploadRequest) -> None:
        """Tell the masters about the image before it is uploaded. They refuse it if it is too large, for example."""
        try:
            await self.transfers.announce(request)
        except RefusedFilesError as refusal:
            advice = "; set `push: true`, or raise run_artifacts_max" if refusal.code is Code.TOO_LARGE else ""
            raise ExecutionError(refusal.failure, refusal.reason + advice) from None


def failure_of(what: str, error: Exception) -> ExecutionError:
    """Return the failure for an error of `ImageBlobs`. `what` starts its message.

    Trouble with the agent's own files gets the class `LOST`, which blames the infrastructure instead of the task.
    """
    if isinstance(error, ExecutionError):
        # Access to another run's image is known only to the master that granted it, so another master refuses it.
        is_of_other_master = isinstance(error, RefusedFilesError) and error.code is Code.FORBIDDEN
        return ExecutionError(FailureClass.LOST if is_of_other_master else error.failure, f"{what}: {error.reason}")
    is_too_large = isinstance(error, BlobTooLargeError)
    return ExecutionError(FailureClass.FAILURE if is_too_large else FailureClass.LOST, f"{what}: {error}")


@contextmanager
def explained(what: str) -> Iterator[None]:
    """Raise the errors of `ImageBlobs` as `failure_of` describes them."""
    try:
        yield
    except (ExecutionError, RegistryError, OSError) as error:
        raise failure_of(what, error) from None
