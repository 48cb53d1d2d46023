"""The scratch registry, which makes a pipeline's built images available to Kubernetes nodes.

A build without `push: true` keeps its image out of the user's registries, but a node can only pull from a registry. So
the agent uploads the image to the scratch registry.

Each built image has an owner, which is a digest of the project and of whether the run is trusted. Each owner has its
own repository, and a pod gets the login only for its owner's repository. A task cannot name such a repository directly.

A built image is named `pistage-build:` followed by its owner and its digest, both in hex. `built_owner` and
`built_digest` extract the two. Images whose owner is empty share the repository `local-images`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from pistage.agent.runtimes.common.contract import refused
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import ImageContents, ImageLayer, RegistryError, digest_of
from pistage.agent.runtimes.common.registry.image_files import ImageFiles
from pistage.agent.runtimes.common.registry.logins import mask_password
from pistage.agent.runtimes.common.registry.references import parse_reference
from pistage.agent.runtimes.common.registry.repository import with_retries
from pistage.agent.runtimes.common.registry.tags import TagResolver
from pistage.agent.runtimes.kubernetes.specs import containers_of
from pistage.config.services import AgentConfig
from pistage.core.plans.builds import built_digest, built_owner
from pistage.core.plans.plan import RegistryAuth, Task
from pistage.errors import PistageError
from pistage.files import read_secret

NO_SCRATCH_REGISTRY: Final = (
    "on Kubernetes, an image that is not pushed can be a task's image or a service only through a scratch registry: "
    "set the agent's kubernetes_scratch_registry, or `push: true`"
)
_IS_PUBLIC: Final = "anyone can read the agent's kubernetes_scratch_registry: make it require a login for pulls"
_PROBE: Final = b"pistage"


class ScratchImages:
    """The `RuntimeImages` of the kubernetes runtime. The agent cannot read the images of nodes."""

    def __init__(self, settings: AgentConfig, files: ImageFiles, registries: RegistryClient, tags: TagResolver) -> None:
        self._settings = settings
        self._files = files
        self._registries = registries
        self.tags = tags

    async def find_exportable(self, name: str) -> str:
        """Return "" instead of an image id, which means that `export` cannot provide the image."""
        return ""

    def export(self, name: str, image_id: str) -> NoReturn:
        """Raise RegistryError, because only the nodes have the image."""
        raise RegistryError("it is on a node")

    async def adopt(self, name: str, image: ImageContents, tags: Sequence[str]) -> None:
        """Push a built image to the scratch registry.

        The image may hold secrets, so this raises ExecutionError if the registry can be read without a login. That is
        tested with a harmless blob before the push, and with the image itself after the push.

        `image` and `tags` are unused here. The digest in `name` is enough to find the image among the agent's files.
        """
        reference = parse_reference(scratch_repository(self._settings, name))
        auth = scratch_login(self._settings)
        blobs = self._files.built_by(built_owner(name))
        digest = built_digest(name)
        own = self._registries.destination(reference, auth)
        public = self._registries.destination(reference, None)
        probe = ImageLayer(digest=digest_of(_PROBE), size=len(_PROBE), diff_id="")
        try:
            await with_retries(partial(own.push_blob, probe, lambda write: write(_PROBE)))
            if await public.offers(probe):
                raise refused(_IS_PUBLIC)
            # The image gets a tag, because some registries soon delete a manifest that has none.
            _, _, digest_hex = digest.partition(":")
            await own.push(blobs, digest, tags=[digest_hex])
        except RegistryError as error:
            raise RegistryError(f"the scratch registry did not take it: {mask_password(str(error), auth)}") from None
        # Some public registries hide a blob that no manifest refers to, and would pass the first test. A private
        # registry answers this anonymous fetch with a RegistryError, which skips the `raise`.
        with suppress(RegistryError):
            await public.fetch_manifest(digest)
            raise refused(_IS_PUBLIC)


def scratch_repository(settings: AgentConfig, name: str) -> str:
    """Return the repository for the built image `name`. Raises ExecutionError without a scratch registry."""
    if not settings.kubernetes_scratch_registry:
        raise refused(NO_SCRATCH_REGISTRY)
    return f"{settings.kubernetes_scratch_registry}/{built_owner(name) or 'local'}-images"


def scratch_login(settings: AgentConfig) -> RegistryAuth:
    """Read the login, which may be rotated while the agent runs. Raises ExecutionError on failure."""
    file = settings.kubernetes_scratch_login_file
    what = "the agent's kubernetes_scratch_login_file"
    try:
        username, _, password = (read_secret(file, what=what) if file else "").partition(":")
    except PistageError as error:
        raise refused(str(error)) from None
    if not (username and password):
        raise refused(f"the scratch registry needs a login: set {what} to a file that contains USER:PASSWORD")
    return RegistryAuth(username=username, password=password)


def refuse_scratch_names(settings: AgentConfig, task: Task) -> None:
    """Raise ExecutionError if a task names an image by its id, or by its name in the scratch registry.

    A node checks no login for an image that it already has, so the task could otherwise use another owner's image.
    """
    if not settings.kubernetes_scratch_registry:
        return
    # Check the containers instead of the steps, because a pod has a container even if all its steps are skipped.
    names = (one.image for one in containers_of(task, settings) if one.image)
    for name in names:
        is_id = re.fullmatch(r"sha256:[0-9a-f]+|[0-9a-f]{64}", name)
        if is_id or str(parse_reference(name)).startswith(f"{settings.kubernetes_scratch_registry}/"):
            raise refused(f"{name} is an image ID or in the scratch registry: use the output `image` of a build")
