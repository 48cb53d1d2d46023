"""Finds the parts of a secret that must also be masked on their own.

Examples are the lines and fields of a configuration file, and the password in a URL. A part is masked unless its field
name and its form show that it is harmless, like `kind: Config` or a server address. The value of a `password` field is
masked whatever its form, and so is a random-looking value under any name. Parts that are shorter than
`limits.MASK_CHARS_MIN` are never masked.

The `_of_*` functions return the parts of a secret, a document, a line, a field or a URL. They call each other for
nested values, and `depth` is the number of levels that may still be unpacked. A "key" is the name of a field, and an
"ordinary" value is one that looks harmless.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from typing import Final
from urllib.parse import unquote

from pistage.core import limits

_DEPTH_MAX: Final = 4  # enough for a URL in JSON in a field of a base64-encoded file

# The next three patterns are searched in a field's name as lowercase words: `apiKey` and `API_KEY` become "api key".
#: Names that mention a secret. The short words on the second line count only as whole words.
_SECRET_KEY: Final = re.compile(
    r"pass|pwd|secret|token|key|auth(?!ors?\b)|cred|private|sign|salt|seed|cookie|session|phrase|mnemonic|hook|bearer"
    r"|\b(?:pw|pin|sig|sas|otp|codes?|data)\b"
)
#: Name endings that mark a field as descriptive, even if the name mentions a secret, as in `token_uri`.
_DESCRIPTIVE_KEY: Final = re.compile(
    r"(?:\b(?:type|kind|version|mode|method|driver|provider|store|format|file|path|dir|ur[il]|endpoint|host|domain"
    r"|region|realm|bucket|source|enabled|lifetime|ttl)|name)s?$"
)
#: Name endings that mark a field as an ordinary setting, provided that the name does not mention a secret.
_SETTING_KEY: Final = re.compile(
    r"\b(?:user|login|email|account|client|tenant|subscription|project|profile|host|server|address|domain|port|region"
    r"|zone|location|namespace|context|cluster|database|db|bucket|registry|repository|image|env|environment|level"
    r"|policy|output|command|arg|scope|arn|description|sslmode|tz|timezone|lang|locale)s?(?: id)?$"
)
#: One word of a field's name in any casing: `AWSAccess_key` has "AWS", "Access" and "key".
_KEY_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")

#: Values without content: the empty string, a boolean, null, the start of a YAML block such as `|-`, or only brackets.
_NO_VALUE: Final = re.compile(r"|true|false|yes|no|on|off|null|none|~|[|>][-+]?|[\[\]{}]+", re.IGNORECASE)
#: A short number, version or quantity (`8080`, `v1.2.3`, `512Mi`), or a word of at most 7 letters.
_SHORT_VALUE: Final = re.compile(r"v?\d[\d.]{0,6}[A-Za-z]{0,2}|[A-Za-z]{1,7}")
#: At most 15 characters that form an uppercase word or up to three words: `DEBUG`, `IfNotPresent`, `--dry-run`.
_WORDS: Final = re.compile(r"(?=.{1,15}$)-{0,2}(?:[A-Z]+|[A-Za-z][a-z]*+(?:[-_ ]?[A-Za-z][a-z]++){0,2}(?:-\d)?)")
_NAME_SEPARATOR: Final = re.compile(r"[-_.@:/~ ]")
#: What a name may have between separators: at most 15 letters of one case and digits (`central`, `EC2`), or at most 30
#: characters of camel case (`IfNotPresent`). Random tokens are usually longer, or mix the cases irregularly.
_NAME_PIECE: Final = re.compile(
    r"[a-z0-9]{0,15}|[A-Z0-9]{,15}|(?=.{,30}$)[A-Za-z][a-z]*+(?:[A-Z]++[a-z]{2,}+|Id)*[A-Z]*+\d{,4}"
)
#: A path (`~/.ssh/config`), a domain with an optional port and path (`example.com:443/v1`), or an IPv4 address.
_PATH_OR_ADDRESS: Final = re.compile(r"[.~]{0,2}/.*|[\w.@-]+\.[a-z]{2,10}(?::\d+)?(?:/.*)?|(?:\d+\.){3}\d+(?::\d+)?")
_UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)

#: Purely structural lines: brackets, XML tags and PEM armor.
_STRUCTURAL_LINE: Final = re.compile(
    r"[-\[\]{},\s]*|</?[a-z][A-Za-z:-]*/?>|<\?xml [^>]*>|-----(?:BEGIN|END) [A-Z0-9 ]+-----"
)
_SECTION: Final = re.compile(r"\[+(.+?)\]+")  # the header of an INI or TOML section: `[default]`
_COMMENT: Final = re.compile(r"[#;]+ ([A-Za-z ,.]+)")  # a comment that has only words
_PADDED: Final = re.compile(r"(?=.*[a-z])[A-Za-z0-9+/]+={1,2}")  # base64 padding, not a `name=` without a value
_ITEM: Final = re.compile(r"- +(.*)|(\".*\"),?")  # a list item in YAML (`- one`) or JSON (`"one",`)
#: A line with one field, in three forms: `"key": value,` with a quoted key, `key: value` or `export KEY=value`, and
#: `<key>value</key>`.
_FIELDS: Final = (
    re.compile(r"""(?:- +)?(["'])(?P<key>[^"']*)\1\s*[:=]\s*(?P<value>.*?),?"""),
    re.compile(r"(?:- +|export +)?(?P<key>[^\s=]+?)(?::(?: +|$)| *= *)(?P<value>.*)"),
    re.compile(r"<(?P<key>[\w:-]+)>(?P<value>.*)</(?P=key)>"),
)
#: A quoted value, optionally followed by a comment. Group 2 is the text between the quotes.
_QUOTED: Final = re.compile(r"""(["'])(.*?)\1(?:\s+[#;].*)?""")
#: Fields that share a line with others, as in a connection string, a query string, a netrc file or a header.
#: The groups are the name in `name=value`, or else the word in a form such as `Bearer value`, and then the value.
_INLINE: Final = re.compile(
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


class _Key(Enum):
    """Classifies a field inside a structured secret by its name, to decide whether to mask the field's value in logs.

    The name suggests either a secret (such as `password`), an ordinary setting, or neither.
    """

    SECRET = auto()
    SETTING = auto()
    NOTHING = auto()  # a neutral name, such as `tier`, or no name at all


def parts_of(secret: str) -> set[str]:
    """Return the strings to mask in logs for `secret`: the whole value, and parts that are sensitive on their own, such
    as the password in a URL.

    Strings that are too short to be masked are omitted.
    """
    return {part for part in _of_secret(secret, _DEPTH_MAX) if len(part) >= limits.MASK_CHARS_MIN}


def _of_secret(text: str, depth: int) -> set[str]:
    """Return `text` itself, and the sensitive parts that it has if it is read as a document, as lines or as base64."""
    parts = {text, text.strip()}
    if depth and len(text) >= limits.MASK_CHARS_MIN:
        parts |= _of_document(text, _Key.NOTHING, depth - 1) or set()
        for line in text.split("\n"):
            parts |= _of_line(line.strip(), depth - 1)
        parts |= _of_base64(text, depth - 1)
    return parts


def _of_base64(text: str, depth: int) -> set[str]:
    """If `text` is the base64 encoding of printable text, return the parts of the decoded text. Ignore whitespace."""
    with suppress(ValueError):  # the text is not base64 of UTF-8
        decoded = base64.b64decode("".join(text.split()), validate=True).decode()
        if "".join(decoded.split()).isprintable():
            return _of_secret(decoded, depth)
    return set()


def _of_document(text: str, key: _Key, depth: int) -> set[str] | None:
    """Return the sensitive parts of a JSON or YAML mapping or list, or None if `text` is neither."""
    if not re.search(r"^\s*[\[{-]|:\s", text):  # a document starts with `[`, `{` or `-`, or contains `key: value`
        return None
    import yaml  # noqa: PLC0415 - most secrets are not documents

    try:  # JSON may be indented by tabs, which YAML does not allow
        documents = list(yaml.load_all(re.sub(r"(?m)^\t+", " ", text), yaml.BaseLoader))
        if all(isinstance(document, str) for document in documents):
            return None
        parts: set[str] = set()
        for field_key, value in _fields_of(documents, key, seen=set()):
            parts |= _of_field(field_key, value, depth)
        return parts
    except (yaml.YAMLError, ValueError, OverflowError, RecursionError):
        return None


def _fields_of(node: object, key: _Key, seen: set[tuple[int, _Key]]) -> Iterator[tuple[_Key, str]]:
    """Yield every string in a secret that was parsed as JSON or YAML, paired with whether its field's name suggests a
    secret, a setting or neither.

    A field with a neutral name counts as secret if its parent does, as in `passwords: {ada: …}`.
    """
    if isinstance(node, str):
        # JSON escapes an emoji as two surrogates. The round trip through UTF-16 joins them into one character.
        yield key, node.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    elif (id(node), key) not in seen:  # YAML aliases can repeat a node endlessly
        seen.add((id(node), key))
        if isinstance(node, list):
            for item in node:
                yield from _fields_of(item, key, seen)
        elif isinstance(node, dict):
            for name, item in node.items():
                item_key = _key_of(name)
                if item_key is _Key.NOTHING and key is _Key.SECRET:
                    item_key = _Key.SECRET
                yield from _fields_of(name, _Key.SETTING, seen)  # the name itself may be a token
                yield from _fields_of(item, item_key, seen)


def _of_line(line: str, depth: int) -> set[str]:
    """Return the strings to mask in logs for one line of a multi-line secret: the line itself and any sensitive values
    in it.

    Return an empty set for a harmless line, such as `kind: Config`.
    """
    if _STRUCTURAL_LINE.fullmatch(line):
        return set()
    title = _SECTION.fullmatch(line) or _COMMENT.fullmatch(line)
    if title and _is_name(title[1]):
        return set()
    if _PADDED.fullmatch(line):  # base64 that ends in `=` would be mistaken for a field without a value
        return {line}
    parts = _embedded_secrets(line, depth)
    if field := _field_in(line):
        key = _key_of(field["key"])
        value = _unquoted(field["value"])
        parts |= _of_field(_Key.SETTING, field["key"], depth=0)  # the name itself may be a token
        parts |= _of_field(key, value, depth)
        parts |= _of_unescaped_field(key, value, depth)
        is_ordinary = not _may_be_user_and_password(key, value)
    else:
        is_ordinary = _is_ordinary_list_item(line)
    return set() if is_ordinary and not parts else {line, *parts}


def _of_unescaped_field(key: _Key, value: str, depth: int) -> set[str]:
    """If `value` has backslash escapes, return the parts of the decoded value. Dotenv and TOML use JSON's escapes."""
    if "\\" in value:
        with suppress(ValueError):  # an escape is invalid, or `encode` has met a lone surrogate
            unescaped = json.loads(f'"{value}"').encode().decode()
            return _of_field(key, unescaped, depth)
    return set()


def _may_be_user_and_password(key: _Key, value: str) -> bool:
    """Return whether a field may be a login such as `ada=swordfish`, which looks just like `tier=frontend`.

    The whole line is then masked. The value is not masked on its own, because the word may occur in unrelated output.
    """
    return key is _Key.NOTHING and len(value) >= limits.MASK_CHARS_MIN and bool(_WORDS.fullmatch(value))


def _is_ordinary_list_item(line: str) -> bool:
    """Return whether the line is a list item with only a few plain words, such as `- staging`."""
    item = _ITEM.fullmatch(line)
    if item is None:
        return False
    yaml_item, json_item = item.groups()
    return _WORDS.fullmatch(_unquoted(yaml_item or json_item or "")) is not None


def _field_in(line: str) -> re.Match[str] | None:
    for form in _FIELDS:
        if field := form.fullmatch(line):
            return field
    return None


def _of_field(key: _Key, value: str, depth: int) -> set[str]:
    """Return the strings to mask in logs for one field of a secret, such as a field of a JSON document.

    These are the field's `value` and any sensitive parts of that value. `key` classifies the field's name as secret
    (like `password`), an ordinary setting, or neither. Return an empty set if the value appears harmless, such as a
    region name in a setting.
    """
    if _NO_VALUE.fullmatch(value):
        return set()
    if depth and value.startswith(("[", "{")):
        parts = _of_document(value, key, depth - 1)
        if parts is not None:  # the value is a nested document
            is_sensitive = bool(parts) or key is _Key.SECRET
            return {value, *parts} if is_sensitive else set()
    return set() if _is_ordinary_value(key, value, depth) else _of_secret(value, depth)


def _is_ordinary_value(key: _Key, value: str, depth: int) -> bool:
    if key is _Key.SECRET:
        return False
    if url := _URL.fullmatch(value):
        return not _has_secret(url, depth)
    if key is _Key.SETTING or _PATH_OR_ADDRESS.fullmatch(value):
        return _is_name(value)
    return bool(_SHORT_VALUE.fullmatch(value) or _WORDS.fullmatch(value))


def _has_secret(url: re.Match[str], depth: int) -> bool:
    """Return whether a URL contains a password or a token, or a pair such as `password=…` in its query."""
    if _of_url(url):
        return True
    if not url["query"]:
        return False
    # One level of depth is enough to tell whether the query has a secret.
    return bool(_embedded_secrets(url["query"], min(depth, 1)))


def _embedded_secrets(line: str, depth: int) -> set[str]:
    """Return the secrets embedded in a line: in URLs, `name=value` pairs and `user:password` logins."""
    parts = {part for url in _URL.finditer(line) for part in _of_url(url)}
    if depth:
        for name, keyword, value in _INLINE.findall(line):
            key = _Key.SECRET if keyword else _key_of(name)  # the keyword is `password`, `Bearer` or `Basic`
            parts |= _of_field(key, _unquoted(value), depth - 1)
    if login := _LOGIN.fullmatch(line):
        password = login[1]
        is_path = password.startswith(("/", "~/")) and _is_name(password)
        if not is_path:
            parts.add(password)
            before_host, _, _ = password.rpartition("@")  # MySQL's `user:password@tcp(host)/shop`
            if before_host:
                parts.add(before_host)
    return parts


def _of_url(url: re.Match[str]) -> set[str]:
    """Return a URL's password and any tokens in its user, path or query, both as written and percent-decoded."""
    pieces = (url["user"] or "", *url["path"].split("/"), *re.split("[?&#=]", url["query"]))
    # A UUID passes `_is_name`, but in a URL it may be a token.
    parts = {piece for piece in pieces if _UUID.fullmatch(piece) or not _is_name(unquote(piece))}
    if url["password"]:
        parts.add(url["password"])
    return parts | set(map(unquote, parts))


def _key_of(name: str) -> _Key:
    words = " ".join(_KEY_WORD.findall(name)).lower()
    if _DESCRIPTIVE_KEY.search(words):
        return _Key.SETTING
    if _SECRET_KEY.search(words):
        return _Key.SECRET
    return _Key.SETTING if _SETTING_KEY.search(words) else _Key.NOTHING


def _is_name(text: str) -> bool:
    """Return whether `text` resembles an ordinary name, such as `eu-central-1`, `IfNotPresent` or `/etc/app.conf`."""
    return all(_NAME_PIECE.fullmatch(piece) for piece in _NAME_SEPARATOR.split(text))


def _unquoted(value: str) -> str:
    """Strip the quotes or the trailing comment from a value in a secret that is a configuration file."""
    if quoted := _QUOTED.fullmatch(value):
        return quoted[2]
    return re.split(r"\s[#;]", value, maxsplit=1)[0].rstrip()  # without a trailing comment
