"""Tests of JSON log records: fields come only from the message template, and secrets are masked as in plain logs."""

import contextvars
import json
import logging

import pytest

from pistage.agent.logs import masked_log
from pistage.agent.logs.masking import Masks
from pistage.cli.process.diagnostics import SafeFormatter
from pistage.cli.process.json_log import JsonFormatter


def a_record(template: str, *arguments: object, error: Exception | None = None) -> logging.LogRecord:
    about = (type(error), error, None) if error else None
    record = logging.LogRecord("any", logging.INFO, "", 0, template, arguments, about)
    record.created = 1.5
    return record


@pytest.mark.parametrize(
    ("template", "arguments", "fields"),
    [
        (
            "run=%s 5%% in %.0f s task=%s term=%d",
            ("r", 2.0, "a (b=c)", 7),
            {"run": "r", "task": "a (b=c)", "term": "7"},
        ),
        ("agent=%s: %s", ("a", "agent=b run=c"), {"agent": "a"}),
        ("%s from master=%s", ("run=r attempt=t", "m"), {"run": "r", "attempt": "t", "master": "m"}),
        ("level=%s pair=%s", ("error", (1, 2)), {"pair": "(1, 2)"}),
        ("quoted a=%s", (), {}),
        ("name=%s", ('\x1b\x7f\u2028größe"}\n{',), {"name": '\x1b\x7f\u2028größe"}\n{'}),
    ],
)
def test_record_is_one_line_with_the_fields_of_its_template(
    template: str, arguments: tuple[object, ...], fields: dict[str, str]
) -> None:
    record = a_record(template, *arguments)
    line = JsonFormatter().format(record)
    fixed = {"time": "1970-01-01T00:00:01.500+00:00", "level": "info", "logger": "any", "message": record.getMessage()}
    assert json.loads(line) == fixed | fields
    assert line.isascii() and line.isprintable()


def test_undecodable_bytes_are_written_as_valid_unicode() -> None:
    assert json.loads(JsonFormatter().format(a_record("file=%s", "\udcff")))["file"] == r"\udcff"


@pytest.mark.parametrize("secret", ['open"sesame größe\\', "open-sesame second\nline-of-it"])
def test_secrets_are_masked_as_in_text_even_across_arguments(secret: str) -> None:
    masks, context = Masks([secret]), contextvars.Context()
    context.run(masked_log.use, masks)
    record = a_record("whole=%s split=%s %s", secret, *secret.split(" "), error=ValueError(secret))
    line = context.run(JsonFormatter().format, record)
    entry = json.loads(line)
    assert "sesame" not in line and entry["whole"] == "***"
    assert f"{entry['message']}\n  {entry['traceback']}" == context.run(SafeFormatter().format, record)
