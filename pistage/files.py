"""Reads files that people write. Errors contain the name of the file, never its content."""

from __future__ import annotations

import os
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from pistage.core.values.pem import certificates_in, pem_in
from pistage.core.values.text import NoTextError, decode_source, decode_text, describe_character, strip_invisible
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Iterator

    from pistage.core.values.nodes import MapNode

_MAPPING_BYTES_MAX: Final = 8 << 20  # as much as a request may have
_PEM_HINT: Final = "a certificate begins with -----BEGIN CERTIFICATE-----"
#: Findings that quote a value which begins with a sign of YAML. In these files it is most likely a password.
_UNQUOTED: Final = frozenset({"alias", "anchor", "tag", "unquoted-template"})
_NEEDS_QUOTES: Final = (
    "this value starts with a character that has a meaning in YAML",
    "put it in quotes if it is a text",
)


def read_text(file: str | Path, *, what: str = "", code: Code = Code.NOT_FOUND) -> str:
    """The text of a file; `-` is standard input. PistageError `code` if it cannot be read, `invalid` if it is no text.

    `what` describes the file in messages, before its name: "the configuration".
    """
    return decoded(read_bytes(file, what=what, code=code), file, what=what)


def read_bytes(file: str | Path, *, what: str = "", code: Code = Code.NOT_FOUND, bytes_max: int = -1) -> bytes:
    """The bytes of a file, at most `bytes_max`; `-` is standard input. PistageError `code` if it cannot be read."""
    try:
        with os.fdopen(os.dup(0), "rb") if str(file) == "-" else Path(file).open("rb") as stream:
            return stream.read(bytes_max)
    except OSError as error:
        raise PistageError(code, f"cannot read {display_name(file, what)}: {error.strerror}") from None


def decoded(data: bytes, file: str | Path, *, what: str = "", is_code: bool = False) -> str:
    """Decode the content of a file. With `is_code` a script may declare its encoding."""
    try:
        return decode_source(data) if is_code else decode_text(data)
    except NoTextError as error:
        where = f"{display_name(file, what)}:{error.line}:{error.column}"
        raise PistageError(Code.INVALID, f"{where}: it {error.message}", hint=error.hint) from None


def read_mapping(
    file: str | Path, *, what: str = "", code: Code = Code.USAGE, warn: Callable[[str], object] | None = None
) -> MapNode | None:
    """The mapping in a YAML or JSON file, None for an empty one; PistageError `code` says what is wrong, and where.

    `warn` is called with a message for each text that its author probably meant otherwise.
    """
    from pistage.core.values.documents import read_tree
    from pistage.core.values.nodes import MapNode, UnreadableError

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
    """The token or secret in a file, without blanks around it; PistageError `usage` if the file is empty."""
    text = strip_invisible(read_text(file, what=what, code=Code.USAGE))
    if not text:
        raise PistageError(Code.USAGE, f"{display_name(file, what)} is empty", hint="write it into the file")
    return text


def checked_token(token: str, what: str = "the token") -> str:
    """The token, if a header can hold it; else PistageError `usage`."""
    if "\n" in token:
        raise PistageError(Code.USAGE, f"{what} has more than one line", hint="keep the one that is the token")
    if control := next((char for char in token if (char < " " and char != "\t") or char == "\x7f"), ""):
        raise PistageError(
            Code.USAGE,
            f"{what} has {describe_character(control)} in it",
            hint="write it again, without terminal color codes",
        )
    return token


def read_token_file(file: str | Path, *, what: str = "the token file") -> str:
    """The token in a file; PistageError as from `read_secret` and `checked_token`."""
    return checked_token(read_secret(file, what=what), display_name(file, what))


def read_certificates(file: str | Path, *, what: str = "") -> str:
    """The certificates in a PEM file; PistageError `usage` if it cannot be read, or has none."""
    if not (found := certificates_in(read_bytes(file, what=what, code=Code.USAGE))):
        raise PistageError(Code.USAGE, f"{display_name(file, what)} has no certificate", hint=_PEM_HINT)
    return found


def tls_trusting(bundle: str | bytes, *, what: str = "the CA certificate", code: Code = Code.USAGE) -> ssl.SSLContext:
    """TLS that trusts only the certificates in a PEM text, or the system's if it is empty. PistageError `code`."""
    import ssl

    if not bundle:
        return ssl.create_default_context()
    with suppress(ssl.SSLError):
        if "TRUSTED CERTIFICATE" in (found := certificates_in(bundle)):  # as in Red Hat's bundles
            with _in_memory(found) as file:
                return ssl.create_default_context(cafile=file)
        if found:
            return ssl.create_default_context(cadata=found)
    raise PistageError(code, f"{what} is not in PEM format", hint=_PEM_HINT)


def tls_trusting_file(file: Path | None, *, what: str) -> ssl.SSLContext:
    """The same for a file, if there is one. PistageError `usage`."""
    if file is None:
        return tls_trusting("")
    return tls_trusting(read_certificates(file, what=what), what=display_name(file, what))


def load_key_pair(context: ssl.SSLContext, certificates: bytes, key: bytes) -> None:
    """Let TLS present a chain of certificates, from the contents of two PEM files. OSError if they are of no use."""
    with _in_memory(certificates_in(certificates) + pem_in(key, "PRIVATE KEY")) as file:
        context.load_cert_chain(file, password="")  # else OpenSSL asks for one at the terminal


def display_name(file: str | Path, what: str = "") -> str:
    """The name of a file for a message, whatever bytes it contains."""
    name = "standard input" if str(file) == "-" else str(file).encode("utf-8", "replace").decode()
    return f"{what} {name}".lstrip()


@contextmanager
def _in_memory(text: str) -> Iterator[str]:
    """The path of a file that is on no disk, for what `ssl` takes only from a file."""
    import tempfile

    has_memfd = hasattr(os, "memfd_create")  # Python as conda builds it has not
    with os.fdopen(os.memfd_create("pem"), "wb") if has_memfd else tempfile.TemporaryFile(dir="/dev/shm") as file:
        file.write(text.encode())
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"
