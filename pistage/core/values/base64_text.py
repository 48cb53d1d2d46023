"""Decodes Base64 that a person or another program wrote."""

import base64


def decode_base64(text: str) -> bytes:
    """Decode standard Base64. Raise `ValueError` if it has other characters, or lacks padding that it needs.

    Padding after a complete group is ignored, because some encoders always add it.
    """
    digits = text.rstrip("=")
    needs_no_padding = bool(digits) and len(digits) % 4 == 0
    return base64.b64decode(digits if needs_no_padding else text, validate=True)
