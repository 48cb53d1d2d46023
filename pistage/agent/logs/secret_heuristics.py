"""Guesses from a field's name and the form of its value whether a part of a secret is sensitive.

For example, `apiKey` names a secret and `region` a setting. `eu-central-1` resembles a name, whereas a random token
does not. `secret_parts` uses these guesses to decide what to mask in logs.
"""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import Final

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
NO_VALUE: Final = re.compile(r"|true|false|yes|no|on|off|null|none|~|[|>][-+]?|[\[\]{}]+", re.IGNORECASE)
#: A short number, version or quantity (`8080`, `v1.2.3`, `512Mi`), or a word of at most 7 letters.
_SHORT_VALUE: Final = re.compile(r"v?\d[\d.]{0,6}[A-Za-z]{0,2}|[A-Za-z]{1,7}")
#: At most 15 characters that form an uppercase word or up to three words: `DEBUG`, `IfNotPresent`, `--dry-run`.
PLAIN_WORDS: Final = re.compile(r"(?=.{1,15}$)-{0,2}(?:[A-Z]+|[A-Za-z][a-z]*+(?:[-_ ]?[A-Za-z][a-z]++){0,2}(?:-\d)?)")
_NAME_SEPARATOR: Final = re.compile(r"[-_.@:/~ ]")
#: What a name may have between separators: at most 15 letters of one case and digits (`central`, `EC2`), or at most 30
#: characters of camel case (`IfNotPresent`). Random tokens are usually longer, or mix the cases irregularly.
_NAME_PIECE: Final = re.compile(
    r"[a-z0-9]{0,15}|[A-Z0-9]{,15}|(?=.{,30}$)[A-Za-z][a-z]*+(?:[A-Z]++[a-z]{2,}+|Id)*[A-Z]*+\d{,4}"
)
#: A path (`~/.ssh/config`), a domain with an optional port and path (`example.com:443/v1`), or an IPv4 address.
_PATH_OR_ADDRESS: Final = re.compile(r"[.~]{0,2}/.*|[\w.@-]+\.[a-z]{2,10}(?::\d+)?(?:/.*)?|(?:\d+\.){3}\d+(?::\d+)?")
UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


class FieldKind(Enum):
    """What the name of a field says about its value."""

    SECRET = auto()  # such as `password`
    SETTING = auto()  # such as `region`
    NEUTRAL = auto()  # such as `tier`, or no name at all


def kind_of_field(name: str) -> FieldKind:
    """Classify a field by its name."""
    words = " ".join(_KEY_WORD.findall(name)).lower()
    if _DESCRIPTIVE_KEY.search(words):
        return FieldKind.SETTING
    if _SECRET_KEY.search(words):
        return FieldKind.SECRET
    return FieldKind.SETTING if _SETTING_KEY.search(words) else FieldKind.NEUTRAL


def looks_like_name(text: str) -> bool:
    """Return whether `text` resembles an ordinary name, such as `eu-central-1`, `IfNotPresent` or `/etc/app.conf`."""
    return all(_NAME_PIECE.fullmatch(piece) for piece in _NAME_SEPARATOR.split(text))


def is_harmless_value(kind: FieldKind, value: str) -> bool:
    """Return whether the value of a field that is not `SECRET` has an ordinary form. URLs need a check of their own."""
    if kind is FieldKind.SETTING or _PATH_OR_ADDRESS.fullmatch(value):
        return looks_like_name(value)
    return bool(_SHORT_VALUE.fullmatch(value) or PLAIN_WORDS.fullmatch(value))
