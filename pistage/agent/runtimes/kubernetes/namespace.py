"""What the attempts of one agent share in its namespace: the client, the watch, the anchor, and their bounds."""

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
from pistage.agent.runtimes.kubernetes.owner_job import Anchor
from pistage.background import begin_in
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import FailureClass

_EXECS_BEGUN_MAX: Final = 16  # at one time on one node, so that a node that hangs holds up no other


class PodSite:
    """The namespace as the agent of one id has it. `lease_left_s` is what is left of the agent's own lease."""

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
        self.anchor = Anchor(api, agent_id, keep_s=settings.kubernetes_abandon_after)
        self.admission = PodAdmission(api, settings)
        self.pending = asyncio.Semaphore(settings.kubernetes_pending_max)
        self.claims: dict[str, dict[str, bool]] = {}  # by run and name: whether it has certainly been made
        self._background = background
        self._execs: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    def execs_on(self, node: str) -> asyncio.Semaphore:
        """Held while an exec is begun on a node."""
        return self._execs.setdefault(node, asyncio.Semaphore(_EXECS_BEGUN_MAX))

    def begin(self, job: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        """Run a job in the background; None if the agent is ending."""
        with suppress(asyncio.CancelledError):
            return begin_in(self._background, job)
        return None


@contextmanager
def translated_errors() -> Iterator[None]:
    """Raise the errors of requests as ExecutionError."""
    try:
        yield
    except KubernetesGoneError as gone:
        raise ExecutionError(FailureClass.LOST, f"Kubernetes does not answer: {gone}") from None
    except KubernetesError as error:
        raise ExecutionError(FailureClass.REFUSED, f"Kubernetes refuses: {error.message}") from None
