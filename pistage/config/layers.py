"""Merges flags, environment variables, the configuration file and defaults, and records the origin of each value."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from pistage.config.converters import expand_home
from pistage.core.values.pem import certificates_in
from pistage.core.values.text import strip_invisible
from pistage.errors import Code, PistageError, closest_match
from pistage.file_status import is_file
from pistage.files import checked_token, read_bytes, read_certificates, read_secret, read_token_file
lazy from pistage.core.values.nodes import is_null, text_values
lazy from pistage.files import read_mapping

if TYPE_CHECKING:
    from pistage.config.client import ClientConfig
    from pistage.config.services import AgentConfig, MasterConfig


_PATH_CHARS_MAX: Final = 200  # a longer `tls_ca` value is a certificate, not a path
_DER_PREFIXES: Final = (b"\x30\x81", b"\x30\x82")  # how a binary certificate starts


class Config[Section: (MasterConfig, AgentConfig, ClientConfig)]:
    """Loaded settings, together with the origin (flag, variable, file or default) of each key's value."""

    settings: Section
    origins: Mapping[str, str]

    def __init__(self, settings: Section, origins: Mapping[str, str] | None = None) -> None:
        self.settings = settings
        self.origins = origins or {}


def load[Section: (MasterConfig, AgentConfig, ClientConfig)](
    kind: type[Section],
    *,
    flags: Mapping[str, object] | None = None,
    environ: Mapping[str, str] | None = None,
    file: Path | None = None,
) -> Config[Section]:
    """Load the settings class `kind` from `file`, the environment and `flags`, in increasing order of precedence.

    Flags that are None count as absent. Raises PistageError `usage` for an invalid value.
    """
    values: dict[str, object] = {}
    origins = dict.fromkeys(kind.model_fields, "default")
    variables = _variables(kind.model_fields, os.environ if environ is None else environ)
    layers: list[tuple[str, Mapping[str, object]]] = [
        (f"file {file}", _read_file(file, kind.model_fields) if file else {}),
        ("environment", variables),
        ("flag", {key: value for key, value in (flags or {}).items() if value is not None}),
    ]
    for origin, layer in layers:
        for key, value in layer.items():
            values[key] = value
            origins[key] = f"environment {_variable(key)}" if origin == "environment" else origin
    return Config(kind.resolved(values, origins), origins)


def peek(key: str, *, flags: Mapping[str, object], file: Path | None) -> object:
    """Read the raw value of the single setting `key` from the flags, the environment or the configuration file.

    Nothing is validated, so this works even if other settings are invalid. Return None if the setting is unset or the
    file is unreadable.
    """
    value = flags.get(key) or _variables([key], os.environ).get(key)
    if value:
        return value
    try:
        # Only a regular file can be read again; a pipe has already been consumed.
        node = read_mapping(file, what="the configuration") if file and is_file(file) else None
    except PistageError, OSError:
        return None
    return text_values(node.entries[key]) if node and key in node.entries else None


def read_token(settings: MasterConfig | AgentConfig | ClientConfig) -> str | None:
    """Return the token from the `token` or `token_file` setting, or None if neither is set."""
    if settings.token is None:
        return None if settings.token_file is None else read_token_file(settings.token_file)
    token = strip_invisible(settings.token)
    if not token:  # anyone could authenticate with an empty token
        raise PistageError(Code.USAGE, "the token is empty", hint="set token_file, or leave token out")
    return checked_token(token)


def read_authority(settings: AgentConfig | ClientConfig) -> str:
    """Return the CA certificates in the `tls_ca` setting, or in the file that it names. Return "" if it is unset."""
    value = settings.tls_ca.strip()
    if not _names_file(value):
        return value
    try:
        file = expand_home(Path(value))
        content = read_bytes(file, what="tls_ca", code=Code.USAGE)
        if content.startswith(_DER_PREFIXES):
            return read_certificates(file, what="tls_ca")  # raises an error that explains how to convert the file
        # The file may also contain bare base64 instead of PEM.
        return certificates_in(content).strip() or read_secret(file, what="tls_ca")
    except ValueError as error:
        raise PistageError(Code.USAGE, f"tls_ca: {error}", hint="write the full path of the file") from None


def _names_file(tls_ca: str) -> bool:
    """Return whether a value of `tls_ca` is a path, as opposed to the certificates themselves."""
    if len(tls_ca) >= _PATH_CHARS_MAX:
        return False
    looks_like_path = tls_ca.startswith(("/", "~")) or "." in tls_ca
    return looks_like_path or is_file(Path(tls_ca))


def _variable(key: str) -> str:
    return f"PISTAGE_{key.upper()}"


def _variables(known: Iterable[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Read the settings named in `known` from PISTAGE_* environment variables.

    Whitespace, such as Windows carriage returns, is stripped, and empty values are omitted.
    """
    seen = {key: strip_invisible(environ.get(_variable(key), "")) for key in known}
    return {key: text for key, text in seen.items() if text}


def _read_file(file: Path, known: Mapping[str, Any]) -> dict[str, object]:
    """Read a configuration file, keeping its values as strings, like those of flags and environment variables."""
    node = read_mapping(file, what="the configuration")
    if node is None:
        return {}
    for key in node.keys:
        name, colon, _ = key.partition(":")
        if colon:  # do not print the rest of the key, which may be a token
            raise PistageError(Code.USAGE, f"a space is missing after '{name}:' in {file}", hint="write 'name: value'")
        if key not in known:
            near = closest_match(key, known)
            hint = f"did you mean {near}?" if near else f"the keys are {', '.join(known)}"
            raise PistageError(Code.USAGE, f"unknown key {key!r} in {file}", hint=hint)
    return {key: text_values(value) for key, value in node.entries.items() if not is_null(value)}
