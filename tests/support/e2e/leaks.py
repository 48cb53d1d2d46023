"""Secret values in many formats, and a search for leaks of them in files and output."""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping
from pathlib import Path
from urllib.parse import quote, quote_plus

from pistage.master.logs.compacted_file import CompactedFile
from tests.support.live_files import contents_in, files_in

VALUES = {
    "password": "S3cret/+pass word&'quoted'~ü",
    "token": "tok_7f3a91c04be2d85566aa",
    "ssh-key": "-----BEGIN KEY-----\nMIIEvQIBADANBgkq\nhkiG9w0B/+AQEF==\n-----END KEY-----\n",
    "unused": "nobody-has-ever-asked-for-this",
}
#: Secrets outside the secret store: of an input, registries, a webhook and a notification channel, and one in a file.
OTHERS = {
    "input": "given-to-the-run/+ü",
    "registry": 'authConfig\'s "password"',
    "webhook": "signs-each-delivery",
    "receiver": "path-of-a-chat-webhook",
    "header": "bearer-of-a-chat",
    "login": "kept-for-every-pull",
    "elsewhere": "stays/in+its file",
    "id-token": "eyJhbGciOiJFUzI1NiIs",  # the common prefix of identity tokens
}
EVERY = VALUES | OTHERS


def spellings(value: str) -> Iterator[bytes]:
    """Yield the value and each of its lines as raw bytes, base64, URL encoding and hex."""
    for text in {value, *value.splitlines()}:
        raw = text.encode()
        yield raw
        yield base64.b64encode(raw).rstrip(b"=")
        yield base64.urlsafe_b64encode(raw).rstrip(b"=")
        yield from (quote(text).encode(), quote(text, safe="").encode(), quote_plus(text).encode())
        yield raw.hex().encode()
        yield raw.hex().upper().encode()


def secrets_in(text: bytes, values: Mapping[str, str] = EVERY) -> list[str]:
    """Return the names of the secrets that occur in `text`, in any encoding."""
    return [name for name, value in values.items() if any(one in text for one in spellings(value))]


def stored(directory: Path, values: Mapping[str, str] = EVERY) -> list[str]:
    """Report the files that contain a secret, including data files, logs and backups."""
    found = []
    for path, content in contents_in(directory):
        found += [f"{path} holds {name}" for name in secrets_in(content, values)]
    for path in files_in(directory, "*.sealed"):
        sealed = CompactedFile.open(path)
        for step, stream in sealed.streams:
            found += [f"{path} holds {name}" for name in secrets_in(b"".join(sealed.blocks(step, stream)), values)]
    return found
