"""Logging to stderr."""

from __future__ import annotations

import logging
import re

from pistage.agent.logs import masked_log
from pistage.cli.process.json_log import JsonFormatter

_FULL = "%(asctime)s %(levelname)s %(name)s %(message)s"
_BRIEF = "note: %(message)s"
#: What a terminal reacts to, and what ends a line or turns its direction.
_CONTROL = re.compile("[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")


def start_logging(verbose: int, *, quiet: bool = False, is_brief: bool = False, is_json: bool = False) -> None:
    """Log to stderr. `quiet`, for a cluster inside a verb, shows only warnings unless `verbose` asks for more.

    With `is_brief`, and unless `verbose`, warnings look like the other messages of a verb.
    """
    base = logging.WARNING if quiet else logging.INFO
    level = [base, logging.INFO if quiet else logging.DEBUG, logging.DEBUG][min(verbose, 2)]
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter() if is_json else SafeFormatter(_BRIEF if is_brief and not verbose else _FULL))
    logging.basicConfig(level=level, handlers=[handler])
    if is_json:
        logging.captureWarnings(capture=True)
    logging.getLogger("aiohttp.access").setLevel(logging.DEBUG if verbose > 1 else logging.WARNING)
    for library in ("asyncio", "aiosqlite", "aiodocker"):
        logging.getLogger(library).setLevel(logging.WARNING)


class SafeFormatter(logging.Formatter):
    """Writes a record on one line, with control characters as escapes, and without the secrets of its attempt.

    Records quote what steps, payloads and agents say. A traceback follows indented, so that it cannot forge a record.
    """

    def format(self, record: logging.LogRecord) -> str:
        """The lines of a record."""
        whole = super().format(record)
        line = self.formatMessage(record)
        lines = [masked_log.masked(line), *filter(None, masked_log.masked(whole[len(line) :]).split("\n"))]
        return "\n  ".join(_CONTROL.sub(lambda found: ascii(found[0])[1:-1], one) for one in lines)
