"""Tests joined tar archives against Python's tar reader."""

import io
import random
import tarfile

import pytest

from pistage.agent.runtimes.docker.engine.tar_stream import without_padding

Files = list[tuple[str, bytes]]
NAMES = ("a", "a b\n", "ä", "\udcff", "long/" * 60 + "name")  # the last three need an extended header


def packed(files: Files) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, content in files:
            member = tarfile.TarInfo(name)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))
    return archive.getvalue()


@pytest.mark.parametrize("seed", range(20))
def test_joined_archive_has_all_members_in_order_and_ends_at_its_marker(seed: int) -> None:
    chance = random.Random(seed)
    sizes = (0, 1, 511, 512, 513, 1024, 10_240)
    groups = [
        [
            (chance.choice(NAMES), chance.choice((b"\0", b"x")) * chance.choice(sizes))
            for _ in range(chance.randrange(4))
        ]
        for _ in range(chance.randint(1, 4))
    ]
    joined = without_padding(*map(packed, groups))
    with tarfile.open(fileobj=io.BytesIO(joined)) as tar:
        found = [(one.name, joined[one.offset_data : one.offset_data + one.size]) for one in tar]
        assert joined[tar.offset :] == bytes(1024)
    assert found == [file for files in groups for file in files]
    assert without_padding(joined) == joined
