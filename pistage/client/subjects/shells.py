"""Client methods for debug shells."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from pistage.client.calls import API, Calls, quoted
from pistage.core.wording import unknown_route
from pistage.errors import Code, PistageError
lazy from pistage.client.shells.session import connected

if TYPE_CHECKING:
    from pistage.api_types.shells import Shell
    from pistage.client.shells.session import ShellSession


class ShellCalls(Calls):
    """The `Client` method that requests a debug shell and connects to it."""

    @asynccontextmanager
    async def open_shell(
        self,
        run: str,
        task: str,
        command: Sequence[str] = (),
        *,
        step: str | None = None,
        size: tuple[int, int] | None = None,
        terminal: str = "xterm",
    ) -> AsyncIterator[ShellSession]:
        """Open a debug shell in a paused or running step, and yield its session.

        This permanently marks the run as debugged.

        `command` is run instead of a shell, if given. With `size` (rows, columns), the command gets a terminal whose
        TERM variable is `terminal`. Its processes are stopped when the `async with` block exits. This method needs an
        event loop, even if the client otherwise uses blocking sockets.
        """
        body: dict[str, Any] = {"task": task, "step": step, "command": list(command)}
        if size is not None:
            rows, columns = size
            body["terminal"] = {"rows": rows, "columns": columns, "name": terminal}
        try:
            about: Shell = await self._post(f"/runs/{quoted(run)}/shells", body)
        except PistageError as error:
            if unknown_route(error):
                raise PistageError(Code.USAGE, "these masters are too old for shells", hint="upgrade them") from None
            raise
        url, headers, tls_ca = self._transport.address_of(f"{API}/runs/{about['run_id']}/shells/{about['id']}")
        async with connected(url, headers, tls_ca, about) as session:
            yield session
