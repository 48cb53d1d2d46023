"""The private engine in the kubernetes runtime, which runs in a privileged container of the attempt's pod."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence

from yarl import URL

from pistage.agent.runtimes.common.contract import AttemptNotes, Provisions
from pistage.agent.runtimes.common.private_engine import as_service
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration
from pistage.agent.runtimes.kubernetes.images import PodImages
from pistage.agent.runtimes.kubernetes.pod import AttemptPod
from pistage.agent.runtimes.kubernetes.services import PodService
from pistage.agent.runtimes.kubernetes.specs import PodContainer
from pistage.agent.runtimes.supervisor.requests import bundle_orders, file_orders
from pistage.config.addresses import is_loopback


class PodEngine(PodService):
    """The `EngineContainer` of the kubernetes runtime. `mirrors` is the agent's setting `registry_mirrors`."""

    def __init__(
        self,
        pod: AttemptPod,
        container: PodContainer,
        images: PodImages,
        notebook: AttemptNotes,
        *,
        provisions: Provisions,
        mirrors: Mapping[str, str],
    ) -> None:
        assert container.context is not None, "the engine is one of the task's containers"
        super().__init__(pod, container, as_service(container.context), images, notebook)
        self._files = bundle_orders(provisions)
        for path, text in mirror_files(mirrors):
            self._files += file_orders(path, text.encode())

    async def image(self) -> ImageConfiguration:
        """Return an empty configuration, because the engine's command and user do not come from its image."""
        return ImageConfiguration(digest="")

    async def launch(self, words: Sequence[str]) -> None:
        if self._files:
            await self._pod.carry_out(self._container.name, *self._files)
        await super().launch(words)


def mirror_files(mirrors: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the paths and contents of the files that make the engine pull through mirrors, except those on loopback.

    Pushes go to the registry itself. They use an entry only if it names that registry, for example without TLS.
    """
    for registry, address in mirrors.items():
        url = URL(address)
        if not is_loopback(url.host or ""):
            capabilities = ["pull", "resolve", *(["push"] if url.raw_authority == registry else [])]
            hosts = f"[host.{json.dumps(address)}]\ncapabilities = {json.dumps(capabilities)}\n"
            yield f"/etc/docker/certs.d/{registry}/hosts.toml", hosts
