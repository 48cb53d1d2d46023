"""Tests of secret masking in logs: every encoding is masked, wherever the stream is split, and other text is not."""

import base64
import html
import json
import random
import re
import shlex
import time
import urllib.parse

import pytest

from pistage.agent.logs.masking import Masker, Masks
from pistage.core.values.text import end_of, truncate_end
from tests.support.agent.masked import SECRET, cut, masked, oracle

KEY = "-----BEGIN KEY-----\r\nMIIEvQIBADANBgkq\nhkiG9w0B/+AQEF==\nx\n-----END KEY-----\n"


# --- encodings -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "spelling",
    [
        SECRET,
        json.dumps(SECRET)[1:-1],
        json.dumps(SECRET, ensure_ascii=False)[1:-1],
        json.dumps(SECRET)[1:-1].replace("/", "\\/"),
        urllib.parse.quote(SECRET),
        urllib.parse.quote(SECRET, safe=""),
        urllib.parse.quote_plus(SECRET),
        urllib.parse.urlencode({"": SECRET})[1:],
        urllib.parse.quote(SECRET, safe="!'()*"),  # encodeURIComponent
        SECRET.encode().hex(),
        SECRET.encode().hex().upper(),
        html.escape(SECRET),
        html.escape(SECRET, quote=False),
        shlex.quote(SECRET)[1:-1],
        repr(SECRET)[1:-1],
        repr(SECRET.encode())[2:-1],
        html.escape(SECRET).replace("&#x27;", "&apos;"),
        html.escape(SECRET).replace("&#x27;", "'"),
        html.escape(SECRET).replace("&#x27;", "&#39;").replace("&quot;", "&#34;"),
    ],
)
def test_a_secret_is_masked_in_its_usual_encodings(spelling: str) -> None:
    assert masked([SECRET], [f"it is {spelling}.".encode()]) == b"it is ***."


def test_percent_encoding_in_lower_case_is_masked_too() -> None:
    quoted = "".join(f"%{byte:02x}" if chr(byte) not in "pawsrd1~" else chr(byte) for byte in SECRET.encode())
    assert masked([SECRET], [quoted.encode()]) == b"***"


@pytest.mark.parametrize("encode", [base64.b64encode, base64.urlsafe_b64encode])
@pytest.mark.parametrize("before", range(7))
@pytest.mark.parametrize("after", range(4))
def test_all_base64_characters_that_depend_on_the_secret_alone_are_masked(encode, before: int, after: int) -> None:
    encoded = encode(b"u" * before + SECRET.encode() + b"v" * after)
    # The remaining characters also encode bits of the surrounding bytes.
    begin = encoded[: -(-8 * before // 6)]
    end = encoded[8 * (before + len(SECRET.encode())) // 6 :] if after else b""
    assert masked([SECRET], [encoded]) == begin + b"***" + end


@pytest.mark.parametrize("width", [64, 76])
@pytest.mark.parametrize("newline", [b"\n", b"\r\n"])
@pytest.mark.parametrize("secret", [SECRET, SECRET * 9])
def test_base64_is_masked_wherever_its_lines_are_wrapped(secret: str, width: int, newline: bytes) -> None:
    for before in range(60):
        for after in (0, 5):
            encoded = base64.b64encode(b"u" * before + secret.encode() + b"v" * after)
            lines = [encoded[at : at + width] for at in range(0, len(encoded), width)]
            begin = encoded[: -(-8 * before // 6)]
            end = encoded[8 * (before + len(secret.encode())) // 6 :] if after else b""
            folded = newline.join(lines) + newline
            assert masked([secret], [folded]).replace(newline, b"") == begin + b"***" + end


def test_unpadded_base64_is_masked_completely() -> None:
    for length in range(8, 12):
        secret = "abcdefghijkl"[:length]
        assert masked([secret], [base64.b64encode(secret.encode()).rstrip(b"=")]) == b"***"


def test_each_line_of_a_secret_is_masked_in_every_encoding() -> None:
    line = "hkiG9w0B/+AQEF=="
    assert masked([KEY], [b"> MIIEvQIBADANBgkq <"]) == b"> *** <"
    assert masked([KEY], [base64.b64encode(line.encode())]) == b"***"
    assert masked([KEY], [urllib.parse.quote_plus(line).encode()]) == b"***"


def test_multiline_secret_is_masked_including_its_short_lines() -> None:
    assert masked([KEY], [b"<" + KEY.encode() + b">"]) == b"<***>"
    assert masked([KEY], [b"<" + KEY.strip().encode() + b">"]) == b"<***>"
    assert masked([KEY], [json.dumps({"key": KEY}).encode()]) == b'{"key": "***"}'
    assert masked([KEY], [b"x marks the spot"]) == b"x marks the spot"


def test_short_values_are_not_masked() -> None:
    assert masked(["", "1234567", " 1234567 \n"], [b"1234567"]) == b"1234567"
    assert not Masks(["", "1234567"])
    assert masked(["12345678"], [b"12345678"]) == b"***"


def test_the_longest_of_secrets_with_a_common_prefix_is_masked() -> None:
    secrets = ["12345678", "12345678-90", "12345678-90ab"]
    assert masked(secrets, [b"12345678 12345678-90 12345678-90ab"]) == b"*** *** ***"
    assert masked(secrets, [b"12345678-9", b"x"]) == b"***-9x"


# --- chunk boundaries ----------------------------------------------------------------------------------------

NESTED = ["abcabcab", "abcabcabcd", "bcabcabc", "cabcabcabcabcdd"]
TEXT = b"<abcabcabcabcabcabcd abcabcabcdd cabcabcabcabcd abcabca"


def test_a_secret_split_between_chunks_is_masked() -> None:
    expected = oracle(NESTED, TEXT)
    for first in range(len(TEXT) + 1):
        for second in range(first, len(TEXT) + 1):
            assert masked(NESTED, cut(TEXT, first, second)) == expected, (first, second)


def test_masking_does_not_depend_on_chunk_boundaries() -> None:
    text = f"{SECRET}{SECRET[:-1]} {KEY}{KEY[:30]}".encode() + base64.b64encode(SECRET.encode())
    expected = oracle([SECRET, KEY], text)
    assert masked([SECRET, KEY], [bytes([byte]) for byte in text]) == expected
    for border in range(len(text)):
        assert masked([SECRET, KEY], cut(text, border)) == expected


def test_only_a_possible_secret_prefix_is_held_back() -> None:
    masker = Masker(Masks(["abcdefgh", "ghijklmn" * 20]))
    assert masker.feed(b"xyz abcdef") == b"xyz "
    assert masker.feed(b" ") == b"abcdef "
    assert masker.feed(b"ghijklmn") == b""
    assert masker.feed(b"ghijklmo") == b"ghijklmnghijklmo"
    assert masker.feed(b"gh") == b""
    assert masker.finish() == b"gh"


def test_a_finished_stream_does_not_affect_the_next() -> None:
    masker = Masker(Masks(["abcdefgh"]))
    assert masker.feed(b"abcd") + masker.finish() == b"abcd"
    assert masker.feed(b"efgh") + masker.finish() == b"efgh"


def test_text_without_secrets_is_passed_on_unchanged() -> None:
    data = b"nothing to see\n" * 1000
    assert Masker(Masks(["abcdefgh"])).feed(data) is data


def test_secrets_in_a_message_are_masked() -> None:
    masks = Masks(["abcdefgh"])
    assert masks.in_text("exec: “abcdefgh” not found: ö") == "exec: “***” not found: ö"
    assert masks.in_text("abcdefg") == "abcdefg"
    assert masks.in_text("\udc80abcdefgh").endswith("***")


def test_message_is_masked_in_the_form_that_is_displayed() -> None:
    masks = Masks(["abcd  efgh"])
    assert masks.in_text("is ab\x1b]0;title\x07cd  ef\x00gh.") == masks.in_text("is abcd efgh.") == "is ***."
    assert masks.in_text("\x1b[1mnone\r") == "\x1b[1mnone\r"


def test_truncated_secret_next_to_an_ellipsis_is_masked() -> None:
    masks = Masks([secret := SECRET.replace(" ", "-")])
    for length in range(4, len(secret) + 1):
        assert masks.in_text(truncate_end(f"is {secret} too", 3 + length + 1)) == "is ***…"
        assert masks.in_text(end_of(f"is {secret} too", 1 + length + 4)) == "…*** too"
        assert masks.in_text(f"a {secret[:length]} … {secret[-length:]} z") == "a *** … *** z"
    assert masks.in_text("wait… for … it…") == "wait… for … it…"


def test_secret_with_color_codes_is_masked_and_keeps_the_codes() -> None:
    text = b"\x1b[1mis abc\x1b[01;31m\x1b[Kde\x1b(B\x1b[mfgh\x1b[0m, abc\x1b[1md"
    for border in range(len(text)):
        assert masked(["abcdefgh"], cut(text, border)) == (
            b"\x1b[1mis ***\x1b[01;31m\x1b[K\x1b(B\x1b[m\x1b[0m, abc\x1b[1md"
        )
    assert masked(["mnopqrst"], [b"\x1b[mnopqrst"]) == b"\x1b[***"


def test_long_run_of_color_codes_is_not_held_back() -> None:
    assert Masker(Masks(["abcdefgh"])).feed(text := b"abcd" + b"\x1b[0m" * 100) == text


@pytest.mark.parametrize("seed", range(20))
def test_random_color_codes_and_splits_never_leak_a_secret(seed: int) -> None:
    chance = random.Random(seed)
    secrets = ["abcabcab", "bcd-abcd-ab"]
    plain = "".join(chance.choices([*secrets, "abc", "bcd-", " ", "\n"], k=40))
    colours = ["", "", "", "", "", "\x1b[31m", "\x1b[m\x1b[K"]
    text = "".join(char + chance.choice(colours) for char in plain).encode() + b"ab" + b"\x1b[0m" * 70 + b"\x1b["
    whole = masked(secrets, [text])
    assert not any(secret.encode() in re.sub(rb"\x1b\[\d*[mK]", b"", whole) for secret in secrets)
    assert whole.count(b"\x1b") == text.count(b"\x1b")
    assert masked(secrets, [bytes([byte]) for byte in text]) == whole
    assert masked(secrets, cut(text, *chance.sample(range(len(text)), 20))) == whole


def test_masking_many_secrets_is_fast() -> None:
    """With 50 secrets, 600 MB/s was measured on log lines and 300 MB/s on base64. The test requires far less."""
    chance = random.Random(5)
    secrets = [base64.b64encode(chance.randbytes(30)).decode() for _ in range(50)]
    lines = b"".join(b"2024-11-22T07:18:00Z INFO request %d handled in 12 ms\n" % number for number in range(150_000))
    noise = base64.encodebytes(chance.randbytes(4_000_000))
    for text in (lines, noise):
        masker = Masker(Masks(secrets))
        masker.feed(text[:1_000_000])  # warm up: the automaton builds its states lazily
        began = time.process_time()
        for at in range(0, len(text), 32_768):
            masker.feed(text[at : at + 32_768])
        rate = len(text) / (time.process_time() - began) / 1e6
        print(f"{rate:.0f} MB/s")
        assert rate > 20
