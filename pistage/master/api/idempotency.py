"""Reads the Idempotency-Key header, which lets the API recognize a retried request."""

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
    """Return the request's idempotency key, or None. Raises PistageError `usage` if the key is malformed."""
    key = request.headers.get("Idempotency-Key")
    if key is not None and (len(key) > limits.IDEMPOTENCY_KEY_CHARS_MAX or not _KEY.fullmatch(key)):
        raise PistageError(
            Code.USAGE, f"Idempotency-Key: expected 1 to {limits.IDEMPOTENCY_KEY_CHARS_MAX} visible ASCII characters"
        )
    return key


def digest_of_request(request: web.Request, *about: str | bool) -> str:
    """Return a digest that is the same for a request and its retries, or "" without an idempotency key.

    The digest covers the request's Idempotency-Key header and the values in `about`. A request with different `about`
    values therefore does not count as a retry.
    """
    key = idempotency_key(request)
    return "" if key is None else hashlib.sha256(json.dumps([key, *about]).encode()).hexdigest()
