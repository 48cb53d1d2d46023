"""Sets up the process's own logging to stderr, with secret masking and protection against log injection."""

from __future__ import annotations

import logging
import re

from pistage.agent.logs import masked_log
from pistage.cli.process.json_log import JsonFormatter

_FULL = "%(asctime)s %(levelname)s %(name)s %(message)s"
_BRIEF = "note: %(message)s"
#: Terminal control characters, line separators and bidirectional text controls.
_CONTROL = re.compile("[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")


def start_logging(verbose: int, *, quiet: bool = False, is_brief: bool = False, is_json: bool = False) -> None:
    """Send this process's log messages to stderr. A higher `verbose` shows more of them.

    `quiet` shows only warnings and errors, which suits a command that runs an embedded cluster. `is_brief` selects a
    short log format that matches ordinary CLI messages. A nonzero `verbose` overrides both `quiet` and `is_brief`.
    """
    level = _level_of(verbose, quiet=quiet)
    text_format = _BRIEF if is_brief and not verbose else _FULL
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter() if is_json else SafeFormatter(text_format))
    logging.basicConfig(level=level, handlers=[handler])
    if is_json:
        logging.captureWarnings(capture=True)
    logging.getLogger("aiohttp.access").setLevel(logging.DEBUG if verbose > 1 else logging.WARNING)
    for library in ("asyncio", "aiosqlite", "aiodocker", "markdown_it"):
        logging.getLogger(library).setLevel(logging.WARNING)


class SafeFormatter(logging.Formatter):
    """Formats a log record on one line, escaping control characters and masking the current attempt's secrets.

    Records can quote untrusted text from steps, payloads and agents. A traceback follows on indented lines, so that it
    cannot pass for another record.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Format a record as one line, followed by its indented traceback, if any."""
        line_and_traceback = super().format(record)
        line = self.formatMessage(record)
        traceback = line_and_traceback[len(line) :]
        lines = [masked_log.masked(line), *filter(None, masked_log.masked(traceback).split("\n"))]
        return "\n  ".join(_CONTROL.sub(_escaped, one) for one in lines)


def _level_of(verbose: int, *, quiet: bool) -> int:
    """Return the log level. It starts at WARNING or INFO, and each `-v` lowers it by one level, down to DEBUG."""
    if not verbose:
        return logging.WARNING if quiet else logging.INFO
    if verbose == 1 and quiet:
        return logging.INFO
    return logging.DEBUG


def _escaped(control: re.Match[str]) -> str:
    quoted = ascii(control[0])  # such as '\x1b', with the quotes
    return quoted[1:-1]
