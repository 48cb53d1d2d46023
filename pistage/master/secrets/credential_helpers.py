"""Obtains registry logins from Docker credential helpers (github.com/docker/docker-credential-helpers)."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import time
from asyncio.subprocess import PIPE
from collections import defaultdict
from contextlib import suppress
from typing import Final

from pistage.core.plans.registries import address_of
from pistage.errors import Code, PistageError
from pistage.wire.secrets import RegistryLogin

log = logging.getLogger(__name__)

_ANSWER_S: Final = 15.0  # less than an agent waits for a master
_KNOWN_S: Final = 10.0  # how long a login is cached, so that the jobs of a matrix need only one call of the helper


class CredentialHelpers:
    """Runs helpers on this master, with its user and variables. The caller checks that a helper is allowed."""

    def __init__(self) -> None:
        self._locks: defaultdict[tuple[str, str], asyncio.Lock] = defaultdict(asyncio.Lock)
        # By helper name and registry: the cached login, and the monotonic time at which it expires.
        self._known: dict[tuple[str, str], tuple[RegistryLogin, float]] = {}

    async def fetch(self, name: str, registry: str) -> RegistryLogin:
        """Return a login. Raises PistageError `unavailable` if the helper is too slow, or else `conflict`."""
        program = f"docker-credential-{name}"
        key = (name, registry)
        try:
            async with asyncio.timeout(_ANSWER_S), self._locks[key]:
                if key in self._known:
                    login, expires_at_s = self._known[key]
                    if time.monotonic() < expires_at_s:
                        return login
                login = await _ask(program, registry)
                self._known[key] = (login, time.monotonic() + _KNOWN_S)
                return login
        except TimeoutError:
            raise PistageError(Code.UNAVAILABLE, f"{program} did not answer within {_ANSWER_S:g} s") from None
        except OSError as error:
            hint = "install it on the PATH of every master"
            raise PistageError(Code.CONFLICT, f"{program} cannot start: {error.strerror}", hint=hint) from None


async def _ask(program: str, registry: str) -> RegistryLogin:
    process = await asyncio.create_subprocess_exec(
        program, "get", stdin=PIPE, stdout=PIPE, stderr=PIPE, start_new_session=True
    )
    try:
        out, err = await process.communicate(address_of(registry).encode())
    except asyncio.CancelledError:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
        raise
    with suppress(ValueError):
        match process.returncode, json.loads(out):
            case 0, {"Username": str(username), "Secret": str(password)}:
                return RegistryLogin(username=username, password=password)
    # The helper's output may describe the master's own identity, so it goes to the master's log and not to the user.
    # Helpers print errors to stdout too, but after a success stdout may contain a password and must not be logged.
    output = err + out if process.returncode else err
    log.warning("program=%s exit=%s said %r", program, process.returncode, output[-500:])
    raise PistageError(Code.CONFLICT, f"{program} gave no login for {registry}", hint="see the master's log")
