"""Decodes the traces that a fake collector received, using OpenTelemetry's own protocol definitions."""

import base64
import json
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from google.protobuf.json_format import ParseDict
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span

from tests.support.master.fake_receiver import FakeReceiver
from tests.support.master.fakes import Api


@dataclass
class Tree:
    """A span with its child spans. Those of phases are kept apart, because their presence depends on timing."""

    span: Span
    children: list[Tree] = field(default_factory=list)
    phases: list[Tree] = field(default_factory=list)

    def __truediv__(self, name: str) -> Tree:
        (child,) = (one for one in self.children if one.span.name == name)
        return child

    @property
    def about(self) -> dict[str, Any]:
        return {one.key: getattr(one.value, one.value.WhichOneof("value")) for one in self.span.attributes}

    @property
    def shape(self) -> dict[str, Any]:
        return {child.span.name: child.shape for child in self.children}

    @property
    def result(self) -> str:
        """Return the span's result, followed by the error type if there is one."""
        (result,) = (value for key, value in self.about.items() if key.endswith(".result"))
        assert (self.span.status.code == self.span.status.STATUS_CODE_ERROR) == ("error.type" in self.about)
        return f"{result} {self.about.get('error.type', '')}".strip()

    @property
    def traceparent(self) -> str:
        return f"00-{self.span.trace_id.hex()}-{self.span.span_id.hex()}-01"


@lru_cache(maxsize=64)
def spans_in(body: bytes) -> list[Span]:
    """Parse the spans of an OTLP request. Unknown fields are errors."""
    request = ParseDict(json.loads(body, object_hook=_as_protobuf_json), ExportTraceServiceRequest())
    return [span for resource in request.resource_spans for scope in resource.scope_spans for span in scope.spans]


def _as_protobuf_json(fields: dict[str, Any]) -> dict[str, Any]:
    """Convert OTLP JSON to Protobuf JSON. OTLP has hex ids, only camel-case keys and only numeric enums."""
    assert not any("_" in key for key in fields)
    assert all(isinstance(fields.get(key, 0), int) for key in ("kind", "code"))
    for key, size in {"traceId": 16, "spanId": 8, "parentSpanId": 8}.items():
        if key in fields:
            raw = bytes.fromhex(fields[key])
            assert len(raw) == size
            fields[key] = base64.urlsafe_b64encode(raw).decode()
    return fields


def traces_of(collector: FakeReceiver) -> dict[str, Tree]:
    """Return the received traces by run id, tolerating repeated spans."""
    trees = {(span.trace_id, span.span_id): Tree(span) for got in collector.got for span in spans_in(got.body)}
    for tree in trees.values():
        if parent := trees.get((tree.span.trace_id, tree.span.parent_span_id)):
            (parent.phases if "pistage.phase" in tree.about else parent.children).append(tree)
    return {tree.about["cicd.pipeline.run.id"]: tree for tree in trees.values() if not tree.span.parent_span_id}


async def trace_of(collector: FakeReceiver, run_id: str) -> Tree:
    """Wait for the trace of a run that fits into one request."""
    await collector.until(lambda _: run_id in traces_of(collector))
    return traces_of(collector)[run_id]


async def a_cancelled_run(api: Api) -> str:
    """Submit and cancel a run, which produces two spans without an agent."""
    run_id = (await api.submit())["id"]
    status, said = await api.call("POST", f"/api/v1/runs/{run_id}/cancel")
    assert status < 300, said
    return str(run_id)
