"""Starts commands in a pod's container, and finds out why a command has ended without a result.

The "supervisor" is Pistage's program in the container. It runs commands and records their output, so that they survive
a broken connection. The agent sends it encoded requests ("orders") over a connection ("link"). A command's `key` is its
id within the attempt.

Each command has a "runner", the supervisor's process that writes the command's output to files in `SPOOLS`. The output
ends with a marker. That marker contains the command's `nonce`, a value that steps do not know and so cannot forge.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError, Exit, LaunchGate, Sink
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError
from pistage.agent.runtimes.kubernetes.pod import ENDS, RESTARTED, RunningPod
from pistage.agent.runtimes.kubernetes.specs import PROGRAM, SPOOLS
from pistage.agent.runtimes.supervisor.command import (
    HAS_KILLED,
    OOM_EXIT,
    SupervisedCommand,
    SupervisedContainer,
    nonce_of,
)
from pistage.agent.runtimes.supervisor.connection import SupervisorLink
from pistage.agent.runtimes.supervisor.frames import SupervisorAnswer, SupervisorFrame, SupervisorOrder, order
from pistage.core.plans.plan import FailureClass

_PROBE: Final = "oom-"  # key prefix of the commands that ask for OOM kills


class PodSupervisor(SupervisedContainer):
    """The supervisor of a pod's container.

    The inherited method `persist` runs an idempotent operation. If the connection breaks, it calls `recover` and runs
    the operation again. It gives up only when the pod has certainly stopped.
    """

    broken = KubernetesGoneError  # the error that `persist` treats as a broken connection

    def __init__(self, pod: RunningPod, container: str) -> None:
        self._pod = pod
        self._container = container
        self.id = f"{pod.name}/{container}"

    def command(self, key: str) -> SupervisedCommand:
        return SupervisedCommand(self, key, nonce_of(self._pod.uid, key))

    async def connect(self) -> SupervisorLink:
        return await self._pod.open(self._container)

    def lost(self, error: Exception) -> Exception:
        return ExecutionError(FailureClass.LOST, f"the connection to its pod broke: {error}")

    async def recover(self, error: Exception, wait_s: float) -> None:
        await self._pod.recover(error, wait_s)

    async def carry_out(self, *orders: bytes) -> None:
        await self.persist(partial(super().carry_out, *orders))

    async def launch(self, key: str, about: Sequence[object], before: bytes, gate: LaunchGate) -> SupervisorLink:
        """Start a command, and return the connection that was used.

        `about` holds the arguments of the START order, and `before` holds encoded orders that must be executed first.
        """
        start = order(SupervisorOrder.START, *about)

        async def send(link: SupervisorLink) -> None:
            await self._pod.refuse_if_ending()  # the pod may have begun to stop while the link was being opened
            self._pod.note_use(self._container)  # commands may be running in this container from now on
            gate.begin()  # a cancellation has to stop the command from now on
            await link.carry_out(before, start)

        async def connect() -> SupervisorLink:
            link = await self.connect()
            return await link.kept_after(send(link))  # closes the link if `send` fails

        await self._pod.refuse_if_ending()
        return await self.persist(connect)

    async def diagnose(self, command: SupervisedCommand, last: SupervisorFrame, sink: Sink) -> Exit:
        """Return `OOM_EXIT` if a command without a result ran out of memory. Otherwise raise `ExecutionError`.

        `last` is the supervisor's final answer. UNKNOWN means that it has no record of the command, and GONE that the
        command's runner has exited. The frame's data, if any, says why the container runs no more commands.
        """
        why = last.data.decode(errors="replace")
        has_begun = last.kind is not SupervisorAnswer.UNKNOWN
        if why == RESTARTED and await self._pod.was_oom(self._container):
            if has_begun:
                return OOM_EXIT
            reason = "its whole container was killed for using too much memory, and cannot run further commands"
            raise ExecutionError(FailureClass.OOM, reason)
        if last.kind is SupervisorAnswer.GONE and await self._has_met_oom_kill(command):
            return OOM_EXIT
        if why:
            reason = ENDS.get(why, "its container has ended")
        elif last.kind is SupervisorAnswer.GONE:
            reason = "its supervisor ended without a result: it was killed, or the disk of its node is full"
        else:
            reason = f"a step has removed the contents of {SPOOLS}"
        # `lose` stops the pod and returns the error. `is_cut_off` means that the end of the output may be missing.
        raise await self._pod.lose(reason, is_cut_off=has_begun)

    async def _has_met_oom_kill(self, command: SupervisedCommand) -> bool:
        """Return whether the kernel has killed a process or the whole container since the command started.

        This runs another command, the "probe", in the container. The probe also reveals a container that was killed
        and restarted. The supervisor's earlier answer may not have mentioned that restart yet, but its answer to a new
        command always does. The probe exits with the code `HAS_KILLED` if it finds an out-of-memory kill.
        """
        if command.key.startswith(_PROBE):  # a failed probe is not probed in turn
            return False
        probe = self.command(_PROBE + command.nonce)
        try:
            await probe.start((PROGRAM, "oom", command.key), {}, workdir="/")
            ended = await probe.ended(OutputTail())
        except ExecutionError as failure:
            return failure.failure is FailureClass.OOM
        return ended.code == HAS_KILLED or ended.is_oom or self._pod.container(self._container).is_oom

    async def signal(self, key: str, name: str) -> None:
        with suppress(KubernetesGoneError, ExecutionError):  # the caller retries
            await self._pod.try_once(self._container, order(SupervisorOrder.SIGNAL, name, key))
