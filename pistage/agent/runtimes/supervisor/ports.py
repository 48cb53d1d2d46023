"""Ports of services on localhost: the supervisor's `forward` (forward.c) relays them inside of a container."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address

from pistage.agent.runtimes.common.contract import ExecutionError, Running
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.core.plans.plan import FailureClass, ServicePort


def forward_words(program: str, routes: Iterable[tuple[ServicePort, str]]) -> tuple[str, ...]:
    """The command that relays each port to an address; empty if there is none. A service that has ended has none."""
    numbers = [one for port, at in routes if at for one in (port.local, int(IPv4Address(at)), port.target)]
    return (program, "forward", *map(str, numbers)) if numbers else ()


async def wait_until_forwarding(command: Running) -> None:
    """Wait until that command listens; ExecutionError if it cannot."""
    if (await command.ended(said := OutputTail())).code != 0:
        text = said.text.decode(errors="replace").strip()
        raise ExecutionError(FailureClass.FAILURE, f"the 'ports' of services cannot be on localhost: {text}")
