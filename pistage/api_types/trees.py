"""API response types for the upload of a working tree."""

from typing import TypedDict


class UploadLimit(TypedDict):
    """How large a working tree may be at the moment. `reason` says what limits it, and `hint` how to raise that."""

    bytes_max: int
    files_max: int
    reason: str
    hint: str


class MissingBlocks(TypedDict):
    """The digests of the blocks that the caller must upload."""

    missing: list[str]
