"""Structured logging for masters and agents (`log_format: json`), with one JSON object per line."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

from pistage.agent.logs.masked_log import masked

#: A placeholder in a format string, with its key if it has one, as in `run=%s`.
_PLACEHOLDER: Final = re.compile(r"(?:(?<!\S)(\w+)=)?(%[-+#\d.]*[a-zA-Z])")
#: The pairs that start a message, as in `run=7 task=build: started`.
_LEADING_PAIRS: Final = re.compile(r"(?:[a-z_]+=[\w.-]+(?::? |$))+")


class JsonFormatter(logging.Formatter):
    """Formats a log record as ASCII JSON, masking the current attempt's secrets.

    All values are strings, so that each key always has the same type.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Format a record as one line of JSON."""
        whole = super().format(record)
        message = masked(record.message)
        entry = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": message,
        }
        if traceback := masked(whole[len(record.message) :]).strip("\n"):
            entry["traceback"] = traceback
        for key, value in _fields_of(record):
            # A secret can span several arguments, so add a field only if its value also appears in the masked message.
            shown = masked(value)
            if f"{key}={shown}" in message:
                entry.setdefault(key, shown)
        # Strict parsers reject the lone surrogates that represent undecodable bytes.
        return json.dumps({key: text.encode(errors="backslashreplace").decode() for key, text in entry.items()})


def _fields_of(record: logging.LogRecord) -> Iterator[tuple[str, str]]:
    """Yield the (key, value) pairs of a log record that become separate fields in the JSON log.

    Each `key=%s` in the format string is a field, such as `attempt` in "attempt=%s started". If the format string
    starts with `%s`, the `key=value` pairs at the start of the formatted message are fields too. Any other `key=value`
    text inside an argument is not a field.
    """
    template = str(record.msg).replace("%%", "")
    arguments = record.args if isinstance(record.args, tuple) else ()
    for (key, placeholder), argument in zip(_PLACEHOLDER.findall(template), arguments, strict=False):
        if key:
            yield key, placeholder % (argument,)
    if template.startswith("%s") and (leading := _LEADING_PAIRS.match(record.message)):
        yield from re.findall(r"(\w+)=([\w.-]+)", leading[0])
