"""Reading of user-supplied files: text, YAML settings, tokens, secrets and PEM certificates.

Error messages contain the name of the file, but never its content.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
lazy import ssl

from pistage import platforms
from pistage.core.values.pem import certificates_in, pem_in
from pistage.core.values.text import NoTextError, decode_source, decode_text, describe_character, strip_invisible
from pistage.errors import Code, PistageError
lazy from pistage.core.values.documents import read_tree
lazy from pistage.core.values.nodes import MapNode, UnreadableError

if TYPE_CHECKING:
    from collections.abc import Callable


_MAPPING_BYTES_MAX: Final = 8 << 20  # same as the size limit of a request
_PEM_HINT: Final = (
    "a certificate starts with -----BEGIN CERTIFICATE-----; "
    "convert a binary (DER) file with `openssl x509 -inform der -in FILE -out NEW_FILE`"
)
#: Codes of the diagnostics about an unquoted value that starts with a special YAML character, such as `*` or `!`. Their
#: messages repeat the value. In these files it is most likely a password, so `_NEEDS_QUOTES` is shown instead.
_UNQUOTED: Final = frozenset({"alias", "anchor", "tag", "unquoted-template"})
_NEEDS_QUOTES: Final = (
    "this value starts with a character that has a meaning in YAML",
    "put it in quotes if it is a string",
)


def read_text(file: str | Path, *, what: str = "", code: Code = Code.NOT_FOUND) -> str:
    """Read the text in `file`, or standard input if `file` is `-`.

    Raise `PistageError` with `code` if the file cannot be read, and with `invalid` if it is not text. `what` precedes
    the file name in messages, for example "the configuration".
    """
    return decoded(read_bytes(file, what=what, code=code), file, what=what)


def read_bytes(file: str | Path, *, what: str = "", code: Code = Code.NOT_FOUND, bytes_max: int = -1) -> bytes:
    """Read up to `bytes_max` bytes from a file (`-` is stdin). The default of -1 reads the whole file.

    Raise `PistageError` with `code` on failure.
    """
    try:
        with os.fdopen(os.dup(0), "rb") if str(file) == "-" else Path(file).open("rb") as stream:
            return stream.read(bytes_max)
    except OSError as error:
        raise PistageError(code, f"cannot read {display_name(file, what)}: {error.strerror}") from None


def decoded(data: bytes, file: str | Path, *, what: str = "", is_code: bool = False) -> str:
    """Convert the bytes `data` that were read from `file` to text, or raise `PistageError` (`invalid`).

    If `is_code` is set, the file is a script, and an encoding that the script declares is honored.
    """
    try:
        return decode_source(data) if is_code else decode_text(data)
    except NoTextError as error:
        where = f"{display_name(file, what)}:{error.line}:{error.column}"
        raise PistageError(Code.INVALID, f"{where}: it {error.message}", hint=error.hint) from None


def read_mapping(
    file: str | Path, *, what: str = "", code: Code = Code.USAGE, warn: Callable[[str], object] | None = None
) -> MapNode | None:
    """Read the mapping in a YAML or JSON file, or return None if the file is empty.

    Errors are raised as `PistageError` with `code`, and give the line and column. `warn` is called with a message for
    each value that probably does not mean what its author intended.
    """
    data = read_bytes(file, what=what, code=code, bytes_max=_MAPPING_BYTES_MAX + 1)
    if len(data) > _MAPPING_BYTES_MAX:
        message = f"{display_name(file, what)} has more than {_MAPPING_BYTES_MAX >> 20} MiB"
        raise PistageError(code, message, hint="is it the right file? Steps get large data as files")
    try:
        tree = read_tree(decoded(data, file, what=what))
    except UnreadableError as error:
        where = f"{display_name(file, what)}:{error.at.line}:{error.at.column}"
        message, hint = _NEEDS_QUOTES if error.code in _UNQUOTED else (error.message, error.hint)
        raise PistageError(code, f"{where}: {message}", hint=hint) from None
    for remark in tree.remarks:
        if warn is not None:
            where = f"{display_name(file, what)}:{remark.place.line}:{remark.place.column}"
            message, hint = _NEEDS_QUOTES if remark.code in _UNQUOTED else (remark.message, remark.hint)
            warn(f"{where}: {message} ({hint})")
    node = tree.root
    if node is None or isinstance(node, MapNode):
        return node
    raise PistageError(
        code, f"{display_name(file, what)}: expected a mapping of names to values", hint="write 'name: value' lines"
    )


def read_secret(file: str | Path, *, what: str = "") -> str:
    """Read a token or secret from a file and strip surrounding whitespace. Raise a `usage` error if it is empty."""
    text = strip_invisible(read_text(file, what=what, code=Code.USAGE))
    if not text:
        raise PistageError(Code.USAGE, f"{display_name(file, what)} is empty", hint="write it into the file")
    return text


def checked_token(token: str, what: str = "the token") -> str:
    """Return `token` if it is valid in an HTTP header. Otherwise raise a `usage` error."""
    if "\n" in token:
        raise PistageError(Code.USAGE, f"{what} has more than one line", hint="remove all lines except the token")
    for char in token:
        is_control = char < " " or char == "\x7f"
        if is_control and char != "\t":
            raise PistageError(
                Code.USAGE,
                f"{what} has {describe_character(char)} in it",
                hint="write it again, without terminal color codes",
            )
    return token


def read_token_file(file: str | Path, *, what: str = "the token file") -> str:
    """Read a token from a file. Raise `PistageError` if it is empty or not valid in an HTTP header."""
    return checked_token(read_secret(file, what=what), display_name(file, what))


def read_certificates(file: str | Path, *, what: str = "") -> str:
    """Read the certificates in a PEM file. Raise a `usage` error if the file is unreadable or has no certificate."""
    if not (found := certificates_in(read_bytes(file, what=what, code=Code.USAGE))):
        raise PistageError(Code.USAGE, f"{display_name(file, what)} has no certificate", hint=_PEM_HINT)
    return found


def tls_trusting(bundle: str | bytes, *, what: str = "the CA certificate", code: Code = Code.USAGE) -> ssl.SSLContext:
    """Create a TLS client context that trusts only the certificates in the PEM string `bundle`.

    An empty `bundle` selects the system's trust store. Raise `PistageError` with `code` if it is not valid PEM.

    Use this instead of `ssl.create_default_context`, which rejects CAs that curl, Git and Docker accept.
    """
    if not bundle:
        return _client_context()
    with suppress(ssl.SSLError):
        found = certificates_in(bundle)
        if "TRUSTED CERTIFICATE" in found:  # Red Hat's CA bundles use this form, which `ssl` reads only from a file
            with platforms.private_file(found) as file:
                return _client_context(cafile=file)
        if found:
            return _client_context(cadata=found)
    raise PistageError(code, f"{what} is not in PEM format", hint=_PEM_HINT)


def tls_trusting_file(file: Path | None, *, what: str) -> ssl.SSLContext:
    """Create a TLS client context that trusts only the certificates in `file`, or the system's if `file` is None.

    Raise a `usage` error if the file is unreadable or invalid.
    """
    if file is None:
        return tls_trusting("")
    return tls_trusting(read_certificates(file, what=what), what=display_name(file, what))


def load_key_pair(context: ssl.SSLContext, certificates: bytes, key: bytes) -> None:
    """Load a certificate chain and its private key, both given as PEM, into `context`.

    Raise `OSError` if they are invalid.
    """
    with platforms.private_file(certificates_in(certificates) + pem_in(key, "PRIVATE KEY")) as file:
        # Pass an empty password, or OpenSSL would prompt for one on the terminal.
        context.load_cert_chain(file, password="")


def display_name(file: str | Path, what: str = "") -> str:
    """Return a file name that is safe to print in a message, even if it is not valid UTF-8."""
    name = "standard input" if str(file) == "-" else str(file).encode("utf-8", "replace").decode()
    return f"{what} {name}".lstrip()


def _client_context(**authorities: Any) -> ssl.SSLContext:
    context = ssl.create_default_context(**authorities)
    # The strict checks reject a CA without the key usage extension, such as one from a plain `openssl req -x509`.
    # Without them, OpenSSL still verifies the chain and the host name.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
