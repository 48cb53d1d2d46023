"""An OpenTelemetry client for OTLP/HTTP with JSON encoding (https://opentelemetry.io/docs/specs/otlp/)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import aiohttp
import msgspec
from yarl import URL

from pistage import __version__, files
from pistage.core import limits
from pistage.core.notices import problem_of_headers, problem_of_url
from pistage.errors import Code, PistageError
from pistage.master.web.outbound import reason_of_fault, retry_after_ms
from pistage.value import Frozen

_RETRYABLE: Final = frozenset({429, 502, 503, 504})  # the specification forbids retries after any other status
_TIMEOUT: Final = aiohttp.ClientTimeout(total=limits.NOTICE_TOTAL_S, sock_connect=limits.NOTICE_CONNECT_S)
_KIND_INTERNAL = 1
_KIND_SERVER = 2
_STATUS_ERROR = 2

#: Span attributes. Values that are None or "" are not sent.
Attributes = Mapping[str, str | int | None]


class TraceSpan(Frozen):
    """An OpenTelemetry span.

    Ids are hex, and times are milliseconds UTC. The attribute `error.type` marks a failure.
    """

    trace_id: str
    id: str
    parent_id: str = ""
    name: str
    start: int
    end: int
    attributes: Attributes


class ExportResult(Frozen):
    """The result of one request that sends trace spans to an OpenTelemetry collector.

    `rejected` is the number of spans that the collector refused, which must not be sent again. `problem` describes any
    failure, for logging.
    """

    problem: str = ""
    rejected: int = 0
    is_retryable: bool = False
    retry_after_ms: int | None = None


class _PartialSuccess(Frozen, rename="camel"):
    rejected_spans: int = 0
    error_message: str = ""


class _Answer(Frozen, rename="camel"):
    """An `ExportTraceServiceResponse`, or the `Status` of a failure."""

    partial_success: _PartialSuccess = _PartialSuccess()
    message: str = ""


class OtlpEndpoint:
    """A client for an OTLP collector. Its address comes from a cluster administrator, so it may be private.

    The constructor raises PistageError `usage` for invalid settings.
    """

    def __init__(self, url: str, headers_file: Path | None) -> None:
        if problem := problem_of_url(url):
            hint = "write it like http://collector:4318/v1/traces, and put credentials into traces_headers_file"
            raise PistageError(Code.USAGE, f"traces_url {problem}", hint=hint)
        parsed = URL(url, encoded=True)
        self._url = parsed.with_path("/v1/traces", keep_query=True) if parsed.path == "/" else parsed
        self._headers_file = headers_file
        self._load_headers()

    async def export(self, session: aiohttp.ClientSession, spans: Sequence[TraceSpan]) -> ExportResult:
        """Send spans without retrying. The headers file is reread for each request, so that keys can be rotated."""
        try:
            configured = await asyncio.to_thread(self._load_headers)
            headers = {"user-agent": f"Pistage/{__version__}", **configured, "content-type": "application/json"}
            async with session.post(
                self._url, data=_request_of(spans), headers=headers, allow_redirects=False, timeout=_TIMEOUT
            ) as response:
                answer = await _answer_of(response)
        except PistageError as error:
            return ExportResult(problem=error.message, is_retryable=True)
        except (aiohttp.ClientError, OSError, ValueError) as error:
            return ExportResult(problem=reason_of_fault(error), is_retryable=True)
        message = _with_keys_masked(answer.message or answer.partial_success.error_message, configured)
        problem = f"it answered {response.status}" + (f": {message[:300]!r}" if message else "")
        if response.status in _RETRYABLE:
            return ExportResult(problem=problem, is_retryable=True, retry_after_ms=retry_after_ms(response))
        rejected = answer.partial_success.rejected_spans if 200 <= response.status < 300 else len(spans)
        if rejected > 0:
            return ExportResult(problem=problem, rejected=min(rejected, len(spans)))
        return ExportResult()

    def _load_headers(self) -> dict[str, str]:
        if self._headers_file is None:
            return {}
        headers = {}
        text = files.read_text(self._headers_file, what="traces_headers_file", code=Code.USAGE)
        for number, line in enumerate(map(str.strip, text.splitlines()), 1):
            if line and not line.startswith("#"):
                name, colon, value = line.partition(":")
                headers[name.lower()] = value.strip()
                # The message from `problem_of_headers` is not shown, because it quotes the line and may reveal a key.
                if not colon or problem_of_headers(headers):
                    message = f"traces_headers_file {self._headers_file}:{number}: this header cannot be sent"
                    raise PistageError(Code.USAGE, message, hint="write lines like 'Authorization: Bearer KEY'")
        return headers


def _with_keys_masked(message: str, headers: Mapping[str, str]) -> str:
    """Hide the values of the configured `headers` in a server's message, which may echo a key that it rejects."""
    for value in filter(None, headers.values()):
        key = value.split()[-1]  # as in "Bearer KEY"
        message = message.replace(key, "***")
    return message


async def _answer_of(response: aiohttp.ClientResponse) -> _Answer:
    """Parse a response body, ignoring errors: proxies respond with HTML, and some backends with an empty body."""
    body = b""
    try:
        while piece := await response.content.read(limits.NOTICE_ANSWER_BYTES_MAX - len(body)):
            body += piece
        return msgspec.json.decode(body, type=_Answer, strict=False)  # 64-bit numbers are encoded as strings
    except aiohttp.ClientError, OSError, ValueError, RecursionError, msgspec.DecodeError:
        return _Answer()


def _request_of(spans: Sequence[TraceSpan]) -> bytes:
    resource = {"attributes": _key_values({"service.name": "pistage", "service.version": __version__})}
    scoped = {"scope": {"name": "pistage", "version": __version__}, "spans": [_encoded(span) for span in spans]}
    return msgspec.json.encode({"resourceSpans": [{"resource": resource, "scopeSpans": [scoped]}]})


def _encoded(span: TraceSpan) -> dict[str, object]:
    return {
        "traceId": span.trace_id,
        "spanId": span.id,
        **({"parentSpanId": span.parent_id, "kind": _KIND_INTERNAL} if span.parent_id else {"kind": _KIND_SERVER}),
        "name": span.name,
        "startTimeUnixNano": str(span.start * 1_000_000),
        "endTimeUnixNano": str(span.end * 1_000_000),
        "attributes": _key_values(span.attributes),
        "status": {"code": _STATUS_ERROR} if span.attributes.get("error.type") else {},
    }


def _key_values(attributes: Attributes) -> list[dict[str, object]]:
    return [
        {"key": key, "value": {"intValue" if isinstance(value, int) else "stringValue": str(value)}}
        for key, value in attributes.items()
        if value not in {None, ""}
    ]
