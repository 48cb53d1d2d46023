"""Tests of the two forms of a block of an artifact or a cache: plain and compressed."""

from random import Random

import pytest

from pistage.wire import codecs
from pistage.wire.block_compression import compress_block, plain_block
from pistage.wire.bundles import BLOCK_BYTES_MAX, block_of

TEXT = b"some content\n" * 1_000


def test_both_forms_give_the_plain_content() -> None:
    compressed = compress_block(TEXT)
    assert len(compressed) < len(TEXT) / 10
    assert plain_block(block_of(TEXT).digest, compressed) == plain_block(block_of(TEXT).digest, TEXT) == TEXT


def test_random_data_stays_plain() -> None:
    data = Random(0).randbytes(10_000)
    assert compress_block(data) is data


def test_zstd_file_of_a_user_is_not_decompressed() -> None:
    file = compress_block(TEXT)
    assert plain_block(block_of(file).digest, file) == file


def test_block_cannot_decompress_to_more_than_the_limit() -> None:
    large = bytes(BLOCK_BYTES_MAX + 1)
    assert plain_block(block_of(large).digest, codecs.compress(codecs.Codec.ZSTD, large)) is None


@pytest.mark.parametrize("seed", range(5))
def test_damaged_block_never_gives_other_content(seed: int) -> None:
    rng, compressed, digest = Random(seed), compress_block(TEXT), block_of(TEXT).digest
    for at in range(len(compressed)):
        changed = compressed[:at] + bytes([compressed[at] ^ rng.randrange(1, 256)]) + compressed[at + 1 :]
        assert plain_block(digest, changed) in {None, TEXT}
        assert plain_block(digest, compressed[:at]) is None
    assert plain_block(digest, compressed + rng.randbytes(3)) is None
