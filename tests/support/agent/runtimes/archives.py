"""Tar archives that tests unpack into containers."""

import tarfile


def archive_of(name: str, content: bytes) -> bytes:
    """Return a tar archive that contains a single file."""
    member = tarfile.TarInfo(name)
    member.size = len(content)
    return member.tobuf() + content + bytes(-len(content) % tarfile.BLOCKSIZE + 2 * tarfile.BLOCKSIZE)
