"""Reads the output of a debug shell."""

from contextlib import aclosing

from pistage.client.shells.session import ShellSession


async def read_until(shell: ShellSession, text: bytes) -> bytes:
    """Read until the shell has printed `text`."""
    printed = b""
    async with aclosing(shell.output()) as output:
        async for _, data in output:
            if text in (printed := printed + data):
                return printed
    raise AssertionError(f"it has ended without {text!r}: {printed!r}")
