"""Deliveries of webhooks: their signature, their payload, and the keys by which a repeat is recognised.

There are two signatures: GitHub's covers only the body, Pistage's also a timestamp. Two deliveries with the same body
differ in their id or in their timestamp. GitHub's events of equal content differ in nothing else. GitLab signs nothing,
but sends the secret itself.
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
_LONE_PERCENT: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_REFUSED: Final = "the delivery's signature is wrong, or there is no such webhook"


class Proof(Frozen):
    """How a sender proves that it knows the secret: by a signature, or with `is_secret` by the secret itself.

    `signed_at` is the text of a timestamp, "" if the signature does not cover one.
    """

    text: bytes
    signed_at: str = ""
    is_secret: bool = False


class Delivery(Frozen):
    """A delivery as it arrived."""

    proof: Proof
    name: str
    event: str | None
    content_type: str
    body: bytes

    @property
    def signed_at(self) -> str:
        """The text of the timestamp that is signed, too; "" if there is none."""
        return self.proof.signed_at

    def is_proven_by(self, secret: str) -> bool:
        """Whether the sender knows `secret`. Takes the same time for every wrong proof of one kind."""
        if self.proof.is_secret:  # compared as digests, so that the time tells nothing about its length
            given, known = (hashlib.sha256(text).digest() for text in (self.proof.text, secret.encode()))
            return hmac.compare_digest(given, known)
        signed = hmac.new(secret.encode(), self._signed_prefix, hashlib.sha256)
        signed.update(self.body)
        return hmac.compare_digest(signed.hexdigest().encode(), self.proof.text)

    @property
    def _signed_prefix(self) -> bytes:
        """The signed bytes before the body."""
        return f"{self.signed_at}.".encode() if self.signed_at else b""

    def keys(self) -> tuple[str, ...]:
        """The keys that identify a repeat: the sender's id for it, and the signed content if that has a timestamp."""
        named = hashlib.sha256(b"named\0" + _bytes_of(self.name)).hexdigest()
        if self.name and not self.signed_at:
            return (named,)
        signed = hashlib.sha256(f"signed\0{self.signed_at}\0".encode())
        signed.update(self.body)
        return (signed.hexdigest(), named) if self.name else (signed.hexdigest(),)

    def payload(self) -> bytes:
        """The JSON object that was sent, directly or as `payload` of a form. PistageError `invalid` for anything else.

        A large payload is not parsed here, but only where its values are read.
        """
        try:
            text = self.body if encoding_of(self.body) == (b"", "utf-8") else decode_text(self.body).encode()
            if self.content_type == FORM and not text.lstrip().startswith(b"{"):  # `curl -d` sends JSON as a form
                text = _form_payload(text)
            if len(text) <= limits.WEBHOOK_SMALL_BYTES_MAX:
                decoded = decode_text(text)
                json.loads(decoded, parse_constant=_refuse_constant)
                text = decoded.encode("utf-8", "surrogatepass")
        except json.JSONDecodeError as error:
            raise not_an_object(_cause_of(error)) from None
        except NoTextError as error:
            raise not_an_object(f"line {error.line}, column {error.column}: it {error.message}") from None
        except (ValueError, RecursionError):
            raise not_an_object() from None
        if not text.lstrip().startswith(b"{"):
            raise not_an_object()
        return text

    def refuse_unless_recent(self, now_ms: int, window_ms: int) -> None:
        """PistageError `forbidden` if the timestamp differs from now by more than the window."""
        if self.signed_at and abs(now_ms - int(self.signed_at) * 1000) > window_ms:
            raise PistageError(
                Code.FORBIDDEN,
                f"the delivery's {TIMESTAMP} is more than {window_ms / 1000:g} s off",
                hint="send the current Unix time in seconds, and sign the request again",
            )


class BodySlots:
    """Limits how many unchecked bodies are in memory at once, since anybody may send. Further ones wait."""

    def __init__(self) -> None:
        self._small = asyncio.Semaphore(limits.WEBHOOKS_AT_ONCE)
        self._large = asyncio.Semaphore(limits.WEBHOOKS_LARGE_AT_ONCE)

    def of(self, request: web.Request) -> AbstractAsyncContextManager[Any]:
        """Read and check the body of the request in this block."""
        size = request.content_length
        if size is not None and size <= limits.WEBHOOK_TINY_BYTES_MAX:
            return nullcontext()
        return self._large if size is None or size > limits.WEBHOOK_SMALL_BYTES_MAX else self._small


def refusal_of(error: PistageError) -> web.Response:
    """The answer to a delivery that is refused. One without a proof is asked for a signature, not for a token."""
    refusal = http.problem(error)
    if error.code is Code.UNAUTHENTICATED:
        refusal.headers["WWW-Authenticate"] = "HMAC-SHA256"
    return refusal


def proof_in(headers: Mapping[str, str]) -> Proof:
    """The proof in the headers of a delivery. PistageError as from `signature_in`."""
    if GITLAB_SECRET in headers and SIGNATURE not in headers and GITHUB_SIGNATURE not in headers:
        return Proof(text=_bytes_of(headers[GITLAB_SECRET]), is_secret=True)
    text, signed_at = signature_in(headers)
    return Proof(text=text, signed_at=signed_at)


def signature_in(headers: Mapping[str, str]) -> tuple[bytes, str]:
    """The signature in the headers of a delivery, and the timestamp that it covers.

    PistageError `unauthenticated` without a signature, `forbidden` for a malformed one.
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
    """The refusal of a wrong signature. The same for an unknown webhook, so that a stranger cannot find out names."""
    return PistageError(Code.FORBIDDEN, _REFUSED)


def name_in(headers: Mapping[str, str], header: str = GITHUB_DELIVERY) -> str:
    """The sender's id for the delivery, "" if it has none."""
    return headers.get(header, "")[: limits.WEBHOOK_DELIVERY_CHARS_MAX]


def delivery_of(request: web.Request, proof: Proof, body: bytes) -> Delivery:
    """The delivery in a request."""
    name = name_in(request.headers, GITLAB_DELIVERY if proof.is_secret else GITHUB_DELIVERY)
    return Delivery(
        proof=proof, name=name, event=_event_in(request.headers, proof), content_type=request.content_type, body=body
    )


def _event_in(headers: Mapping[str, str], proof: Proof) -> str | None:
    """The event as GitHub names it: `push`, which GitLab calls `Push Hook`."""
    event = headers.get(GITLAB_EVENT if proof.is_secret else GITHUB_EVENT)
    if event is None:
        return None
    text = _bytes_of(event).decode("utf-8", "replace")
    return text.removesuffix(" Hook").replace(" ", "_").lower() if proof.is_secret else text


def _cause_of(error: json.JSONDecodeError) -> str:
    """What is wrong with a payload, and where; with no more of it than one character."""
    came, before = error.doc[error.pos : error.pos + 1], error.doc[: error.pos].rstrip()
    if "trailing comma" in error.msg or (came in {"}", "]"} and before.endswith(",")):
        cause = "a ',' stands before a closing bracket"
    else:
        cause = f"JSON cannot have {describe_character(came)} there" if came else "it ends too early"
    return f"line {error.lineno}, column {error.colno}: {cause}"


def _form_payload(body: bytes) -> bytes:
    # Only a body that begins so: a body that was signed with a timestamp in front must not pass for a form without one.
    if not body.startswith(b"payload="):
        return b""
    value = _LONE_PERCENT.sub(b"%25", body.removeprefix(b"payload=").partition(b"&")[0])
    # Percent escapes are quoted-printable with another sign, and this decoder is thirty times as fast as urllib's.
    return binascii.a2b_qp(value.replace(b"+", b" ").replace(b"=", b"=3D").replace(b"%", b"="))


def _bytes_of(text: str) -> bytes:
    """The bytes of a header value, which may hold any byte."""
    return text.encode("utf-8", "surrogateescape")


def _refuse_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is not JSON")
