"""Stores the tokens that `pistage login` saves, each with its masters' URLs, and selects the one for a command."""

from __future__ import annotations

import copy
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
lazy import tempfile

from pistage.config.layers import Config
from pistage.errors import Code, PistageError
from pistage.files import read_text

if TYPE_CHECKING:
    from pistage.config.client import ClientConfig


class SavedLogin(NamedTuple):
    """A saved login: a user's token for one cluster, with the URLs and CA certificates of its masters."""

    servers: Sequence[str]  # URLs without a trailing slash
    tls_ca: str  # the certificates themselves, not a path
    user: str
    token_id: str
    token: str

    def __repr__(self) -> str:
        return f"KeptLogin(servers={self.servers}, user={self.user!r})"


def with_login(config: Config[ClientConfig], file: Path, *, weaker_origin: str) -> Config[ClientConfig]:
    """Fill in the client settings with the servers, CA certificate and token that `pistage login` saved.

    `file` holds the saved logins. A saved token is used only for the masters that issued the token. If `config` names
    neither a server nor a data directory, the servers of the newest login are used.

    A token in `config` takes precedence over the saved token, unless the token in `config` came from the user's own
    configuration file. `weaker_origin` is the label of that file in `config.origins`.
    """
    origins = dict(config.origins)
    # A user selects the local cluster with `--server ''`, or by setting a data directory and no server.
    has_chosen_cluster = origins["server"] != "default" or origins["data_dir"] != "default"
    wants_local_cluster = not config.settings.server and has_chosen_cluster
    if wants_local_cluster:
        return config
    login = login_for(config.settings.server, read_logins(file))
    if login is None:
        return config
    settings = copy.copy(config.settings)
    origin = origin_of_login(file)
    if not settings.server:
        settings.server = tuple(login.servers)
        origins["server"] = origin
    if not settings.tls_ca and login.tls_ca:
        settings.tls_ca = login.tls_ca
        origins["tls_ca"] = origin
    overridable = {"default", weaker_origin}
    if origins["token"] in overridable and origins["token_file"] in overridable:
        settings.token = login.token
        origins["token"] = origin
    return Config(settings, origins)


def origin_of_login(file: Path) -> str:
    """Return the label with which `pistage config` shows that a setting came from the saved logins in `file`."""
    return f"login {file}"


def login_for(servers: Sequence[str], logins: Sequence[SavedLogin]) -> SavedLogin | None:
    """Select the saved login whose token may be sent to the masters at the URLs `servers`.

    Return the first of `logins`, which are ordered newest first, that lists all of those URLs. Return None if no login
    does.
    """
    asked = {server.rstrip("/") for server in servers}
    return next((one for one in logins if asked <= set(one.servers)), None)


def read_logins(file: Path) -> list[SavedLogin]:
    """Read the saved logins, newest first. Raise PistageError `usage` if the file is damaged."""
    if not os.access(file, os.F_OK):
        return []
    text = read_text(file, what="the logins", code=Code.USAGE)
    try:
        logins = [SavedLogin(*(one[key] for key in SavedLogin._fields)) for one in json.loads(text)]
        json.dumps(logins, ensure_ascii=False).encode()  # reject lone surrogates, which cannot be sent in a request
    except ValueError, TypeError, KeyError, RecursionError:
        raise _damaged(file) from None
    if not all(_is_well_formed(login) for login in logins):
        raise _damaged(file)
    return logins


def write_logins(file: Path, logins: Sequence[SavedLogin]) -> None:
    """Atomically replace the logins file, readable only by the user. Raise PistageError `storage` on failure."""
    try:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd, draft = tempfile.mkstemp(dir=file.parent, prefix=f".{file.name}.")  # created with mode 0600
        try:
            with os.fdopen(fd, "w", encoding="utf-8") as stream:
                stream.write(json.dumps([one._asdict() for one in logins], indent=2) + "\n")
                stream.flush()
                os.fsync(fd)
            Path(draft).replace(file)
        finally:
            Path(draft).unlink(missing_ok=True)
    except OSError as error:
        hint = "set XDG_CONFIG_HOME to a directory that you can write to"
        raise PistageError(Code.STORAGE, f"cannot write {file}: {error.strerror}", hint=hint) from None


def _is_well_formed(login: SavedLogin) -> bool:
    """Check the types of a login that was read from JSON: a non-empty list of servers, and otherwise only strings."""
    if not isinstance(login.servers, list) or not login.servers:
        return False
    texts = (*login.servers, login.tls_ca, login.user, login.token_id, login.token)
    return all(isinstance(text, str) for text in texts)


def _damaged(file: Path) -> PistageError:
    return PistageError(Code.USAGE, f"{file} is damaged", hint="remove it, and run `pistage login` again")
