"""Streams an image layer from its source into the `unpacker` process."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol

from pistage.agent.runtimes.common.pulls import PullProgress
from pistage.agent.runtimes.common.registry.documents import ImageLayer, RegistryError
from pistage.agent.runtimes.common.registry.image_files import WriteChunk
from pistage.agent.runtimes.oci.images import unpacker
from pistage.agent.runtimes.oci.images.unpacker import UnpackOrder, UnpackOutcome
from pistage.core.values.text import end_of


class LayerSource(Protocol):
    """A source of image layers: a registry repository or an archive. Its methods raise `RegistryError`."""

    @property
    def origin(self) -> str:
        """Return the registry that serves the layers, or "" for a trusted source from the agent's settings."""

    async def offers(self, layer: ImageLayer) -> bool:
        """Return whether the registry or archive would allow `layer` to be downloaded.

        This is the access check before a cached copy of the layer is reused.
        """

    async def send(self, layer: ImageLayer, write: WriteChunk) -> None:
        """Pass the layer's data to `write` in chunks, without decompressing it."""


async def unpack_layer(
    source: LayerSource,
    layer: ImageLayer,
    order: UnpackOrder,
    prefix: Sequence[str],
    progress: PullProgress | None = None,
) -> UnpackOutcome:
    """Download an image layer from `source`, and unpack the layer in a subprocess.

    `order` specifies the target directory and the limits for unpacking. `prefix` is prepended to the subprocess's
    command line, to run the subprocess as root. Raise `RegistryError` for a bad layer, and `OSError` for a problem with
    the machine.
    """
    argv = [*prefix, sys.executable, "-P", "-Xutf8", unpacker.__file__, json.dumps(order)]
    # Use a new session, so that Ctrl-C reaches only the agent. If the agent is killed, the process exits when its stdin
    # closes.
    process = await asyncio.create_subprocess_exec(*argv, stdin=PIPE, stdout=PIPE, stderr=PIPE, start_new_session=True)
    received = {} if progress is None else progress.received

    async def write(piece: bytes) -> None:
        await _feed(process, piece)
        received[layer.diff_id] = received.get(layer.diff_id, 0) + len(piece)

    try:
        with suppress(_EndedError):
            await source.send(layer, write)
    except BaseException:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)  # `Process.kill` could reap the process without asyncio noticing
        raise
    finally:
        assert process.stdin is not None
        process.stdin.close()
        stdout, stderr = await process.communicate()
        with suppress(ConnectionError):  # asyncio would log a broken pipe error that is never retrieved
            await process.stdin.wait_closed()
    if process.returncode != 0:
        excerpt = end_of(stderr.decode(errors="replace").strip(), 300)
        raise ChildProcessError(0, f"the process that unpacks it ended with code {process.returncode}: {excerpt}")
    outcome = UnpackOutcome(*json.loads(stdout))
    if outcome.refusal:
        digest = layer.digest or layer.diff_id
        short_digest = digest[:19]  # "sha256:" and 12 hex digits
        reason = f"its layer {short_digest} {outcome.refusal}"
        raise OSError(outcome.errno, reason) if outcome.errno else RegistryError(reason)
    return outcome


class _EndedError(Exception):
    """Raised if the subprocess that unpacks an image layer accepts no more data.

    The subprocess reports the reason in its output.
    """


async def _feed(process: Process, piece: bytes) -> None:
    assert process.stdin is not None
    if process.stdin.is_closing():
        raise _EndedError
    try:
        process.stdin.write(piece)
        await process.stdin.drain()
    except ConnectionError:
        raise _EndedError from None
