"""Tests of reading user-supplied files (text, YAML, secrets and tokens): encodings and error messages."""

from pathlib import Path

import pytest

from pistage.errors import Code, PistageError
from pistage.files import read_mapping, read_secret, read_text, read_token_file


def test_binary_file_error_shows_the_name_but_not_the_content(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_bytes(b"one\nhidd\xfcn\n")
    with pytest.raises(PistageError) as caught:
        read_text(file, what="the token file")
    assert str(caught.value) == (
        f"the token file {file}:2:5: it is not UTF-8: the bytes here are binary or in another encoding"
        " (save it as UTF-8)"
    )


def test_the_error_code_of_a_missing_file_is_chosen_by_the_caller(tmp_path: Path) -> None:
    for code in (Code.NOT_FOUND, Code.USAGE):
        with pytest.raises(PistageError, match=r"cannot read .*: No such file") as caught:
            read_text(tmp_path / "none", code=code)
        assert caught.value.code is code


@pytest.mark.parametrize("written", [b"\xef\xbb\xbfcorrect horse\r\n", "\ufeffcorrect horse\r\n".encode("utf-16-le")])
def test_whitespace_around_a_secret_in_a_file_is_ignored(tmp_path: Path, written: bytes) -> None:
    file = tmp_path / "secret"
    file.write_bytes(written)
    assert read_secret(file) == "correct horse"


def test_probable_mistakes_in_a_mapping_are_reported(tmp_path: Path) -> None:
    (tmp_path / "p.yaml").write_text("a: 1\nb: \u201chi\u201d\n", encoding="utf-8")
    told: list[str] = []
    assert read_mapping(tmp_path / "p.yaml", what="--with-file", warn=told.append) is not None
    assert len(told) == 1
    assert "p.yaml:2:4: " in told[0]


@pytest.mark.parametrize("sign", "*!&")
def test_unquoted_password_is_rejected_without_being_shown(tmp_path: Path, sign: str) -> None:
    (tmp_path / "p.yaml").write_text(f"token: {sign}hunter2\nother: 1\n")
    with pytest.raises(PistageError, match=r"p\.yaml:1:.*put it in quotes") as caught:
        read_mapping(tmp_path / "p.yaml")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("rest", "cause"), [("\x1b[0m", "U\\+001B"), ("\x1a", "U\\+001A"), ("\n# old", "than one line")]
)
def test_token_invalid_in_a_header_is_rejected_without_being_shown(tmp_path: Path, rest: str, cause: str) -> None:
    (tmp_path / "token").write_text(f"hunter2{rest}\n")
    with pytest.raises(PistageError, match=cause) as caught:
        read_token_file(tmp_path / "token")
    assert "hunter2" not in str(caught.value)


def test_an_empty_code_block_is_an_empty_file(tmp_path: Path) -> None:
    (tmp_path / "p.yaml").write_text("```yaml\n```\n")
    assert read_mapping(tmp_path / "p.yaml") is None


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf_16_without_a_bom_is_decoded(tmp_path: Path, encoding: str) -> None:
    text = "name: 一 🚀 😀\nrun: echo hello, world\n"
    (tmp_path / "p.yaml").write_text(text, encoding=encoding)
    assert read_text(tmp_path / "p.yaml") == text


def test_endless_yaml_file_is_rejected() -> None:
    with pytest.raises(PistageError, match="more than 8 MiB"):
        read_mapping("/dev/zero")
