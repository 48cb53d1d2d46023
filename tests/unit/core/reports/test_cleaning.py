"""Tests of cleaning up test report files before they are parsed.

The files are decoded, and color codes and characters that XML forbids are removed.
"""

from random import Random

import pytest

from pistage.core.reports.cleaning import ReportCleaner

BODY = '<testcase name="größe"><failure message="pässword"/></testcase>'


@pytest.mark.parametrize(
    ("declared", "encoding"),
    [
        ("UTF-8", "utf-8-sig"),
        ("UTF-16", "utf-16"),
        ("UTF-16", "utf-16-be"),
        ("UTF-32", "utf-32"),
        ("utf-16", "utf-8"),
        ("windows-1252", "cp1252"),
        ("hex", "utf-8"),
        ("idna", "utf-8"),
    ],
)
def test_any_encoding_is_decoded_at_any_chunk_boundary(declared: str, encoding: str) -> None:
    head = f'\n<?xml version="1.0" encoding="{declared}"?>'
    data = (head + BODY).encode(encoding)
    for cut in range(len(head.encode(encoding)), len(data)):
        cleaner = ReportCleaner()
        assert (cleaner.feed(data[:cut]) + cleaner.feed(data[cut:])).decode() == f"\n{BODY}"


def test_color_codes_are_removed() -> None:
    assert ReportCleaner().feed(b"<a>\x1b[1;31mred\x1b[0m\x07\t\n</a>") == b"<a>red\t\n</a>"


def test_forbidden_character_references_are_removed_across_chunks() -> None:
    data = "<a>&#27;[32m1&#x1B;[0m\x1b[1m2&#0;&#x8;\ufffe&#65535;&#55357;&#x110000;3&#10;&#xe4;&amp;</a>".encode()
    for cut in range(1, len(data)):
        cleaner = ReportCleaner()
        assert cleaner.feed(data[:cut]) + cleaner.feed(data[cut:]) == b"<a>123&#10;&#xe4;&amp;</a>"


def test_any_bytes_become_text_without_control_characters() -> None:
    random = Random(1)
    for start in (b"", b"\xff\xfe", b"\xff\xfe\0\0", b'<?xml encoding="shift_jis"?>', b'<?xml encoding="utf-7"?>') * 40:
        cleaner = ReportCleaner()
        text = b"".join(cleaner.feed(start + random.randbytes(random.randrange(50))) for _ in range(3)).decode()
        assert all(char >= " " or char in "\t\r\n" for char in text)
