"""Parses incoming webhook requests ("deliveries") and verifies their signatures.

GitHub's signature format covers only the body, and Pistage's own format also covers a timestamp. GitLab does not sign
requests, but sends the secret itself.

The module also derives the deduplication keys by which a resent delivery is recognized. The body alone is not enough,
because two different deliveries can have the same body. The keys therefore use the delivery id or the timestamp.
GitHub's deliveries have only the id.
"""

from __future__ import annotations

import asyncio
import binascii
import hashlib
import hmac
import json
import re
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any, Final, NoReturn

from aiohttp import web

from pistage.core import limits
from pistage.core.triggers.webhooks import not_an_object
from pistage.core.values.json_depth import TooDeepError, bounded_loads
from pistage.core.values.text import NoTextError, decode_text, describe_character, encoding_of
from pistage.errors import Code, PistageError
from pistage.master.web import http
from pistage.value import Frozen

GITHUB_SIGNATURE: Final = "X-Hub-Signature-256"
GITHUB_DELIVERY: Final = "X-GitHub-Delivery"
GITHUB_EVENT: Final = "X-GitHub-Event"
GITLAB_SECRET: Final = "X-Gitlab-Token"
GITLAB_DELIVERY: Final = "Idempotency-Key"
GITLAB_EVENT: Final = "X-Gitlab-Event"
SIGNATURE: Final = "X-Pistage-Signature-256"
TIMESTAMP: Final = "X-Pistage-Timestamp"
_PREFIX: Final = "sha256="
FORM: Final = "application/x-www-form-urlencoded"
# A percent sign that does not begin an escape such as %20.
_LONE_PERCENT: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_REFUSED: Final = "the delivery's signature is wrong, or there is no such webhook"


class Proof(Frozen):
    """The value with which a webhook request authenticates itself.

    `text` is a signature, or the webhook's secret itself if `is_secret` is true.

    `signed_at` is the timestamp header as sent, or "" if the signature does not cover a timestamp.
    """

    text: bytes
    signed_at: str = ""
    is_secret: bool = False


class Delivery(Frozen):
    """A webhook delivery as it was received, before its signature is verified."""

    proof: Proof
    name: str  # the id that the sender gave the delivery, or ""
    event: str | None
    content_type: str
    body: bytes

    @property
    def signed_at(self) -> str:
        """Return the timestamp that the webhook request's signature covers, exactly as the sender wrote it.

        Return "" if the signature covers none.
        """
        return self.proof.signed_at

    def is_proven_by(self, secret: str) -> bool:
        """Return whether this webhook request was signed with `secret`, or contains the secret itself.

        The comparison runs in constant time.
        """
        if self.proof.is_secret:  # compare digests, so that timing does not reveal the secret's length
            presented = hashlib.sha256(self.proof.text).digest()
            expected = hashlib.sha256(secret.encode()).digest()
            return hmac.compare_digest(presented, expected)
        signed = hmac.new(secret.encode(), self._signed_prefix, hashlib.sha256)
        signed.update(self.body)
        return hmac.compare_digest(signed.hexdigest().encode(), self.proof.text)

    @property
    def _signed_prefix(self) -> bytes:
        """Return the bytes that the webhook signature covers ahead of the body: the timestamp and a dot, or nothing if
        no timestamp is signed.
        """
        return f"{self.signed_at}.".encode() if self.signed_at else b""

    def keys(self) -> tuple[str, ...]:
        """Return the deduplication keys that prevent a resent webhook request from starting a second run.

        There are two kinds of key: a digest of the delivery id, and a digest of the signed timestamp and the body. A
        request without an id has only the second. A request with an id has both if its timestamp is signed, and
        otherwise only the first.
        """
        id_key = hashlib.sha256(b"named\0" + _bytes_of(self.name)).hexdigest()
        if self.name and not self.signed_at:
            return (id_key,)
        signed = hashlib.sha256(f"signed\0{self.signed_at}\0".encode())
        signed.update(self.body)
        return (signed.hexdigest(), id_key) if self.name else (signed.hexdigest(),)

    def payload(self) -> bytes:
        """Return the webhook request's JSON object as bytes, from the body or from the form field `payload`.

        Raises PistageError `invalid` if the request has no JSON object. A large payload is fully validated only later,
        when its values are read.
        """
        try:
            is_plain_utf8 = encoding_of(self.body) == (b"", "utf-8")  # without a byte-order mark
            text = self.body if is_plain_utf8 else decode_text(self.body).encode()
            if self.content_type == FORM and not text.lstrip().startswith(b"{"):  # `curl -d` labels JSON as a form
                text = _form_payload(text)
            if len(text) <= limits.WEBHOOK_SMALL_BYTES_MAX:
                decoded = decode_text(text)
                bounded_loads(decoded, parse_constant=_refuse_constant)
                text = decoded.encode("utf-8", "surrogatepass")
        except json.JSONDecodeError as error:
            raise not_an_object(_cause_of(error)) from None
        except NoTextError as error:
            raise not_an_object(f"line {error.line}, column {error.column}: it {error.message}") from None
        except TooDeepError as error:
            raise not_an_object(str(error)) from None
        except ValueError:
            raise not_an_object() from None
        if not text.lstrip().startswith(b"{"):
            raise not_an_object()
        return text

    def refuse_unless_recent(self, now_ms: int, window_ms: int) -> None:
        """Raise PistageError `forbidden` if the signed timestamp is more than `window_ms` from the current time."""
        if self.signed_at and abs(now_ms - int(self.signed_at) * 1000) > window_ms:
            raise PistageError(
                Code.FORBIDDEN,
                f"the delivery's {TIMESTAMP} is more than {window_ms / 1000:g} s off",
                hint="send the current Unix time in seconds, and sign the request again",
            )


class BodySlots:
    """Limits how many webhook request bodies are in memory at once before their signatures are verified.

    Anyone can send such requests, so they must not be able to exhaust the memory. Requests over the limit wait.
    """

    def __init__(self) -> None:
        self._small = asyncio.Semaphore(limits.WEBHOOKS_AT_ONCE)
        self._large = asyncio.Semaphore(limits.WEBHOOKS_LARGE_AT_ONCE)

    def of(self, request: web.Request) -> AbstractAsyncContextManager[Any]:
        """Return a context manager that limits how many webhook request bodies are in memory at once.

        Read and verify the body of `request` inside the `async with` block. Small and large bodies have separate
        limits, and tiny bodies never wait.
        """
        size = request.content_length
        if size is not None and size <= limits.WEBHOOK_TINY_BYTES_MAX:
            return nullcontext()
        return self._large if size is None or size > limits.WEBHOOK_SMALL_BYTES_MAX else self._small


def rejection_response(error: PistageError) -> web.Response:
    """Build the error response for a rejected webhook request.

    If the request was unsigned, the WWW-Authenticate header asks for an HMAC signature instead of a token.
    """
    refusal = http.problem(error)
    if error.code is Code.UNAUTHENTICATED:
        refusal.headers["WWW-Authenticate"] = "HMAC-SHA256"
    return refusal


def proof_in(headers: Mapping[str, str]) -> Proof:
    """Extract the signature or secret from a delivery's headers. Raises the same errors as `signature_in`."""
    if GITLAB_SECRET in headers and SIGNATURE not in headers and GITHUB_SIGNATURE not in headers:
        return Proof(text=_bytes_of(headers[GITLAB_SECRET]), is_secret=True)
    text, signed_at = signature_in(headers)
    return Proof(text=text, signed_at=signed_at)


def signature_in(headers: Mapping[str, str]) -> tuple[bytes, str]:
    """Return the signature in a delivery's headers, and the timestamp that it covers.

    Raises PistageError `unauthenticated` if there is no signature, or `forbidden` if it is malformed.
    """
    is_ours = SIGNATURE in headers
    signed_at = headers.get(TIMESTAMP, "") if is_ours else ""
    signature = headers.get(SIGNATURE if is_ours else GITHUB_SIGNATURE)
    if signature is None:
        raise PistageError(
            Code.UNAUTHENTICATED,
            "the delivery is not signed",
            hint=f"send {GITHUB_SIGNATURE}: sha256=… with the HMAC-SHA-256 of the body; at GitLab set the secret token",
        )
    is_time = 0 < len(signed_at) <= 12 and signed_at.isascii() and signed_at.isdigit()
    if not signature.startswith(_PREFIX) or (is_ours and not is_time):
        raise wrong_signature()
    return _bytes_of(signature.removeprefix(_PREFIX).lower()), signed_at


def wrong_signature() -> PistageError:
    """Build the error for a wrong signature. An unknown webhook gets the same error, so that names cannot be probed."""
    return PistageError(Code.FORBIDDEN, _REFUSED)


def name_in(headers: Mapping[str, str], header: str = GITHUB_DELIVERY) -> str:
    """Return the unique id that the sender of a webhook request gave it in the HTTP `header`, or "" if there is
    none.
    """
    return headers.get(header, "")[: limits.WEBHOOK_DELIVERY_CHARS_MAX]


def delivery_of(request: web.Request, proof: Proof, body: bytes) -> Delivery:
    """Collect the delivery id, event type, content type and body of a webhook request in a `Delivery`.

    `proof` is the signature or secret that the sender presented.
    """
    name = name_in(request.headers, GITLAB_DELIVERY if proof.is_secret else GITHUB_DELIVERY)
    return Delivery(
        proof=proof, name=name, event=_event_in(request.headers, proof), content_type=request.content_type, body=body
    )


def _event_in(headers: Mapping[str, str], proof: Proof) -> str | None:
    """Return the event name in GitHub's spelling. For example, GitLab's `Push Hook` becomes `push`.

    Only GitLab sends the secret itself, so `proof.is_secret` identifies its deliveries.
    """
    event = headers.get(GITLAB_EVENT if proof.is_secret else GITHUB_EVENT)
    if event is None:
        return None
    text = _bytes_of(event).decode("utf-8", "replace")
    return text.removesuffix(" Hook").replace(" ", "_").lower() if proof.is_secret else text


def _cause_of(error: json.JSONDecodeError) -> str:
    """Describe a JSON syntax error and its position, quoting at most one character of the payload."""
    character = error.doc[error.pos : error.pos + 1]
    before = error.doc[: error.pos].rstrip()
    if "trailing comma" in error.msg or (character in {"}", "]"} and before.endswith(",")):
        cause = "trailing ',' before a closing bracket"
    else:
        cause = f"JSON cannot have {describe_character(character)} there" if character else "it ends too early"
    return f"line {error.lineno}, column {error.colno}: {cause}"


def _form_payload(body: bytes) -> bytes:
    """Return the decoded value of the form field `payload`, or no bytes if the body does not start with that field."""
    # The field must come first. Pistage's signature covers `TIMESTAMP.BODY`, and GitHub's covers only the body. An
    # attacker could therefore resend `TIMESTAMP.BODY` as a form with the same signature in GitHub's header, for which
    # no timestamp is checked. Such a form starts with digits, so it is rejected here.
    if not body.startswith(b"payload="):
        return b""
    encoded, _, _ = body.removeprefix(b"payload=").partition(b"&")
    value = _LONE_PERCENT.sub(b"%25", encoded)
    # Decode the percent-encoding as quoted-printable, which differs only in its escape character. This decoder is 30
    # times as fast as urllib's. Each literal `=` is escaped first, and then `%20` is rewritten as `=20`.
    return binascii.a2b_qp(value.replace(b"+", b" ").replace(b"=", b"=3D").replace(b"%", b"="))


def _bytes_of(text: str) -> bytes:
    """Return the raw bytes of a header value, which need not be valid UTF-8."""
    return text.encode("utf-8", "surrogateescape")


def _refuse_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is not JSON")
