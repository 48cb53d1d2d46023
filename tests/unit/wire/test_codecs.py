"""Tests of the compression codecs (zlib and zstd).

Data round-trips, corruption is detected, and output never exceeds the size limit.
"""

import random
import tracemalloc
import zlib
from collections.abc import Iterator

import pytest

from pistage.errors import Code, PistageError
from pistage.wire import codecs
from pistage.wire.codecs import Codec, available, compress, decompress, named

SAMPLES = [b"", b"x", b"one line\n" * 5_000, random.Random(5).randbytes(70_000), b"\0" * 300_000]
CHECKED = [Codec.ZLIB, Codec.ZSTD]


@pytest.fixture
def _without_zstd(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(codecs, "_module", lambda: None)
    codecs._of_this_thread.cache_clear()
    yield
    codecs._of_this_thread.cache_clear()


@pytest.mark.parametrize("codec", Codec)
@pytest.mark.parametrize("data", SAMPLES, ids=len)
def test_data_round_trips_at_the_exact_size_limit(codec: Codec, data: bytes) -> None:
    assert decompress(codec, compress(codec, data), len(data)) == data
    assert decompress(codec, memoryview(compress(codec, memoryview(data))), 1 << 20) == data


@pytest.mark.parametrize("codec", Codec)
@pytest.mark.parametrize("data", SAMPLES[1:], ids=len)
def test_data_over_the_size_limit_is_rejected(codec: Codec, data: bytes) -> None:
    with pytest.raises(PistageError, match="more than") as refusal:
        decompress(codec, compress(codec, data), len(data) - 1)
    assert refusal.value.code is Code.INVALID


@pytest.mark.parametrize("codec", CHECKED)
def test_decompression_bomb_uses_bounded_memory(codec: Codec) -> None:
    bomb = compress(codec, b"\0" * 30_000_000)
    tracemalloc.start()
    try:
        with pytest.raises(PistageError, match="more than"):
            decompress(codec, bomb, 100_000)
        assert tracemalloc.get_traced_memory()[1] < 500_000
    finally:
        tracemalloc.stop()


def test_unknown_codec_number_is_rejected() -> None:
    with pytest.raises(PistageError, match="number 3") as refusal:
        decompress(3, b"x", 10)
    assert refusal.value.code is Code.INVALID


def test_zstd_frame_without_a_length_is_rejected() -> None:
    zstandard = pytest.importorskip("zstandard")
    silent = zstandard.ZstdCompressor(write_content_size=False).compress(b"x" * 100)
    with pytest.raises(PistageError, match="length"):
        decompress(Codec.ZSTD, silent, 1_000)


@pytest.mark.parametrize("codec", CHECKED)
@pytest.mark.parametrize("data", [b"", b"some output of a step\n" * 40], ids=len)
def test_flipped_bit_never_yields_wrong_data(codec: Codec, data: bytes) -> None:
    raw = compress(codec, data)
    for at in range(len(raw)):
        for flip in (0x01, 0x80):
            changed = raw[:at] + bytes([raw[at] ^ flip]) + raw[at + 1 :]
            try:
                assert decompress(codec, changed, 10_000) == data  # an unused header bit
            except PistageError as refusal:
                assert refusal.code is Code.INVALID


@pytest.mark.parametrize("codec", CHECKED)
@pytest.mark.parametrize("data", [b"", b"x" * 5_000], ids=len)
def test_truncated_or_extended_data_is_rejected(codec: Codec, data: bytes) -> None:
    raw = compress(codec, data)
    for wrong in (*(raw[:length] for length in range(len(raw))), raw + b"x", raw + raw):
        with pytest.raises(PistageError) as refusal:
            decompress(codec, wrong, 10_000)
        assert refusal.value.code is Code.INVALID


def test_codecs_are_found_by_their_exact_name() -> None:
    assert [named(text) for text in ("raw", "zlib", "zstd")] == list(Codec)
    assert available() == tuple(Codec)
    for wrong in ("ZLIB", "lz4", "", "1"):
        with pytest.raises(PistageError, match="unknown codec") as refusal:
            named(wrong)
        assert refusal.value.code is Code.USAGE


@pytest.mark.usefixtures("_without_zstd")
def test_missing_zstd_package_gives_an_install_hint() -> None:
    assert available() == (Codec.RAW, Codec.ZLIB)
    for use, code in (
        (lambda: named("zstd"), Code.USAGE),
        (lambda: compress(Codec.ZSTD, b"x"), Code.USAGE),
        (lambda: decompress(Codec.ZSTD, b"x", 9), Code.INVALID),
    ):
        with pytest.raises(PistageError) as refusal:
            use()
        assert refusal.value.code is code
        assert refusal.value.hint == "pip install 'pistage[zstd]'"


def test_zlib_output_is_standard_zlib() -> None:
    assert zlib.decompress(compress(Codec.ZLIB, b"x" * 100)) == b"x" * 100
