"""Tests of how `pistage import`, which converts the workflow files of other CI systems, decodes its input.

It must accept the encodings and line endings that editors use.
"""

from pathlib import Path

import pytest

from pistage.cli.root import execute
from pistage.core import limits

CRONTAB = "0 1 * * * /bin/first café\n0 2 * * * /bin/second\n"


def imported(directory: Path, content: bytes, to: str) -> tuple[int, dict[str, bytes]]:
    (directory / "crontab").write_bytes(content)
    code = execute(["import", str(directory / "crontab"), "--to", str(directory / to)])
    return code, {file.name: file.read_bytes() for file in (directory / to).glob("*.yaml")}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\r\n", "\r"])
def test_encoding_and_line_ends_do_not_change_the_result(tmp_path: Path, encoding: str, line_end: str) -> None:
    _, clean = imported(tmp_path, CRONTAB.encode(), "clean")
    assert clean.keys() == {"first.yaml", "second.yaml"}
    assert imported(tmp_path, CRONTAB.replace("\n", line_end).encode(encoding), "saved") == (0, clean)


@pytest.mark.parametrize("cause", ["too large", "UTF-8"])
def test_oversized_or_undecodable_file_is_rejected(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], cause: str
) -> None:
    long = f"{CRONTAB}#{' ' * limits.DOCUMENT_BYTES_MAX}\n0 3 * * * /bin/third\n"
    assert imported(tmp_path, long.encode() if cause == "too large" else CRONTAB.encode("latin-1"), "made") == (2, {})
    assert cause in capfd.readouterr().err
