"""External secret sources: files, the master's environment variables, Vault or OpenBao, and credential helpers.

A "place" is the address of one value, such as `env:TOKEN` or `vault:team/app#password`. A "document" is what one read
returns: the same address without a Vault field.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Final, NoReturn

from pistage.config.services import MasterConfig
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.files import read_text
from pistage.master.secrets.credential_helpers import CredentialHelpers
from pistage.master.secrets.vault import VaultReader
from pistage.wire.secrets import RegistryLogin

_VAULT_PLACE: Final = re.compile(r"[^/]+/.*[^/]")  # MOUNT/PATH, without a leading or trailing slash
_FORMS: Final = "write file:NAME, env:NAME or vault:MOUNT/PATH#FIELD"


class StoredLogin(RegistryLogin):
    """A registry login as it is stored.

    If `source` is set, the password is read from there. A credential helper (`helper:NAME`) also supplies the user
    name, unless the login has one.
    """

    source: str = ""


class SecretSources:
    """Reads secrets from the external sources that this master's settings allow. Secrets are never cached."""

    def __init__(self, settings: MasterConfig) -> None:
        self._settings = settings
        self._readers: Final[Mapping[str, Callable[[str], Awaitable[str | Mapping[str, Any]]]]] = {
            "file": self._from_file,
            "env": self._from_variable,
            "vault": self._from_vault,
        }
        self._vault = VaultReader(settings)
        self._helpers = CredentialHelpers()

    async def read_all(self, places: Mapping[str, str]) -> dict[str, str]:
        """Read each secret from its source in `places`, and return the values by name.

        Fields of the same Vault secret are read in one request, so they are consistent with each other. Raises
        PistageError `unavailable` if a source may recover, and other codes for permanent problems.
        """
        async with asyncio.TaskGroup() as group:
            documents = {_document(place) for place in places.values()}
            reads = {document: group.create_task(self._outcome(document)) for document in documents}
        values = {}
        for name, place in places.items():
            try:
                values[name] = _value_in(reads[_document(place)].result(), place)
            except PistageError as error:
                raise PistageError(error.code, f"the secret {name!r}: {error.message}", hint=error.hint) from None
        return values

    async def read(self, place: str) -> str:
        """Read the value from a source such as `vault:team/app#password`. Raises PistageError on failure."""
        return _value_in(await self._read(_document(place)), place)

    async def read_login(self, stored: StoredLogin, registry: str) -> RegistryLogin:
        """Complete a login from its source. Raises PistageError, but never `not_found`, which means "no login"."""
        try:
            username, password = await self._username_and_password(stored, registry)
            if not (username and password):
                hint = "if the registry accepts its token as a password, pass the user name for that with -u"
                raise PistageError(Code.CONFLICT, "the helper gave no user name or no password", hint=hint)
        except PistageError as error:
            code = Code.CONFLICT if error.code is Code.NOT_FOUND else error.code
            raise PistageError(code, f"the login for {registry}: {error.message}", hint=error.hint) from None
        return RegistryLogin(username=username, password=password)

    async def _username_and_password(self, stored: StoredLogin, registry: str) -> tuple[str, str]:
        if not stored.source:
            return stored.username, stored.password
        kind, _, name = stored.source.partition(":")
        if kind == "helper":
            if name not in self._settings.credential_helpers:
                _refuse_unconfigured(stored.source, "credential_helpers")
            from_helper = await self._helpers.fetch(name, registry)
            # A helper gives "<token>" as the user name of an OAuth 2 refresh token, which has no user.
            return stored.username or from_helper.username.replace("<token>", ""), from_helper.password
        if not stored.username:
            raise PistageError(Code.INVALID, "its user name is missing", hint="pass it with -u")
        return stored.username, await self.read(stored.source)

    async def _read(self, document: str) -> str | Mapping[str, Any]:
        """Read a secret from an external address: a file, an environment variable or a Vault path.

        Returns a string for a file or a variable, and a mapping of all fields for a Vault secret.
        """
        kind, colon, rest = document.partition(":")
        if not colon or kind not in self._readers or not rest:
            raise PistageError(Code.INVALID, f"{document[:200]!r} is not a valid source of a secret", hint=_FORMS)
        return await self._readers[kind](rest)

    async def _from_file(self, name: str) -> str:
        directory = self._settings.secret_files
        if directory is None:
            _refuse_unconfigured("file", "secret_files")
        return await asyncio.to_thread(_file_in, directory, name)

    async def _from_variable(self, name: str) -> str:
        if name not in self._settings.secret_variables:
            _refuse_unconfigured(f"env:{name}", "secret_variables")
        value = os.environ.get(name)
        if not value:
            raise PistageError(Code.NOT_FOUND, f"this master was started without the variable {name}")
        return value

    async def _from_vault(self, place: str) -> dict[str, Any]:
        has_dot_segment = any(segment in {".", ".."} for segment in place.split("/"))
        if _VAULT_PLACE.fullmatch(place) is None or has_dot_segment:
            raise PistageError(Code.INVALID, f"{place[:200]!r} is not a valid Vault path", hint=_FORMS)
        if not self._settings.vault:
            _refuse_unconfigured("vault", "vault")
        return await self._vault.fields(place)

    async def _outcome(self, document: str) -> str | Mapping[str, Any] | PistageError:
        """Read a secret from an external source, and return any PistageError instead of raising it.

        Several sources are read concurrently, and an exception would cancel the other reads.
        """
        try:
            return await self._read(document)
        except PistageError as error:
            return error


def _document(place: str) -> str:
    """Strip the field from the address of a Vault secret: `vault:team/app#password` gives `vault:team/app`.

    Addresses of other secret sources are returned unchanged.
    """
    return place.partition("#")[0] if place.startswith("vault:") else place


def _value_in(read: str | Mapping[str, Any] | PistageError, place: str) -> str:
    """Extract and validate a secret's value from `read`, the response of an external secret source at the address
    `place`.

    Raises PistageError if the read failed, or if the value is empty, too long or contains a NUL character.
    """
    if isinstance(read, PistageError):
        raise read
    value = read if isinstance(read, str) else _field_in(read, place)
    if not value or "\0" in value or len(value.encode()) > limits.SECRET_BYTES_MAX:
        most = limits.SECRET_BYTES_MAX // limits.KIB
        raise PistageError(Code.INVALID, f"the value at {place} is not a string of 1 byte to {most} KiB")
    return value


def _field_in(fields: Mapping[str, Any], place: str) -> str:
    """Select one field of a Vault secret. `place` is the secret's address, such as `vault:team/app#password`.

    The `#FIELD` suffix may be omitted if the secret has only one field. A non-string value is encoded as JSON.
    """
    document, _, name = place.partition("#")
    if not name and len(fields) == 1:
        name = next(iter(fields))
    value = fields.get(name)
    if value is None:
        hint = f"write {document}#FIELD; it has {', '.join(sorted(fields)) or 'none'}"
        raise PistageError(Code.NOT_FOUND, f"{place} does not name an existing field", hint=hint)
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _file_in(directory: Path, name: str) -> str:
    """Read a file that must be inside `directory`. The trailing newline of a single line is removed."""
    if "\0" in name:
        raise PistageError(Code.INVALID, "a file name cannot contain the character U+0000")
    file = (directory / name).resolve()
    if not file.is_relative_to(directory.resolve()):
        raise PistageError(Code.FORBIDDEN, f"file:{name} is outside of secret_files")
    text = read_text(file)
    return text.removesuffix("\n").removesuffix("\r") if text.count("\n") == 1 else text


def _refuse_unconfigured(place: str, key: str) -> NoReturn:
    hint = f"set {key} in the configuration of every master, and restart them"
    raise PistageError(Code.CONFLICT, f"this master may not read secrets from {place}", hint=hint)
