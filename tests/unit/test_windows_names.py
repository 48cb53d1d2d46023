"""Tests of the file names and quotes that Pistage uses on Windows."""

import pytest

from pistage.cli.arguments import suggested_commands
from pistage.platforms import windows_file_name


@pytest.mark.parametrize(
    "name", ["report.html", ".hidden", "a b", "100%", "夜", "null", "console.log", "com10", "a.nul", "x[1]"]
)
def test_valid_file_name_is_unchanged(name: str) -> None:
    assert windows_file_name(name) == name


@pytest.mark.parametrize(
    ("name", "encoded"),
    [
        ("..\\x", "..%5Cx"),
        ("C:x", "C%3Ax"),
        ("a::$DATA", "a%3A%3A$DATA"),
        ('<>"|?*\n', "%3C%3E%22%7C%3F%2A%0A"),
        ("NUL", "%4EUL"),
        ("con .tar.gz", "%63on .tar.gz"),
        ("CONOUT$", "%43ONOUT$"),
        ("lpt²", "%6Cpt²"),
        ("a..", "a.%2E"),
        (".. ", "..%20"),
        ("odd\udcff", "odd%FF"),
    ],
)
def test_special_file_name_is_percent_encoded(name: str, encoded: str) -> None:
    assert windows_file_name(name) == encoded


@pytest.mark.parametrize(
    ("message", "shown"),
    [
        ("no run 'x': see pistage why 'A b#1'", "no run 'x': see pistage why \"A b#1\""),
        ("`pistage run 'ci\\a.yaml' --with 'a=b c'`", '`pistage run "ci\\a.yaml" --with "a=b c"`'),
        ("pistage why '$x#1'", None),
        ("pistage init 'dir\\'", None),
        ("pistage why 'it'\"'\"'s#1'", None),
        ("step 1 (pistage why 'a#1'): failed", None),
    ],
)
def test_suggested_command_gets_double_quotes_where_they_mean_the_same(
    message: str, shown: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert suggested_commands.with_project(message) == message
    monkeypatch.setattr(suggested_commands, "IS_WINDOWS", True)
    assert suggested_commands.with_project(message) == (shown or message)
