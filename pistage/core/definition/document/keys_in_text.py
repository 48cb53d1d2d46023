"""Detection of YAML keys that are indented too far, and have become lines of a multi-line string.

Here, `when` is the last line of the script, and the step runs unconditionally:

    - run: |
        ./deploy
        when: .git.branch == 'main'

A string can contain anything, so only a line that the shell would run is an error. Similar lines inside a here-document
are not reported, because the closing delimiter follows them.
"""

from __future__ import annotations

import re
from itertools import accumulate
from math import inf
from typing import Final, NamedTuple

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.shell_contexts import ShellReader
from pistage.core.definition.document.unknown_keys import GUARDS, WORK
from pistage.core.values.nodes import ScalarNode, SourcePosition

#: The code of a diagnostic about a key that is indented too far.
NESTED_KEY: Final = "nested-key"
#: A line that looks like a YAML key, such as `when: always`, or with `dash`, like `- run: make`.
_KEY_LINE: Final = re.compile(r" *(?P<dash>- +)?(?P<key>\w+):( |$)")


class _KeyLine(NamedTuple):
    """A line of a string that looks like the key `name`."""

    line_index: int
    name: str


def check_keys_in_text(report: DocumentReport, parent: str, value: ScalarNode) -> None:
    """Report keys at the end of the multi-line string `value`, and the start of a step in the middle of a script.

    `parent` is the string's own key. It is an error if the shell would certainly try to run that line of a `run`
    script. In any other text, the line may be intended.
    """
    if report.source is None or ":" not in value.text or not report.source.is_block(value):
        return
    text = _BlockText(value.text)
    is_run = parent == "run"
    if (key := _first_trailing_key(text.lines, report)) is not None:
        is_error = is_run and text.certainly_starts_command(key.line_index)
    elif is_run and (key := _first_step(text)) is not None:
        is_error = text.certainly_starts_command(key.line_index)
    else:
        return
    place = SourcePosition(line=value.line + 1 + key.line_index, path=value.path)  # the text starts below `|` or `>`
    name = key.name
    message = f"'{name}:' is a line of the text of '{parent}', not a key"
    if is_error:
        report.slip(place, NESTED_KEY, message, "indent it less", effect="")  # `effect` would say that it is ignored
    else:
        report.warn(place, NESTED_KEY, message, "indent it less")


class _BlockText:
    """A multi-line string, and how a shell would read its lines."""

    def __init__(self, text: str) -> None:
        self.lines = text.split("\n")
        self._text = text
        self._shell = ShellReader(text)
        self._offsets = [0, *accumulate(len(line) + 1 for line in self.lines)]  # where each line starts

    def starts_command(self, line_index: int) -> bool:
        """Return whether the shell would run a line as a command, and not read it as part of a string."""
        return self._shell.starts_command(self._offsets[line_index])

    def certainly_starts_command(self, line_index: int) -> bool:
        # The script's templates are not rendered yet. If an earlier one contains a `#`, `ShellReader` may take the rest
        # of that line for a comment and miss a quote in it, so its answer is unreliable.
        earlier_text = self._text[: self._offsets[line_index]]
        templates = (part.partition("}}")[0] for part in earlier_text.split("{{")[1:])
        if any("#" in template for template in templates):
            return False
        return self.starts_command(line_index)


def _first_trailing_key(lines: list[str], report: DocumentReport) -> _KeyLine | None:
    """Find the line at which a multi-line string stops being text and continues as YAML keys.

    The line must look like a known key. Each later line must look like YAML too: it is a key, a list item, a comment or
    blank, or it is indented further, like a key's value. Any other line is "ordinary text".

    For the lines `make`, `when: always` and `timeout: 5m`, the result is the line of `when`. If `make test` followed
    them at the same indentation, the script would continue there, and the result would be None.
    """
    first = None
    text_depth = inf  # the least indentation of the ordinary text below the current line
    for index, line in reversed(list(enumerate(lines))):
        depth = len(line) - len(line.lstrip(" "))
        if match := _KEY_LINE.match(line):
            name = match["key"]
            # `homes` maps Pistage's keys to the places where they are valid: a file, a task or a step.
            is_known_key = name in report.lint_report.homes or name in GUARDS | WORK
            if depth < text_depth and is_known_key:
                first = _KeyLine(index, name)
        elif line.strip() and not line.lstrip().startswith(("- ", "#")):
            text_depth = min(text_depth, depth)
    return first


def _first_step(text: _BlockText) -> _KeyLine | None:
    """Find the first command that looks like the start of a step, such as `- run: |`."""
    for index, line in enumerate(text.lines):
        match = _KEY_LINE.match(line)
        if match is None or not match["dash"]:
            continue
        if match["key"] in WORK | {"name"} and text.starts_command(index):
            return _KeyLine(index, match["key"])
    return None
