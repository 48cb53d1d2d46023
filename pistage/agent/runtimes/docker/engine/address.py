"""Finds the container engine in the same way as the clients of Docker and Podman."""

from __future__ import annotations

import hashlib
import json
import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from pistage.errors import Code, PistageError
from pistage.value import Frozen

DEFAULT = "unix:///var/run/docker.sock"
_PODMAN_OF_ROOT: Final = "/run/podman/podman.sock"
#: Sockets of Docker Desktop, Colima, OrbStack and Rancher Desktop, relative to the home directory.
_DESKTOPS: Final = (".docker/run", ".docker/desktop", ".colima/default", ".orbstack/run", ".rd")
_OVER_TCP: Final = ("tcp://", "http://", "https://")


class EngineEndpoint(Frozen):
    """The address of an engine. With TLS, `certificates` is the directory of ca.pem, cert.pem and key.pem."""

    address: str
    certificates: Path | None = None
    certificates_origin: str = "DOCKER_CERT_PATH"


def find_engine(given: str = "") -> EngineEndpoint:
    """Return the engine that the settings name. If no setting names an engine, search the well-known sockets.

    `given` is the agent's `engine` setting, or "". If a setting names an engine that cannot be used, raise PistageError
    `usage` instead of falling back to another engine.
    """
    if given:
        return _named(given, "`engine`")
    if address := os.environ.get("DOCKER_HOST"):
        return _named(address, "DOCKER_HOST")
    if context := os.environ.get("DOCKER_CONTEXT"):
        return _of_context(context)
    if address := os.environ.get("CONTAINER_HOST"):
        return _named(address, "CONTAINER_HOST")
    context = _read_json(_docker_config() / "config.json").get("currentContext")
    if context and context != "default":
        return _of_context(str(context))
    found = _well_known_sockets()
    if len(found) > 1:  # an engine that has stopped may have left its socket behind
        listening = [path for path in found if _is_listening(path)]
        found = listening or found
    return EngineEndpoint(address=f"unix://{found[0]}" if found else DEFAULT)


def engine_address(given: str) -> str:
    """Return the address of the engine that `find_engine` selects."""
    return find_engine(given).address


def engine_sockets(given: str) -> list[str]:
    """Return the sockets of all known engines on this machine, whether or not they are selected."""
    found = _well_known_sockets()
    with suppress(PistageError):
        selected = socket_path(engine_address(given))
        if selected and os.path.lexists(selected):
            found.append(selected)
    return found


def socket_path(address: str) -> str | None:
    """Return the path of the engine's Unix socket, or None if the engine is reached over the network."""
    return address.removeprefix("unix://") if address.startswith("unix://") else None


def permission_error(address: str) -> PistageError | None:
    """Return an error with a remedy if this user may not open the engine's socket."""
    if (path := socket_path(address)) is None:
        return None
    remedy = "run as a user who may open it"
    try:
        group = Path(path).group()
    except PermissionError, KeyError:  # a parent directory is inaccessible, or the socket's group has no name
        pass
    except OSError:  # the problem is not a permission; for example, the socket does not exist
        return None
    else:
        if group != "root":
            remedy = f"add this user to the group {group} (`sudo usermod -aG {group} $USER`) and log in again"
    if os.access(path, os.W_OK):
        return None
    hint = f"{remedy}, or use rootless Docker or Podman"
    return PistageError(Code.FORBIDDEN, f"permission denied for the engine at {address}", hint=hint)


def _named(address: str, origin: str) -> EngineEndpoint:
    _refuse_unsupported(address, origin)
    # As in Docker's own clients, any non-empty value of the variable enables TLS.
    if address.startswith("https://") or (address.startswith(_OVER_TCP) and os.environ.get("DOCKER_TLS_VERIFY")):
        directory = Path(os.environ.get("DOCKER_CERT_PATH") or _docker_config())
        return EngineEndpoint(address=address, certificates=directory)
    return EngineEndpoint(address=address)


def _of_context(name: str) -> EngineEndpoint:
    if name == "default":
        return EngineEndpoint(address=DEFAULT)
    origin = f"the Docker context {name!r}"
    store = _docker_config() / "contexts"
    key = hashlib.sha256(os.fsencode(name)).hexdigest()
    match _read_json(store / "meta" / key / "meta.json"):
        case {"Endpoints": {"docker": {"Host": str(address), **options}}}:
            _refuse_unsupported(address, origin)
        case _:
            hint = "choose one from `docker context ls`, or set DOCKER_HOST"
            raise PistageError(Code.USAGE, f"{origin} is missing or unreadable in {store}", hint=hint)
    if address.startswith(_OVER_TCP) and options.get("SkipTLSVerify"):
        hint = "give the context the engine's CA certificate instead of skip-tls-verify"
        raise PistageError(Code.USAGE, f"{origin} turns off TLS verification, which is not supported", hint=hint)
    directory = store / "tls" / key / "docker"
    is_tls = address.startswith("https://") or os.path.lexists(directory)
    return EngineEndpoint(address=address, certificates=directory if is_tls else None, certificates_origin=origin)


def _refuse_unsupported(address: str, origin: str) -> None:
    if address.startswith("ssh://"):
        hint = "forward its socket (`ssh -NL $HOME/engine.sock:/var/run/docker.sock HOST`), and set DOCKER_HOST to it"
        raise PistageError(Code.USAGE, f"{origin} names an engine behind ssh://, which is not supported", hint=hint)
    if not address.startswith(("unix://", *_OVER_TCP)):
        hint = "write it as unix:///PATH or tcp://HOST:PORT"
        raise PistageError(Code.USAGE, f"{origin} has the unsupported engine address {address!r}", hint=hint)


def _well_known_sockets() -> list[str]:
    """Return the well-known sockets that exist, those of Docker first."""
    home = _home()
    runtime = Path(os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{os.getuid()}")
    podman_machine_directories = (runtime / "podman", Path(os.environ.get("TMPDIR") or "/tmp") / "podman")
    of_user = [
        runtime / "docker.sock",
        *(home / directory / "docker.sock" for directory in _DESKTOPS),
        runtime / "podman/podman.sock",
        *(path for directory in podman_machine_directories for path in _machine_sockets(directory)),
        home / ".local/share/containers/podman/machine/podman.sock",
    ]
    found = [DEFAULT.removeprefix("unix://"), *(str(path) for path in of_user if _is_own(path)), _PODMAN_OF_ROOT]
    return [path for path in found if os.access(path, os.F_OK)]


def _machine_sockets(directory: Path) -> list[Path]:
    """Return the API sockets of Podman's virtual machines in `directory`, that of the default machine first."""
    try:
        return sorted(directory.glob("*-api.sock"), key=lambda path: ("-default-" not in path.name, path))
    except OSError:
        return []


def _is_own(path: Path) -> bool:
    """Return whether this user owns both `path` and its directory.

    Without this check, another user could create a socket in /tmp and receive the agent's tasks.
    """
    try:
        return path.lstat().st_uid == path.parent.stat().st_uid == os.getuid()
    except OSError:
        return False


def _is_listening(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe, suppress(OSError):
        probe.setblocking(False)
        probe.connect(path)
        return True
    return False


def _home() -> Path:
    return Path(os.path.expanduser("~"))  # noqa: PTH111 - `Path.home` raises for a user without an account


def _docker_config() -> Path:
    return Path(os.environ.get("DOCKER_CONFIG") or _home() / ".docker")


def _read_json(file: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(file.read_bytes().strip() or b"{}"))
    except OSError:
        return {}
    except ValueError, TypeError:
        raise PistageError(Code.USAGE, f"{file} is not a JSON object", hint="repair it, or set DOCKER_HOST") from None
