"""Makes the ports of services available on localhost in a container, with the supervisor's `forward` (forward.c)."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address

from pistage.agent.runtimes.common.contract import ExecutionError, RunningCommand
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.core.plans.plan import FailureClass, ServicePort


def forward_argv(program: str, routes: Iterable[tuple[ServicePort, str]]) -> tuple[str, ...]:
    """Return the command line that forwards ports on localhost in a container to the task's services.

    `program` is the path of the step supervisor. `routes` pairs each port with the service's IP address. A service that
    has exited has no address, and is skipped. Return () if there is nothing to forward.
    """
    numbers = []
    for port, address in routes:
        if address:
            # `forward` takes three numbers for each route, and expects the IPv4 address as one integer.
            numbers += [port.local, int(IPv4Address(address)), port.target]
    return (program, "forward", *map(str, numbers)) if numbers else ()


async def wait_until_forwarding(command: RunningCommand) -> None:
    """Wait until the ports of the task's services are reachable on localhost in a container.

    `command` is the started command that sets up the forwarding. Raises ExecutionError if it cannot listen on the
    ports.
    """
    output = OutputTail()
    if (await command.ended(output)).code != 0:
        text = output.text.decode(errors="replace").strip()
        raise ExecutionError(FailureClass.FAILURE, f"the 'ports' of services cannot be forwarded to localhost: {text}")
