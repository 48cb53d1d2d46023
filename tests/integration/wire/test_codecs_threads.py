"""Tests that several threads can use the compression codecs at once."""

import random
from concurrent.futures import ThreadPoolExecutor

from pistage.wire.codecs import Codec, compress, decompress


def test_concurrent_compression_round_trips() -> None:
    chance = random.Random(9)
    pieces = [chance.randbytes(30_000) + b"\0" * 30_000 for _ in range(40)]

    def there_and_back(piece: bytes) -> bytes:
        return decompress(Codec.ZSTD, compress(Codec.ZSTD, piece), len(piece))

    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(there_and_back, pieces)) == pieces
