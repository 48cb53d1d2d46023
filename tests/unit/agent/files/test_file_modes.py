"""Tests of the modes that artifacts get in a workspace with several users."""

from pistage.agent.files.file_modes import opened
from pistage.wire.bundles import BundleEntry, FileKind


def test_only_what_everybody_can_read_becomes_writable() -> None:
    modes = {
        "bin/": (0o755, 0o777),
        "bin/tool": (0o755, 0o777),
        "bin/key": (0o600, 0o600),
        "bin/team": (0o640, 0o640),
        ".ssh/": (0o700, 0o700),
        ".ssh/config": (0o644, 0o644),
        ".ssh/hosts/": (0o755, 0o755),
        ".ssh.txt": (0o644, 0o666),
    }
    entries = [
        BundleEntry(path=path.rstrip("/"), kind=FileKind.DIRECTORY if path.endswith("/") else FileKind.FILE, mode=mode)
        for path, (mode, _) in modes.items()
    ]
    assert [entry.mode for entry in opened(entries)] == [expected for _, expected in modes.values()]
