"""The Idempotency-Key by which a repeated request is known."""

from __future__ import annotations

import hashlib
import json
import re
from typing import Final

from aiohttp import web

from pistage.core import limits
from pistage.errors import Code, PistageError

_KEY: Final = re.compile(r"[\x21-\x7e]+")


def idempotency_key(request: web.Request) -> str | None:
    """The key of a request, if it has one. PistageError `usage` for a bad one."""
    key = request.headers.get("Idempotency-Key")
    if key is not None and (len(key) > limits.IDEMPOTENCY_KEY_CHARS_MAX or not _KEY.fullmatch(key)):
        raise PistageError(
            Code.USAGE, f"Idempotency-Key: expected 1 to {limits.IDEMPOTENCY_KEY_CHARS_MAX} visible ASCII characters"
        )
    return key


def digest_of_request(request: web.Request, *about: str | bool) -> str:
    """A digest of the key and of what else must be the same in a repeated request; "" without a key."""
    key = idempotency_key(request)
    return "" if key is None else hashlib.sha256(json.dumps([key, *about]).encode()).hexdigest()
