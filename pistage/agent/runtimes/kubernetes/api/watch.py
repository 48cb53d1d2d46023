"""The one watch on the agent's pods: a list, and from then on their changes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import aclosing, suppress
from http import HTTPStatus
from typing import Final

from pistage.agent.runtimes.kubernetes.api.client import KubernetesApi, Manifest
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.pod_states import PodState, state_of
from pistage.value import replace

log = logging.getLogger(__name__)

_RETRY_MIN_S: Final = 0.2
_RETRY_MAX_S: Final = 5.0


class WatchedPod:
    """A pod that an attempt looks at. `state` is None until it is seen, and stays as it was last once it is gone."""

    def __init__(self, state: PodState | None) -> None:
        self.state = state
        self.on_change: Callable[[], None] = lambda: None
        self._changed = asyncio.Event()

    def update(self, state: PodState) -> None:
        """Take its new state."""
        self.state = state
        self._changed.set()
        self._changed = asyncio.Event()
        self.on_change()

    async def wait(self, most_s: float) -> None:
        """Wait for its next change, but no longer than this."""
        with suppress(TimeoutError):
            async with asyncio.timeout(most_s):
                await self._changed.wait()


class PodWatch:
    """The pods that a selector of labels selects. Call `relist` once, and then run `serve`."""

    def __init__(self, api: KubernetesApi, selector: str) -> None:
        self._api = api
        self._query = {"labelSelector": selector}
        self._version = ""
        self._watched: dict[str, WatchedPod] = {}
        self.pods: dict[str, PodState] = {}  # that exist, by name
        self.trouble = ""

    def follow(self, name: str) -> WatchedPod:
        """Look at a pod, from before it is created until `forget`."""
        return self._watched.setdefault(name, WatchedPod(self.pods.get(name)))

    def forget(self, name: str) -> None:
        """No attempt looks at this pod any more."""
        self._watched.pop(name, None)

    def is_followed(self, name: str) -> bool:
        """Whether an attempt looks at this pod."""
        return name in self._watched

    def note_created(self, pod: Manifest) -> None:
        """A request has found a pod. If the watch was faster, it knows better."""
        if self.follow(pod["metadata"]["name"]).state is None:
            self._take(pod)

    async def relist(self) -> None:
        """List all pods. Those that were known before, and are not among them, are gone."""
        missing = set(self.pods)
        async for page in self._api.pages("pods", self._query):
            for pod in page["items"] or ():
                missing.discard(pod["metadata"]["name"])
                self._take(pod)
        for name in missing:
            last = self.pods.pop(name)
            if name in self._watched:
                self._watched[name].update(replace(last, end=last.end or "its pod is gone", is_deleted=True))
        self._version = page["metadata"]["resourceVersion"]

    async def serve(self) -> None:
        """Follow the changes until cancelled."""
        wait_s = _RETRY_MIN_S
        while True:
            try:
                if not self._version:
                    await self.relist()
                self.trouble = ""
                await self._follow_changes()
                wait_s = _RETRY_MIN_S
            except (KubernetesError, KubernetesGoneError) as error:
                self._version = ""  # also after a failure: only a list shows at once that the server is back
                if not (isinstance(error, KubernetesError) and error.status == HTTPStatus.GONE):
                    self.trouble = f"Kubernetes at {self._api.address} does not show its pods: {error}"
                    log.log(logging.WARNING if wait_s == _RETRY_MIN_S else logging.DEBUG, "%s", self.trouble)
                wait_s = min(2 * wait_s, _RETRY_MAX_S)
            await asyncio.sleep(wait_s)

    async def _follow_changes(self) -> None:
        async with aclosing(self._api.watch("pods", self._query | {"resourceVersion": self._version})) as changes:
            async for kind, pod in changes:
                self._version = pod["metadata"]["resourceVersion"]
                if kind != "BOOKMARK":
                    self._take(pod, is_gone=kind == "DELETED")

    def _take(self, pod: Manifest, *, is_gone: bool = False) -> None:
        name, state = pod["metadata"]["name"], state_of(pod, is_gone=is_gone)
        self.pods[name] = state
        if is_gone:
            del self.pods[name]
        if name in self._watched:
            self._watched[name].update(state)
