"""Tests of decoding webhook payloads in different encodings and content types."""

import json

import pytest

from pistage.core import limits
from pistage.master.api.triggers.webhook_delivery import FORM, Delivery, Proof


@pytest.mark.parametrize("content_type", ["application/json", FORM])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
@pytest.mark.parametrize("length", [1, limits.WEBHOOK_SMALL_BYTES_MAX])
def test_payload_may_have_a_bom_or_be_utf_16(content_type: str, encoding: str, length: int) -> None:
    sent = {"größe": "x" * length}
    body = f"\r\n{json.dumps(sent, ensure_ascii=False)}".encode(encoding)
    delivery = Delivery(proof=Proof(text=b""), name="", event=None, content_type=content_type, body=body)
    assert json.loads(delivery.payload().decode()) == sent
