"""Parses YAML or JSON from a file or request into a tree of nodes, detecting the format automatically."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.json_reader import looks_like_json, read_json
from pistage.core.values.nodes import SourcePosition, UnreadableError
from pistage.core.values.text import position_after
from pistage.core.values.yaml.reader import YamlText, read_yaml

#: The characters that YAML forbids: most control characters, surrogates, and two noncharacters.
_CONTROL: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f\x80-\x84\x86-\x9f\ud800-\udfff\ufffe\uffff]")

#: A Markdown code block, such as one that opens with ```yaml. Group 1 is its content.
_FENCE: Final = re.compile(r"\s*```[\w-]*[ \t]*\n((?:.*\n)?)```\s*", re.DOTALL)


def read_tree(text: str) -> YamlText:
    """Parse `text` as JSON if it starts like a JSON object, and otherwise as YAML.

    Raise `UnreadableError` with the position of the problem if it is invalid.
    """
    text = text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")
    text = _without_code_fence(text)
    if (found := _CONTROL.search(text)) is not None:
        line, column = position_after(text[: found.start()])
        message = f"the document contains the control character U+{ord(found[0]):04X}"
        hint = "remove it, or write it as an escape inside double quotes"
        raise UnreadableError("bad-character", message, hint, SourcePosition(line=line, column=column))
    if not looks_like_json(text):
        return read_yaml(text)
    return _read_json_or_flow_yaml(text)


def _without_code_fence(text: str) -> str:
    """Strip a Markdown code fence from pasted text. Empty lines replace the opening fence, to keep the line numbers."""
    fenced = _FENCE.fullmatch(text)
    if fenced is None:
        return text
    lines_before = text.count("\n", 0, fenced.start(1))
    return "\n" * lines_before + fenced[1]


def _read_json_or_flow_yaml(text: str) -> YamlText:
    """Parse `text` as JSON. After a JSON syntax error, try YAML, whose flow style looks similar: `{"name": build}`."""
    try:
        return YamlText(read_json(text))
    except UnreadableError as fault:
        if fault.code != "bad-json":
            raise
        try:
            return read_yaml(text)
        except UnreadableError as other:
            # If the syntax is wrong for both formats, the JSON error is the more useful one.
            raise (fault if other.code == "bad-yaml" else other) from None
