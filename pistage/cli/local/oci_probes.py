"""Probes for the `oci` runtime: whether containers can run on this machine, and whether an image is available."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Final

from pistage.cli.local.probes import Probe
from pistage.errors import PistageError
lazy from pistage.agent.runtimes.common import apparmor
lazy from pistage.agent.runtimes.common.contract import ExecutionError
lazy from pistage.agent.runtimes.common.registry.client import registry_url
lazy from pistage.agent.runtimes.common.registry.documents import RegistryError
lazy from pistage.agent.runtimes.common.registry.references import parse_reference
lazy from pistage.agent.runtimes.oci.checks import image_store, try_runtime, unopened_store
lazy from pistage.agent.runtimes.oci.tools import find_programs
lazy from pistage.client.blocking import run_blocking
lazy from pistage.client.network import CONNECTION_ERRORS
lazy from pistage.client.sockets import SocketNetwork
lazy from pistage.config.layers import load
lazy from pistage.config.services import AgentConfig
lazy from pistage.wire.clock import boot_id

_VARIABLES: Final = ("PISTAGE_OCI_", "PISTAGE_IMAGES_", "PISTAGE_IMAGE_ARCHIVES", "PISTAGE_REGISTRY_MIRRORS")
_TRIAL_S: Final = 60.0
_PULL_S: Final = 120.0
#: Timeout for reaching a registry. It is short because a user is waiting for a run, and the machine may be offline.
_REGISTRY_S: Final = 2.0
#: A failed probe is cached this long. A successful probe is cached until the next reboot.
_REFUSAL_KEPT_S: Final = 300.0


def oci_settings(agent_dir: Path) -> AgentConfig:
    """Load the settings of an embedded agent with the `oci` runtime from the environment."""
    environ = {key: text for key, text in os.environ.items() if key.startswith(_VARIABLES)}
    return load(AgentConfig, flags={"data_dir": str(agent_dir)}, environ=environ).settings


async def probe_oci(settings: AgentConfig) -> Probe:
    """Check that the `oci` runtime works by starting a container, without contacting a registry."""
    try:
        async with asyncio.timeout(_TRIAL_S):
            program, lacks = await try_runtime(settings)
    except TimeoutError:
        return Probe(is_usable=False, reason=f"a container did not start within {_TRIAL_S:g} s")
    except (PistageError, ExecutionError, OSError) as error:
        return Probe(is_usable=False, reason=str(error))
    return Probe(is_usable=True, reason=program, lacks=lacks)


async def probe_oci_image(settings: AgentConfig, image: str, *, may_pull: bool = True) -> Probe:
    """Check that `image` is stored locally, or pull it. Without `may_pull`, only check that its registry responds."""
    try:
        async with image_store(settings) as (store, holder), asyncio.timeout(_PULL_S):
            if await store.is_there(holder, image):
                return Probe(is_usable=True, reason="already pulled by the oci runtime")
            await _require_registry(settings, image)
            if may_pull:
                await store.ensure(holder, image, None)
    except TimeoutError:
        return Probe(is_usable=False, reason=f"pulling {image} took longer than {_PULL_S:g} s")
    except (PistageError, ExecutionError, RegistryError, OSError) as error:
        return Probe(is_usable=False, reason=str(error))
    return Probe(is_usable=True, reason="pulled" if may_pull else "its registry responds")


async def check_oci_image(settings: AgentConfig, image: str) -> Probe:
    """Check that `image` is in the local store or in its registry, without pulling it or changing the store."""
    try:
        async with unopened_store(settings) as store, asyncio.timeout(_PULL_S):
            if await store.has(image):
                return Probe(is_usable=True, reason="already pulled by the oci runtime")
            await _require_registry(settings, image)
            await store.ask_registry(image)
    except TimeoutError:
        return Probe(is_usable=False, reason=f"the registry did not respond within {_PULL_S:g} s")
    except (PistageError, ExecutionError, RegistryError, OSError) as error:
        return Probe(is_usable=False, reason=str(error))
    return Probe(is_usable=True, reason="available in the registry")


def probe_oci_mounts(settings: AgentConfig, paths: Sequence[str]) -> Probe:
    """Check that the `oci` runtime would let steps mount the directories `paths`.

    The runtime refuses to mount a directory that contains the runtime's own data. The user's home directory usually
    contains that data.
    """
    own = [one.resolve() for one in (settings.data_dir, settings.images_dir or settings.data_dir)]
    for path in paths:
        for inside in own:
            if inside.is_relative_to(os.path.realpath(path)):
                reason = f"cannot mount {path}: it contains the runtime's data in {inside}"
                return Probe(is_usable=False, reason=reason)
    return Probe(is_usable=True, reason="")


async def probe_oci_for_runs(settings: AgentConfig, image: str, memory: Path) -> Probe:
    """Check that containers can run here and that `image` is available. The result is cached in the file `memory`."""
    programs = find_programs()
    if not programs:
        return Probe(is_usable=False, reason="neither runc nor crun is installed")
    # The cached result is valid only while none of these facts changes.
    facts = (boot_id(), os.geteuid(), programs, image, settings.model_dump_json(), apparmor.restriction_hint())
    key = hashlib.sha256(repr(facts).encode()).hexdigest()
    with contextlib.suppress(OSError, ValueError, TypeError, KeyError):
        cached = json.loads(memory.read_bytes())  # noqa: ASYNC240 - nothing else runs yet
        if cached["key"] == key and (cached["is_usable"] or _is_recent(cached["at"])):
            return Probe(is_usable=bool(cached["is_usable"]), reason=str(cached["reason"]))
    # Run the quickest check first, and do not pull an image unless containers can run.
    probe = await probe_oci_image(settings, image, may_pull=False)
    if probe.is_usable:
        probe = await probe_oci(settings)
    if probe.is_usable:
        probe = await probe_oci_image(settings, image)
    outcome = {"is_usable": probe.is_usable, "reason": probe.reason}
    with contextlib.suppress(OSError):
        memory.write_text(json.dumps({"key": key, "at": time.time(), **outcome}))  # noqa: ASYNC240 - as above
    return probe


def _is_recent(probed_at: float) -> bool:
    """Return whether a failed probe from the Unix time `probed_at` may still be taken from the cache."""
    age_s = time.time() - probed_at
    return 0 <= age_s < _REFUSAL_KEPT_S


async def _require_registry(settings: AgentConfig, image: str) -> None:
    """Raise RegistryError unless the registry of `image` responds within `_REGISTRY_S`."""
    url = str(registry_url(parse_reference(image).registry, settings.registry_mirrors)).rstrip("/")
    why = await _why_unreachable(url)
    if why:
        raise RegistryError(f"{image} cannot be pulled from {url}: {why}")


async def _why_unreachable(url: str) -> str:
    """Return why the registry at `url` does not respond, or "" if it responds with any status."""
    network = SocketNetwork()

    def ask() -> str:
        try:
            run_blocking(network.send("GET", f"{url}/v2/", {}, None, silence_s=_REGISTRY_S))
        except (*CONNECTION_ERRORS, PistageError) as error:
            return str(error) or "it does not answer"
        finally:
            run_blocking(network.close())
        return ""

    try:
        return await asyncio.wait_for(asyncio.wrap_future(_in_daemon_thread(ask)), _REGISTRY_S)
    except TimeoutError:
        return f"no answer within {_REGISTRY_S:g} s"


def _in_daemon_thread(work: Callable[[], str]) -> Future[str]:
    """Run `work` in a daemon thread that is never joined, because a slow DNS lookup cannot be interrupted."""
    outcome: Future[str] = Future()
    outcome.set_running_or_notify_cancel()
    threading.Thread(target=lambda: outcome.set_result(work()), daemon=True).start()
    return outcome
