"""Probes for a container engine, an image and the sandbox on this machine. They leave nothing behind."""

from __future__ import annotations

import asyncio
import os
import tempfile
from pathlib import Path
from typing import Final

from pistage.errors import PistageError
from pistage.value import Frozen
lazy from pistage.agent.runtimes.common import apparmor
lazy from pistage.agent.runtimes.docker.engine.address import engine_address, permission_error, socket_path
lazy from pistage.agent.runtimes.docker.engine.client import Engine
lazy from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
lazy from pistage.agent.runtimes.process.namespaces import bubblewrapped
lazy from pistage.agent.runtimes.process.sandbox import find_wrapper

_PATIENCE_S: Final = 30.0  # a slow machine must not be mistaken for one without an engine
_REGISTRY_S: Final = 120.0


class Probe(Frozen):
    """The result of checking whether a runtime or an image is usable.

    On success, `reason` has details such as the version. On failure, `reason` explains the problem.
    """

    is_usable: bool
    reason: str
    lacks: tuple[str, ...] = ()  # limitations that apply even though it is usable, as sentences
    hint: str = ""  # the remedy, if the cause of a failure is known


async def probe_engine(address: str = "", *, checks_limits: bool = False) -> Probe:
    """Check the container engine at `address`, or else the one that `find_engine` selects."""
    try:
        found = engine_address(address)
        if denied := permission_error(found):
            raise denied
    except PistageError as error:
        return Probe(is_usable=False, reason=error.message, hint=error.hint or "")
    if (socket := socket_path(found)) is not None and not os.access(socket, os.F_OK):
        # Return early, which avoids importing the Docker client.
        return Probe(is_usable=False, reason=f"no engine answers at {found}")
    engine = Engine(address)
    try:
        async with asyncio.timeout(_PATIENCE_S):
            version = await engine.connect()
        lacks = (await engine.describe(version)).lacks if checks_limits else ()
    except TimeoutError:
        return Probe(is_usable=False, reason=f"the engine at {engine.address} does not answer")
    except EngineGoneError as error:
        # Leave out the error for a socket, because aiodocker's message would name a host that does not exist.
        detail = "" if socket else f" ({error})"
        return Probe(is_usable=False, reason=f"no engine answers at {found}{detail}")
    except (EngineError, ValueError) as error:
        return Probe(is_usable=False, reason=f"the engine at {engine.address} refused: {error}")
    finally:
        await engine.close()
    return Probe(is_usable=True, reason=f"version {version.get('Version', 'unknown')} at {engine.address}", lacks=lacks)


async def probe_image(image: str, address: str = "") -> Probe:
    """Check that the engine has `image` or could pull it, without pulling it."""
    if not (probe := await probe_engine(address)).is_usable:
        return Probe(is_usable=False, reason=f"it cannot be pulled: {probe.reason}")
    engine = Engine(address)
    try:
        async with asyncio.timeout(_REGISTRY_S):
            await engine.connect()
            if await engine.image(image) is not None:
                return Probe(is_usable=True, reason="already pulled by the engine")
            await engine.ask_registry(image)
    except TimeoutError:
        return Probe(is_usable=False, reason=f"the registry did not respond within {_REGISTRY_S:g} s")
    except (EngineGoneError, EngineError, ValueError) as error:
        if "is not supported" in str(error):  # Podman does not implement this registry query
            return Probe(
                is_usable=True,
                reason="not pulled yet",
                lacks=("this engine cannot check the registry without pulling",),
            )
        return Probe(is_usable=False, reason=f"it cannot be pulled: {error}")
    finally:
        await engine.close()
    return Probe(is_usable=True, reason="available in the registry")


async def probe_sandbox() -> Probe:
    """Check that the sandbox works by creating one in a temporary directory and removing it."""
    try:
        with tempfile.TemporaryDirectory(prefix="pistage-probe-") as scratch:
            async with asyncio.timeout(_PATIENCE_S):
                wrapper = await find_wrapper(Path(scratch))
    except TimeoutError:
        return Probe(is_usable=False, reason="creating a sandbox took too long")
    except OSError as error:
        return Probe(is_usable=False, reason=f"{error.strerror}; set TMPDIR to a writable directory")
    except PistageError as error:
        return Probe(is_usable=False, reason=error.message, hint=apparmor.restriction_hint())
    return Probe(is_usable=True, reason="bubblewrap" if wrapper is bubblewrapped else "unshare")
