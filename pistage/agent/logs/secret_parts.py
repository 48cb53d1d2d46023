"""Finds the parts of a secret that must also be masked on their own, because a step may print just a part.

For example, the secret `postgres://app:s3cr3t-pa55@db/shop` has the part `s3cr3t-pa55`. Other parts are the lines and
fields of a configuration file. A part is masked unless `secret_heuristics` finds that its field name and its form are
harmless, like `kind: Config`. Parts that are shorter than `limits.MASK_CHARS_MIN` are never masked.

The format of a secret is unknown, so its text is read in three ways: as a JSON or YAML document, line by line, and as
base64. Each sensitive field value and each decoded text is then read in the same ways. `depth` is the number of levels
that may still be unpacked.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Final
from urllib.parse import unquote

lazy import yaml

from pistage.agent.logs.secret_heuristics import (
    NO_VALUE,
    PLAIN_WORDS,
    UUID,
    FieldKind,
    is_harmless_value,
    kind_of_field,
    looks_like_name,
)
from pistage.core import limits
from pistage.core.values.base64_text import decode_base64

_DEPTH_MAX: Final = 4  # enough for a URL in JSON in a field of a base64-encoded file

#: Purely structural lines: brackets, XML tags and PEM armor.
_STRUCTURAL_LINE: Final = re.compile(
    r"[-\[\]{},\s]*|</?[a-z][A-Za-z:-]*/?>|<\?xml [^>]*>|-----(?:BEGIN|END) [A-Z0-9 ]+-----"
)
_SECTION: Final = re.compile(r"\[+(.+?)\]+")  # the header of an INI or TOML section: `[default]`
_COMMENT: Final = re.compile(r"[#;]+ ([A-Za-z ,.]+)")  # a comment that has only words
_PADDED_BASE64: Final = re.compile(r"(?=.*[a-z])[A-Za-z0-9+/]+={1,2}")  # base64 padding, not a `name=` without a value
_LIST_ITEM: Final = re.compile(r"- +(.*)|(\".*\"),?")  # a list item in YAML (`- one`) or JSON (`"one",`)
#: A line with one field, in three forms: `"key": value,` with a quoted key, `key: value` or `export KEY=value`, and
#: `<key>value</key>`.
_FIELD_LINES: Final = (
    re.compile(r"""(?:- +)?(["'])(?P<key>[^"']*)\1\s*[:=]\s*(?P<value>.*?),?"""),
    re.compile(r"(?:- +|export +)?(?P<key>[^\s=]+?)(?::(?: +|$)| *= *)(?P<value>.*)"),
    re.compile(r"<(?P<key>[\w:-]+)>(?P<value>.*)</(?P=key)>"),
)
#: A quoted value, optionally followed by a comment. Group 2 is the text between the quotes.
_QUOTED: Final = re.compile(r"""(["'])(.*?)\1(?:\s+[#;].*)?""")
#: Fields that share a line with others, as in a connection string, a query string, a netrc file or a header.
#: The groups are the name in `name=value`, or else the word in a form such as `Bearer value`, and then the value.
_INLINE_FIELD: Final = re.compile(
    r"""(?<![\w.-])(?:([\w.-]++)=|(password|bearer|basic) ++)("[^"]*"|'[^']*'|[^\s;&]+)""", re.IGNORECASE
)
#: Matches `scheme://user:password@host/path?query`. Digits and a slash after the colon are a port, not a password.
_URL: Final = re.compile(
    r"""(?<![\w+.:-])[\w+.:-]+://(?:(?P<user>[^\s:/@]*+)(?::(?!\d+/)(?P<password>\S*))?@)?"""
    r"""[^\s/?#"']*+(?P<path>[^\s?#"']*+)(?P<query>[^\s"']*+)"""
)
#: Matches `user:password`, also after the host, port and database of a pgpass line. ARNs and Git addresses do not
#: match.
_LOGIN: Final = re.compile(r"(?!arn:)(?:[\w.*-]++:[\d*]++:[\w.*-]++:)?[\w.@*-]++:(?!//|\S*\.git$)(\S+)")


def parts_of(secret: str) -> set[str]:
    """Return the strings to mask in logs for `secret`: the whole value, and parts that are sensitive on their own, such
    as the password in a URL.

    Strings that are too short to be masked are omitted.
    """
    return {part for part in _parts_of_text(secret, _DEPTH_MAX) if len(part) >= limits.MASK_CHARS_MIN}


def _parts_of_text(text: str, depth: int) -> set[str]:
    """Return `text` itself, and the sensitive parts that it has if it is read as a document, as lines or as base64."""
    parts = {text, text.strip()}
    if depth and len(text) >= limits.MASK_CHARS_MIN:
        parts |= _parts_of_document(text, FieldKind.NEUTRAL, depth - 1) or set()
        for line in text.split("\n"):
            parts |= _parts_of_line(line.strip(), depth - 1)
        parts |= _parts_of_base64(text, depth - 1)
    return parts


def _parts_of_base64(text: str, depth: int) -> set[str]:
    """If `text` is the base64 encoding of printable text, return the parts of the decoded text. Ignore whitespace."""
    with suppress(ValueError):  # the text is not base64 of UTF-8
        decoded = decode_base64("".join(text.split())).decode()
        if "".join(decoded.split()).isprintable():
            return _parts_of_text(decoded, depth)
    return set()


def _parts_of_document(text: str, kind: FieldKind, depth: int) -> set[str] | None:
    """Return the sensitive parts of a JSON or YAML mapping or list, or None if `text` is neither."""
    if not re.search(r"^\s*[\[{-]|:\s", text):  # a document starts with `[`, `{` or `-`, or contains `key: value`
        return None
    try:  # JSON may be indented by tabs, which YAML does not allow
        documents = list(yaml.load_all(re.sub(r"(?m)^\t+", " ", text), yaml.BaseLoader))
        if all(isinstance(document, str) for document in documents):
            return None
        parts: set[str] = set()
        for field_kind, value in _fields_of(documents, kind, seen=set()):
            parts |= _parts_of_field(field_kind, value, depth)
        return parts
    except yaml.YAMLError, ValueError, OverflowError, RecursionError:
        return None


def _fields_of(node: object, kind: FieldKind, seen: set[tuple[int, FieldKind]]) -> Iterator[tuple[FieldKind, str]]:
    """Yield every string in a parsed JSON or YAML document, with the kind of its field.

    A field with a neutral name counts as secret if its parent does, as in `passwords: {ada: …}`.
    """
    if isinstance(node, str):
        # JSON escapes an emoji as two surrogates. The round trip through UTF-16 joins them into one character.
        yield kind, node.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    elif (id(node), kind) not in seen:  # YAML aliases can repeat a node endlessly
        seen.add((id(node), kind))
        if isinstance(node, list):
            for item in node:
                yield from _fields_of(item, kind, seen)
        elif isinstance(node, dict):
            for name, item in node.items():
                item_kind = kind_of_field(name)
                if item_kind is FieldKind.NEUTRAL and kind is FieldKind.SECRET:
                    item_kind = FieldKind.SECRET
                yield from _fields_of(name, FieldKind.SETTING, seen)  # the name itself may be a token
                yield from _fields_of(item, item_kind, seen)


def _parts_of_line(line: str, depth: int) -> set[str]:
    """Return a line and its sensitive parts, or nothing for a harmless line such as `kind: Config`."""
    if _STRUCTURAL_LINE.fullmatch(line):
        return set()
    title = _SECTION.fullmatch(line) or _COMMENT.fullmatch(line)
    if title and looks_like_name(title[1]):
        return set()
    if _PADDED_BASE64.fullmatch(line):  # base64 that ends in `=` would be mistaken for a field without a value
        return {line}
    parts = _embedded_secrets(line, depth)
    if field := _field_in(line):
        kind = kind_of_field(field["key"])
        value = _unquoted(field["value"])
        parts |= _parts_of_field(FieldKind.SETTING, field["key"], depth=0)  # the name itself may be a token
        parts |= _parts_of_field(kind, value, depth)
        parts |= _parts_of_unescaped_field(kind, value, depth)
        is_ordinary = not _may_be_user_and_password(kind, value)
    else:
        is_ordinary = _is_ordinary_list_item(line)
    return set() if is_ordinary and not parts else {line, *parts}


def _parts_of_unescaped_field(kind: FieldKind, value: str, depth: int) -> set[str]:
    """If `value` has backslash escapes, return the parts of the decoded value. Dotenv and TOML use JSON's escapes."""
    if "\\" in value:
        with suppress(ValueError):  # an escape is invalid, or `encode` has met a lone surrogate
            unescaped = json.loads(f'"{value}"').encode().decode()
            return _parts_of_field(kind, unescaped, depth)
    return set()


def _may_be_user_and_password(kind: FieldKind, value: str) -> bool:
    """Return whether a field may be a login such as `ada=swordfish`, which looks just like `tier=frontend`.

    The whole line is then masked. The value is not masked on its own, because the word may occur in unrelated output.
    """
    return kind is FieldKind.NEUTRAL and len(value) >= limits.MASK_CHARS_MIN and bool(PLAIN_WORDS.fullmatch(value))


def _is_ordinary_list_item(line: str) -> bool:
    """Return whether the line is a list item with only a few plain words, such as `- staging`."""
    item = _LIST_ITEM.fullmatch(line)
    if item is None:
        return False
    yaml_item, json_item = item.groups()
    return PLAIN_WORDS.fullmatch(_unquoted(yaml_item or json_item or "")) is not None


def _field_in(line: str) -> re.Match[str] | None:
    for form in _FIELD_LINES:
        if field := form.fullmatch(line):
            return field
    return None


def _parts_of_field(kind: FieldKind, value: str, depth: int) -> set[str]:
    """Return a field's value and its sensitive parts, or nothing if the value looks harmless."""
    if NO_VALUE.fullmatch(value):
        return set()
    if depth and value.startswith(("[", "{")):
        parts = _parts_of_document(value, kind, depth - 1)
        if parts is not None:  # the value is a nested document
            is_sensitive = bool(parts) or kind is FieldKind.SECRET
            return {value, *parts} if is_sensitive else set()
    return set() if _is_ordinary_value(kind, value, depth) else _parts_of_text(value, depth)


def _is_ordinary_value(kind: FieldKind, value: str, depth: int) -> bool:
    if kind is FieldKind.SECRET:
        return False
    if url := _URL.fullmatch(value):
        return not _has_secret(url, depth)
    return is_harmless_value(kind, value)


def _has_secret(url: re.Match[str], depth: int) -> bool:
    """Return whether a URL contains a password or a token, or a pair such as `password=…` in its query."""
    if _parts_of_url(url):
        return True
    if not url["query"]:
        return False
    # One level of depth is enough to tell whether the query has a secret.
    return bool(_embedded_secrets(url["query"], min(depth, 1)))


def _embedded_secrets(line: str, depth: int) -> set[str]:
    """Return the secrets embedded in a line: in URLs, `name=value` pairs and `user:password` logins."""
    parts = {part for url in _URL.finditer(line) for part in _parts_of_url(url)}
    if depth:
        for name, keyword, value in _INLINE_FIELD.findall(line):
            # The keyword is `password`, `Bearer` or `Basic`.
            kind = FieldKind.SECRET if keyword else kind_of_field(name)
            parts |= _parts_of_field(kind, _unquoted(value), depth - 1)
    if login := _LOGIN.fullmatch(line):
        password = login[1]
        is_path = password.startswith(("/", "~/")) and looks_like_name(password)
        if not is_path:
            parts.add(password)
            before_host, _, _ = password.rpartition("@")  # MySQL's `user:password@tcp(host)/shop`
            if before_host:
                parts.add(before_host)
    return parts


def _parts_of_url(url: re.Match[str]) -> set[str]:
    """Return a URL's password and any tokens in its user, path or query, both as written and percent-decoded."""
    pieces = (url["user"] or "", *url["path"].split("/"), *re.split("[?&#=]", url["query"]))
    # A UUID passes `looks_like_name`, but in a URL it may be a token.
    parts = {piece for piece in pieces if UUID.fullmatch(piece) or not looks_like_name(unquote(piece))}
    if url["password"]:
        parts.add(url["password"])
    return parts | set(map(unquote, parts))


def _unquoted(value: str) -> str:
    """Strip the quotes or the trailing comment from a value in a secret that is a configuration file."""
    if quoted := _QUOTED.fullmatch(value):
        return quoted[2]
    return re.split(r"\s[#;]", value, maxsplit=1)[0].rstrip()  # without a trailing comment
