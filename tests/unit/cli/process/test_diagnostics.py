"""Tests against log injection: a logged value cannot control the terminal or forge a log record."""

import logging

from pistage.cli.process.diagnostics import SafeFormatter


def formatted(message: str, error: Exception | None = None) -> str:
    about = (type(error), error, None) if error else None
    return SafeFormatter("%(levelname)s %(message)s").format(
        logging.LogRecord("any", logging.INFO, "", 0, "name=%s", (message,), about)
    )


def test_control_characters_of_a_record_are_written_as_escapes() -> None:
    assert (
        formatted("a\x1b[2J\r\nINFO b\x9b\u2028\u202e größe") == r"INFO name=a\x1b[2J\r\nINFO b\x9b\u2028\u202e größe"
    )


def test_traceback_lines_are_indented_so_they_cannot_forge_records() -> None:
    assert formatted("a", ValueError("b\x07\nINFO c")) == "INFO name=a\n  ValueError: b\\x07\n  INFO c"
