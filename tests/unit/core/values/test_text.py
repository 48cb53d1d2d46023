"""Tests of decoding bytes to text, with errors that do not quote the content."""

import codecs

import pytest

from pistage.core.values.text import NoTextError, decode_source, decode_text, strip_invisible, with_newlines

TEXT = "name: Grüße\nrun: make 🚀\n"


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        codecs.BOM_UTF8 + TEXT.encode(),
        codecs.BOM_UTF16_LE + TEXT.encode("utf-16-le"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-16-le"),
        TEXT.encode("utf-16-be"),
        TEXT.replace("\n", "\r\n").encode(),
        codecs.BOM_UTF16_LE + TEXT.replace("\n", "\r\n").encode("utf-16-le"),
        TEXT.replace("\n", "\r").encode(),
    ],
)
def test_every_supported_encoding_decodes_to_the_same_string(data: bytes) -> None:
    assert decode_text(data) == TEXT


@pytest.mark.parametrize(
    ("data", "message", "place"),
    [
        ("name: a\nname: Grüße".encode("cp1252"), "not UTF-8", (2, 9)),
        ("名前: テスト".encode("shift-jis"), "not UTF-8", (1, 1)),
        (codecs.BOM_UTF32_LE + TEXT.encode("utf-32-le"), "UTF-32", (1, 1)),
        (codecs.BOM_UTF16_LE + b"a\0\0\xdc", "damaged", (1, 2)),
        (codecs.BOM_UTF16_LE + b"a\0b", "truncated", (1, 2)),
        (b"\x1f\x8b\x08", "not UTF-8", (1, 2)),
    ],
)
def test_unsupported_encoding_is_rejected_with_a_position_only(
    data: bytes,
    message: str,
    place: tuple[int, int],
) -> None:
    with pytest.raises(NoTextError) as caught:
        decode_text(data)
    assert message in caught.value.message
    assert (caught.value.line, caught.value.column) == place
    assert "Gr" not in f"{caught.value.message}{caught.value.hint}"


@pytest.mark.parametrize("data", [b"", b"a\0", b"ab\0c", b"name: a\0bc", b"\0\0\0\0"])
def test_single_nul_byte_is_not_taken_for_utf_16(data: bytes) -> None:
    assert decode_text(data) == data.decode()


def test_a_script_may_declare_its_encoding() -> None:
    text = "#!/usr/bin/python3\n# -*- coding: {} -*-\nprint('Grüße')\n"
    for encoding in ("latin-1", "cp1252"):
        assert decode_source(text.format(encoding).encode(encoding)) == text.format("utf-8")
    assert decode_source(b"# coding: latin-1\nprint(1)\n") == "# coding: latin-1\nprint(1)\n"
    for wrong in (b"# coding: none\n\xfc", b"# coding: zlib\n\xfc", b"\n\n# coding: latin-1\n\xfc", b"\xfc"):
        with pytest.raises(NoTextError):
            decode_source(wrong)


def test_carriage_return_within_a_line_is_preserved() -> None:
    assert with_newlines("tr -d '\r'\r\necho\n") == "tr -d '\r'\necho\n"


def test_surrounding_invisible_characters_are_stripped() -> None:
    assert strip_invisible("\ufeff\u200b a b \u00a0\n") == "a b"
    assert strip_invisible("می\u200c") == "می\u200c"
