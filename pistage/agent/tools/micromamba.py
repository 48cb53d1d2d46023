"""Obtains micromamba, the installer of `tools`. The agent verifies the program, and only containers run it."""

from __future__ import annotations

import hashlib
import io
import shutil
import tarfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import aiohttp

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.background import run_in_thread
from pistage.client.aio import through_proxy
from pistage.core import limits
from pistage.core.plans.plan import FailureClass
from pistage.files import tls_trusting

_RELEASE: Final = "2.9.0-0"
_RELEASES_URL = "https://github.com/mamba-org/micromamba-releases/releases/download"
_PACKAGE_BYTES_MAX: Final = 32 * limits.MIB
_TIMEOUT: Final = aiohttp.ClientTimeout(total=600, sock_connect=30, sock_read=60)


class MicromambaBuild(NamedTuple):
    """The pinned release for one conda platform."""

    platform: str
    package_sha256: str
    program_sha256: str


#: By the output of `uname -m`.
MICROMAMBA_BUILDS: Final = {
    "x86_64": MicromambaBuild(
        "linux-64",
        "8761c382127e6363bd9e0a2451aa3ef90d071a79133f736e2f759a3bf13040dd",
        "366cd9cd8be14df1ab8ed50352a82111082a36686b2d389fdb79a92c3fafb3e3",
    ),
    "aarch64": MicromambaBuild(
        "linux-aarch64",
        "e705ffeed90ce0659eb546e4b1e1028c9eaf0bc9cc854867b19ac5ce0ba5852f",
        "9f93b974adcb4d166996af969b6cd371287d1a3e52733704727884d9b74cb7a7",
    ),
}


def channels_in(env: Mapping[str, str]) -> list[str]:
    """Return the URLs or names of the channels that the agent's default variables name."""
    names = env.get("CONDA_CHANNELS", "").replace(",", " ").split() or ["conda-forge"]
    return [name.rstrip("/") for name in names]


async def fetch_micromamba(build: MicromambaBuild, directory: Path, channel: str, ca_bundle: bytes) -> bytes:
    """Return the program from `directory` or the agent's PATH, or else download it. May raise ExecutionError.

    If `channel` is a URL, the program is extracted from that channel's conda package. Otherwise it is downloaded
    from micromamba's releases on GitHub.
    """
    file = directory / f"micromamba-{build.platform}"
    if program := await run_in_thread(_load, build, file):
        return program
    is_mirror = "://" in channel
    if is_mirror:
        name = f"{build.platform}/micromamba-{_RELEASE}.tar.bz2"
        url = f"{channel}/{name}"
        expected_sha256 = build.package_sha256
    else:
        name = url = f"{_RELEASES_URL}/{_RELEASE}/{file.name}"
        expected_sha256 = build.program_sha256
    try:
        content = await _download(url, ca_bundle)
    except aiohttp.ClientResponseError as error:
        problem = f"HTTP status {error.status}"
    except (aiohttp.ClientError, OSError, ValueError) as error:
        problem = str(error) or type(error).__name__
    else:
        if hashlib.sha256(content).hexdigest() == expected_sha256:
            program = await run_in_thread(_unpack, content) if is_mirror else content
            with suppress(OSError):  # `_load` ignores an incomplete copy
                await run_in_thread(file.write_bytes, program)
            return program
        problem = "it has the wrong checksum"
    hint = "check the agent's proxy, or name a mirror of conda-forge as CONDA_CHANNELS in its step_defaults.env"
    raise ExecutionError(FailureClass.PULL, f"the agent could not download {name}: {problem}; {hint}")


def _load(build: MicromambaBuild, file: Path) -> bytes:
    """Return the program from `file` or from PATH if it has the pinned checksum, or else b""."""
    for path in (file, Path(shutil.which("micromamba") or file)):
        with suppress(OSError):
            program = path.read_bytes()
            if hashlib.sha256(program).hexdigest() == build.program_sha256:
                return program
    return b""


async def _download(url: str, ca_bundle: bytes) -> bytes:
    package = bytearray()
    tls = await run_in_thread(tls_trusting, ca_bundle)
    async with (
        aiohttp.ClientSession(middlewares=[through_proxy], timeout=_TIMEOUT, raise_for_status=True) as session,
        session.get(url, ssl=tls) as response,
    ):
        while len(package) <= _PACKAGE_BYTES_MAX and (chunk := await response.content.readany()):
            package += chunk
    return bytes(package)


def _unpack(package: bytes) -> bytes:
    with tarfile.open(fileobj=io.BytesIO(package)) as archive:
        member = archive.extractfile("bin/micromamba")
        assert member is not None, "the pinned package has the program"
        return member.read()
