"""The cluster key: a secret shared by all masters, from which they derive a separate key for each purpose.

The first line of the key file contains 32 random bytes in base64. During a rotation, the previous key is on the second
line. This module does not know what the derived keys are used for.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import math
import os
import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from pistage import platforms
from pistage.core.values.text import NoTextError, decode_text, strip_invisible
from pistage.errors import Code, PistageError
from pistage.file_status import exists

_KEY_BYTES: Final = 32
_LINES_MAX: Final = 2
_FILE_BYTES_MAX: Final = 4096


class ClusterKey:
    """One cluster key.

    The key is never displayed. Its `fingerprint` identifies it without revealing anything about it.
    """

    __slots__ = ("_root", "fingerprint")

    def __init__(self, secret: bytes) -> None:
        # HKDF-Extract without a salt (RFC 5869, section 2.2).
        self._root = hmac.new(bytes(hashlib.sha256().digest_size), secret, hashlib.sha256).digest()
        self.fingerprint = self.derive("fingerprint", 8).hex()

    def derive(self, purpose: str, length: int = 32) -> bytes:
        """Derive a key for one purpose. It reveals neither the cluster key nor the keys for other purposes."""
        # HKDF-Expand (RFC 5869, section 2.3).
        block_count = math.ceil(length / hashlib.sha256().digest_size)
        derived = b""
        block = b""
        for number in range(1, block_count + 1):
            message = block + f"pistage {purpose}".encode() + bytes([number])
            block = hmac.new(self._root, message, hashlib.sha256).digest()
            derived += block
        return derived[:length]


def read_cluster_keys(path: Path) -> tuple[ClusterKey, ...]:
    """Read the keys in a cluster key file, the current one first.

    Raises PistageError `usage` if the file is invalid. The message never contains a key.
    """
    lines = _lines_of(path)
    if not 1 <= len(lines) <= _LINES_MAX:
        raise _unusable(path, f"has {len(lines)} lines; expected a key, optionally followed by the previous key")
    keys = []
    for number, line in enumerate(lines, 1):
        try:
            secret = base64.b64decode(line, validate=True)
        except binascii.Error, ValueError:
            secret = b""
        if len(secret) != _KEY_BYTES:
            raise _unusable(path, f"has no key in line {number}; expected {_KEY_BYTES} bytes in base64")
        keys.append(ClusterKey(secret))
    return tuple(keys)


def make_key_file(path: Path) -> ClusterKey:
    """Generate a key and write it to a new file that only its owner can read.

    Raises PistageError `conflict` if the file exists.
    """
    if exists(path):
        raise PistageError(
            Code.CONFLICT,
            f"{path} exists, and may be the only key that decrypts a cluster's secrets",
            hint="to replace the key in it, add --replace",
        )
    _write(path, [_new_line()])
    return read_cluster_keys(path)[0]


def replace_key(path: Path) -> ClusterKey:
    """Start a key rotation by inserting a new key before the existing one.

    Raises PistageError `conflict` if the file already has two keys.
    """
    if len(read_cluster_keys(path)) > 1:
        raise PistageError(
            Code.CONFLICT,
            f"{path} has two keys: the previous key is still being replaced",
            hint="finish that first: `pistage secret rotate-key`, then remove the second line on every master",
        )
    _write(path, [_new_line(), *_lines_of(path)])
    return read_cluster_keys(path)[0]


def wrong_key(what_needs_it: str, needed: str, present: Iterable[str]) -> PistageError:
    """Build the error for a master that lacks the `needed` cluster key. `needed` and `present` are fingerprints."""
    return PistageError(
        Code.USAGE,
        f"{what_needs_it} the cluster key {needed}, and cluster_key_file has {' and '.join(present) or 'none'}",
        hint=f"set it to that key's file; if it is lost, add {needed} to lost_cluster_keys"
        " (docs/operations/cluster-key.md)",
    )


def _new_line() -> str:
    return base64.b64encode(secrets.token_bytes(_KEY_BYTES)).decode()


def _lines_of(path: Path) -> list[str]:
    try:
        with path.open("rb") as file:
            text = decode_text(file.read(_FILE_BYTES_MAX))
    except NoTextError:
        raise _unusable(path, f"has no key: it is not text; expected {_KEY_BYTES} bytes in base64") from None
    except OSError as error:
        hint = "`pistage cluster key FILE` writes one; every master needs the same"
        raise PistageError(Code.USAGE, f"cannot read the cluster key {path}: {error.strerror}", hint=hint) from None
    return [line for line in map(strip_invisible, text.splitlines()) if line]


def _write(path: Path, lines: list[str]) -> None:
    """Replace the key file atomically, since a partially written key would be useless."""
    scratch = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        fd = os.open(scratch, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            with os.fdopen(fd, "w", encoding="ascii", newline="\n") as file:
                file.write("".join(f"{line}\n" for line in lines))
                file.flush()
                platforms.sync_file(file.fileno())
            if exists(path):
                _copy_owner(path, scratch)
            scratch.replace(path)
        finally:
            scratch.unlink(missing_ok=True)
    except OSError as error:
        raise PistageError(Code.STORAGE, f"cannot write {path}: {error.strerror}") from None


def _copy_owner(source: Path, target: Path) -> None:
    old = source.stat()
    new = target.stat()
    if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
        os.chown(target, old.st_uid, old.st_gid)


def _unusable(path: Path, problem: str) -> PistageError:
    return PistageError(Code.USAGE, f"the cluster key {path} {problem}", hint="`pistage cluster key FILE` writes one")
