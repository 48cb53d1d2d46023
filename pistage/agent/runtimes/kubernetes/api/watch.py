"""Tracks all of an agent's pods with a single Kubernetes list-and-watch."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import aclosing
from http import HTTPStatus
from typing import Final

from pistage.agent.runtimes.kubernetes.api.client import KubernetesApi, Manifest
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.pod_states import PodState, state_of
from pistage.background import wait_at_most
from pistage.core.backoff import BackoffDelay
from pistage.value import replace

log = logging.getLogger(__name__)

_RETRY_MIN_S: Final = 0.2
_RETRY_MAX_S: Final = 5.0


class WatchedPod:
    """A pod whose status an attempt is following.

    `state` is None until the pod is first seen, and retains its last value after the pod is deleted.
    """

    def __init__(self, state: PodState | None) -> None:
        self.state = state
        self.on_change: Callable[[], None] = lambda: None
        self._changed = asyncio.Event()

    def update(self, state: PodState) -> None:
        """Store the pod's new state and notify waiters."""
        self.state = state
        self._changed.set()
        self._changed = asyncio.Event()
        self.on_change()

    async def wait(self, most_s: float) -> None:
        """Wait for the pod's next state change, for at most `most_s` seconds."""
        await wait_at_most(self._changed, most_s)


class PodWatch:
    """Tracks the state of the pods that match a label selector, using a Kubernetes watch.

    Call `relist` once to load the current pods, and then run `serve` to receive changes.
    """

    def __init__(self, api: KubernetesApi, selector: str) -> None:
        self._api = api
        self._query = {"labelSelector": selector}
        self._version = ""  # the resourceVersion from which to watch, or "" if the pods must be listed first
        self._watched: dict[str, WatchedPod] = {}
        self.pods: dict[str, PodState] = {}  # existing pods, by name
        self.trouble = ""  # why the watch is failing, or ""

    def follow(self, name: str) -> WatchedPod:
        """Start tracking the status of the pod `name`, and return the object that receives the updates.

        The pod need not exist yet. Updates continue until `forget` is called.
        """
        return self._watched.setdefault(name, WatchedPod(self.pods.get(name)))

    def forget(self, name: str) -> None:
        """Stop following a pod, because no attempt needs it."""
        self._watched.pop(name, None)

    def is_followed(self, name: str) -> bool:
        """Return whether any attempt is currently tracking the status of the pod `name`."""
        return name in self._watched

    def note_created(self, pod: Manifest) -> None:
        """Store the state of a newly created pod, as the API server returned it.

        Do nothing if the watch has already reported the pod, because the watch's data is newer.
        """
        if self.follow(pod["metadata"]["name"]).state is None:
            self._store_state(pod)

    async def relist(self) -> None:
        """List all pods, and mark previously known pods that are missing from the list as deleted."""
        missing = set(self.pods)
        async for page in self._api.pages("pods", self._query):
            for pod in page["items"] or ():
                missing.discard(pod["metadata"]["name"])
                self._store_state(pod)
        for name in missing:
            last = self.pods.pop(name)
            if name in self._watched:
                self._watched[name].update(replace(last, end=last.end or "its pod is gone", is_deleted=True))
        self._version = page["metadata"]["resourceVersion"]

    async def serve(self) -> None:
        """Watch for pod changes until cancelled, listing again after errors."""
        backoff = BackoffDelay(_RETRY_MIN_S, _RETRY_MAX_S)
        while True:
            try:
                if not self._version:
                    await self.relist()
                self.trouble = ""
                await self._follow_changes()
                backoff.reset()
            except (KubernetesError, KubernetesGoneError) as error:
                self._version = ""  # list again, because only a list shows at once that the server is back
                # 410 is routine: it means that the resourceVersion is too old.
                is_version_expired = isinstance(error, KubernetesError) and error.status == HTTPStatus.GONE
                if not is_version_expired:
                    self.trouble = f"cannot watch pods on Kubernetes at {self._api.address}: {error}"
                    is_first_failure = backoff.delay_s == _RETRY_MIN_S
                    log.log(logging.WARNING if is_first_failure else logging.DEBUG, "%s", self.trouble)
                backoff.increase()
            await asyncio.sleep(backoff.delay_s)

    async def _follow_changes(self) -> None:
        async with aclosing(self._api.watch("pods", self._query | {"resourceVersion": self._version})) as changes:
            async for kind, pod in changes:
                self._version = pod["metadata"]["resourceVersion"]
                if kind != "BOOKMARK":
                    self._store_state(pod, is_gone=kind == "DELETED")

    def _store_state(self, pod: Manifest, *, is_gone: bool = False) -> None:
        name = pod["metadata"]["name"]
        state = state_of(pod, is_gone=is_gone)
        self.pods[name] = state
        if is_gone:
            del self.pods[name]
        if name in self._watched:
            self._watched[name].update(state)
