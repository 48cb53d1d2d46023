"""The configuration files, keys and units that `cluster init --install` writes. It never replaces a file."""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from urllib.parse import urlsplit

from pistage.agent.runtimes.docker.engine.address import engine_address
from pistage.agent.runtimes.oci.tools import find_programs
from pistage.cli.commands.cluster.init_files import TOKEN_BYTES, as_pem, listen_address
from pistage.cli.commands.cluster.install.machine import USER, InstallStep, LocalMachine, has_files
from pistage.cli.commands.cluster.install.options import InstallOptions
from pistage.cli.local.embedded import DEFAULT_IMAGE
from pistage.cli.local.home import LocalDataDir
from pistage.cli.local.probes import probe_engine
from pistage.config.layers import load
from pistage.config.services import AgentConfig, MasterConfig
from pistage.core.values.text import decode_text
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.secrets.cluster_key import make_key_file, read_cluster_keys
from pistage.master.tls.certificates import read_authorities
from pistage.predefined import deployment_file

_PRIVILEGED_PORTS: Final = range(1024)
_PORT_DROP_IN: Final = "[Service]\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n"


def missing_files(machine: LocalMachine, options: InstallOptions) -> Iterator[InstallStep]:
    """Yield a step for each missing file. Raises PistageError if an existing one contradicts `options`."""
    directory = machine.config_dir
    key, authority = _read_key(machine, options)
    write_private = partial(machine.write, mode=0o600, owner=f"{USER}:{USER}")
    write_shared = partial(machine.write, mode=0o640, owner=f"root:{USER}")
    write_public = partial(machine.write, mode=0o644, owner="root:root")
    # Each file has its text, and the function that writes it with the right mode and owner.
    files = {
        machine.key_file: (key, write_private),
        directory / "token": (secrets.token_hex(TOKEN_BYTES) + "\n", write_private),
        directory / "master.yaml": (_master_file(machine, options), write_shared),
        directory / "agent.yaml": (_agent_file(machine, options), write_shared),
    }
    has_systemd = not options.phase  # --phase is only for machines without systemd
    for name, text in _units(options):
        if has_systemd:
            files[machine.unit_dir / name] = (text, write_public)
    client = {"server": options.local_url, "token_file": directory / "token"}
    if not options.is_behind_proxy:
        files[directory / "ca.pem"] = (as_pem(authority), write_public)
        client["tls_ca"] = directory / "ca.pem"
    files[directory / "client.yaml"] = (_as_yaml(client), write_shared)
    missing = [file for file in files if not exists(file)]
    # On a first installation, set the directory's mode and owner even if it exists. The administrator may have created
    # it beforehand, to hold the TLS certificate.
    if not exists(directory / "master.yaml"):
        title = f"create {directory}, for root and the group {USER}"
        yield InstallStep(title=title, apply=partial(machine.make_directory, directory, 0o750, f"root:{USER}"))
    for file in missing:
        text, write = files[file]
        yield InstallStep(title=f"write {file}", apply=partial(write, file, text))


def _read_key(machine: LocalMachine, options: InstallOptions) -> tuple[str, str]:
    """Return the text of the cluster key file, and its CA certificates. Only a cluster without data gets a new key."""
    dev_key_file = LocalDataDir(options.dev_dir).cluster_key_file if options.dev_dir else None
    key_file = machine.key_file if exists(machine.key_file) else dev_key_file
    if has_files(machine.master_dir) and not exists(machine.key_file):
        message = f"{machine.master_dir} has the data of a cluster, but {machine.key_file} is missing"
        raise PistageError(Code.CONFLICT, message, hint="restore that cluster's key, or move its data away")
    if dev_key_file and key_file and not _has_current_key_of(key_file, dev_key_file):
        message = f"{key_file} is not the key of `pistage dev`, so its secrets would be unreadable"
        raise PistageError(Code.CONFLICT, message, hint="omit --from-dev, or move the existing installation away")
    with TemporaryDirectory() as scratch:
        if key_file is None:
            key_file = Path(scratch, "key")
            make_key_file(key_file)
        authority = read_authorities(key_file)
        return decode_text(key_file.read_bytes()), authority


def _has_current_key_of(key_file: Path, dev_key_file: Path) -> bool:
    """Return whether `key_file` contains the current key of `pistage dev`, which is the first in `dev_key_file`."""
    dev_key = read_cluster_keys(dev_key_file)[0]
    return dev_key.fingerprint in [key.fingerprint for key in read_cluster_keys(key_file)]


def _master_file(machine: LocalMachine, options: InstallOptions) -> str:
    """Return the text of master.yaml.

    If the file exists, raise PistageError unless it has the `chosen` settings. Its values for `defaults` may differ.
    """
    file = machine.config_dir / "master.yaml"
    is_behind_proxy = options.is_behind_proxy
    chosen = {
        "listen": urlsplit(options.local_url).netloc if is_behind_proxy else listen_address(options.url),
        "advertise": options.url,
        "tls": "off" if is_behind_proxy else "on",
        **({"tls_cert": options.tls_cert, "tls_key": options.tls_key} if options.tls_cert else {}),
        "data_dir": machine.master_dir,
        "cluster_key_file": machine.key_file,
        "token_file": machine.config_dir / "token",
    }
    if exists(file):
        _refuse_differences(file, load(MasterConfig, environ={}, file=file).settings, chosen)
    elif exists(machine.config_dir / "master-1.yaml"):
        message = f"{machine.config_dir} has the files of `cluster init` without --install"
        raise PistageError(Code.CONFLICT, message, hint="link this master's file: ln -s master-1.yaml master.yaml")
    defaults = {"public_url": options.url.removesuffix(":443"), "default_image": DEFAULT_IMAGE}
    if is_behind_proxy:
        defaults["trusted_proxies"] = "127.0.0.1"
    return _as_yaml(chosen | defaults)


def _agent_file(machine: LocalMachine, options: InstallOptions) -> str:
    """Return the text of agent.yaml. If the file is new, first check that its runtime is available."""
    file = machine.config_dir / "agent.yaml"
    chosen: dict[str, object] = {"runtime": options.runtime, "data_dir": machine.agent_dir}
    if exists(file):
        _refuse_differences(file, load(AgentConfig, environ={}, file=file).settings, chosen)
    elif options.runtime == "docker":
        engine = asyncio.run(probe_engine())
        if not engine.is_usable:
            hint = engine.hint or "install and start Docker or Podman, or install runc and add --runtime oci"
            raise PistageError(Code.UNAVAILABLE, f"the agent needs a container engine: {engine.reason}", hint=hint)
        # Record the engine that was just found, because the service lacks this shell's DOCKER_HOST and Docker context.
        chosen["engine"] = engine_address("")
    elif not find_programs():
        raise PistageError(Code.UNAVAILABLE, "--runtime oci needs runc or crun", hint="install one of them")
    trust = {} if options.is_behind_proxy else {"tls_ca": machine.config_dir / "ca.pem"}
    return _as_yaml({"masters": options.local_url, **trust, **chosen})


def _units(options: InstallOptions) -> Iterator[tuple[str, str]]:
    yield from ((name, deployment_file(name)) for name in ("pistage-master.service", "pistage-agent.service"))
    if urlsplit(options.local_url).port in _PRIVILEGED_PORTS:
        yield "pistage-master.service.d/port.conf", _PORT_DROP_IN
    if options.runtime == "oci":
        yield "pistage-agent.service.d/oci.conf", deployment_file("pistage-agent-oci.conf")


def _refuse_differences(file: Path, settings: object, chosen: Mapping[str, object]) -> None:
    for key, wanted in chosen.items():
        found = getattr(settings, key)
        if found != wanted:
            raise PistageError(
                Code.CONFLICT,
                f"{file} has `{key}: {found or ''}`, but these options need {wanted}",
                hint=f"repeat the earlier options; to change them, stop both services and remove {file.parent}/*.yaml",
            )


def _as_yaml(settings: Mapping[str, object]) -> str:
    return "".join(f"{key}: {json.dumps(str(value), ensure_ascii=False)}\n" for key, value in settings.items())
