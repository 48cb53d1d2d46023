"""State that an agent's attempts share in its namespace: API client, pod watch, owner Job and concurrency limits."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final
from weakref import WeakValueDictionary

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.kubernetes.admission import PodAdmission
from pistage.agent.runtimes.kubernetes.api.client import KubernetesApi
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.pod_states import LABEL
from pistage.agent.runtimes.kubernetes.api.watch import PodWatch
from pistage.agent.runtimes.kubernetes.owner_job import OwnerJob
from pistage.background import start_in_group
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import FailureClass

_EXECS_BEGUN_MAX: Final = 16  # concurrent exec starts per node, so that a hung node blocks no other


class AgentNamespace:
    """The Kubernetes state that all attempts of one agent share, such as the API client and the volume claims.

    `lease_left_s` returns for how many more seconds the agent may run tasks without contact with the masters.
    """

    def __init__(
        self,
        api: KubernetesApi,
        settings: AgentConfig,
        agent_id: str,
        background: asyncio.TaskGroup,
        lease_left_s: Callable[[], float],
    ) -> None:
        self.api = api
        self.settings = settings
        self.agent_id = agent_id
        self.lease_left_s = lease_left_s
        self.selector = f"{LABEL}agent={agent_id}"
        self.watch = PodWatch(api, self.selector)
        #: The Job that owns all of the agent's objects.
        self.anchor = OwnerJob(api, agent_id, keep_s=settings.kubernetes_abandon_after)
        self.admission = PodAdmission(api, settings)
        self.pending = asyncio.Semaphore(settings.kubernetes_pending_max)  # held until a new pod is running
        self.claims: dict[str, dict[str, bool]] = {}  # run id -> claim name -> whether its creation is confirmed
        self._background = background
        self._execs: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    def execs_on(self, node: str) -> asyncio.Semaphore:
        """Return the semaphore that limits how many exec connections to pods on `node` are being opened at once.

        The limit is per node, so that a hung node does not block the others.
        """
        return self._execs.setdefault(node, asyncio.Semaphore(_EXECS_BEGUN_MAX))

    def begin(self, job: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        """Run a coroutine in the background and return its task, or None if the agent is shutting down."""
        with suppress(asyncio.CancelledError):  # `start_in_group` raises this if the group is shutting down
            return start_in_group(self._background, job)
        return None


@contextmanager
def translated_errors() -> Iterator[None]:
    """Re-raise Kubernetes API errors as `ExecutionError`."""
    try:
        yield
    except KubernetesGoneError as gone:
        raise ExecutionError(FailureClass.LOST, f"Kubernetes does not answer: {gone}") from None
    except KubernetesError as error:
        raise ExecutionError(FailureClass.REFUSED, f"Kubernetes rejected the request: {error.message}") from None
