"""Converts the branch, tag and path patterns of GitHub Actions to globs that match the same names.

On GitHub, `?` and `+` repeat the preceding character, `**` can be a part of a name, and a pattern that matches a
directory does not match its files.

A glob may therefore match more than the original. Its exceptions are further globs, with the opposite sign, that take
those names back. For example, `v[0-9]+` becomes `v[0-9]*`, followed by the exception `!v*[!0-9]*`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import groupby, product
from typing import Final

from pistage.core.values.nodes import MapNode, shortened
from pistage.importers.conversion import CALLED, Conversion, NotConvertedError, as_texts

_DIGITS: Final = "[0-9]+"
#: A character or a class of characters that `?` makes optional.
_OPTIONAL: Final = re.compile(r"(\[[^]]*\]|[^*?+])\?")
#: A path pattern that may select workflow files. `name` is the pattern for their names.
_WORKFLOWS: Final = re.compile(r"(?P<sign>!?)\.github/(?:\*\*|(?:workflows/|(?=\*\*/))(?P<name>.+))")
_WILDCARDS_MAX: Final = 4  # each `?` or `**` within a name doubles the number of patterns
_LARGEST_SIZE: Final = (999, 0)  # sorts after every result of `_size`


def patterns_in(filters: MapNode, key: str, conversion: Conversion) -> list[str]:
    """Convert the filters `key` and `key-ignore` of an event to one list of patterns."""
    written = [*as_texts(filters.get(key)), *(f"!{one}" for one in as_texts(filters.get(f"{key}-ignore")))]
    if key == "paths":
        written = [moved for one in written for moved in _with_new_paths(one, conversion)]
    patterns: list[str] = []
    for is_excluded, group in groupby(written, lambda one: one.startswith("!")):
        sign, opposite = ("!", "") if is_excluded else ("", "!")
        # The last match decides, so an exception also overrides the patterns before it. That is harmless only in the
        # first group, and if patterns for shorter names come first. Patterns without exceptions come last.
        found = [(one, _exceptions(one, key)) for text in group for one in _variants(text.removeprefix("!"))]
        is_first = not patterns
        for one, exceptions in sorted(found, key=lambda pair: _size(pair[0]) if pair[1] else _LARGEST_SIZE):
            glob = one.replace(_DIGITS, "[0-9]*").replace("]**", "]*").replace("\\+", "[+]")
            patterns.append(sign + glob)
            if exceptions and is_first:
                patterns += [opposite + other for other in exceptions]
            # A lowercase last part without a dot, which names no file of the repository, is probably a directory.
            is_directory = key == "paths" and re.search(r"(?:^|/)[a-z_-]+/?$", one) and conversion.read(one) is None
            lacks_exceptions = exceptions is None or (exceptions and not is_first)
            if lacks_exceptions or is_directory:
                effect = "also matches the files below a directory" if key == "paths" else f"became '{shortened(glob)}'"
                conversion.change(filters, f"the pattern '{shortened(one)}' {effect}, so it can match more names")
    return patterns


def _with_new_paths(pattern: str, conversion: Conversion) -> list[str]:
    """Return a path pattern, and those of the pipeline files that replace the workflows which it names."""
    if not (found := _WORKFLOWS.fullmatch(pattern)):
        return [pattern]
    name = re.sub("[.]yml$", ".yaml", found["name"] or "**")
    is_called = "workflow_call" in (conversion.read(pattern.removeprefix("!")) or "")
    names = [name]
    if is_called:
        stem = name.rpartition(".")[0]
        names += [f"{CALLED}/{stem}.yaml", f"{CALLED}/{stem}-[0-9]*.yaml"]
    if "*" in name and "**" not in name:
        names.append(f"{CALLED}/{name}")
    return [pattern, *(f"{found['sign']}.pistage/{one}" for one in names)]


def _variants(pattern: str) -> list[str]:
    """Expand each `?`, and each `**` that follows a part of a name.

    `ab?` gives `a` and `ab`, and `v**` gives `v*` and `v*/**`. Raise NotConvertedError if there would be too many
    variants, or for a `?` or `+` that a glob cannot express.
    """
    pattern = pattern.replace(f"{_DIGITS}*", "[0-9]*")
    is_long = pattern.count("?") + len(re.findall(r"[^/]\*\*", pattern)) > _WILDCARDS_MAX
    without_supported = _OPTIONAL.sub("", pattern.replace(_DIGITS, "*").replace("\\+", ""))
    if is_long or re.search(r"[?+]", without_supported):
        raise NotConvertedError(f"the pattern '{shortened(pattern)}' matches different names in Pistage: rewrite it")
    # `split` puts the optional characters at the odd positions.
    choices = [["", part] if at % 2 else [part] for at, part in enumerate(_OPTIONAL.split(pattern))]
    variants = []
    for text in map("".join, product(*choices)):
        first, *rest = re.split(r"(?<=[^/])\*\*", text)
        # Each `**` either stays within the name, or reaches into directories below it.
        tails = [(f"*{one}", f"*/**{one}" if one[:1] in {"", "/"} else f"*/**/*{one}") for one in rest]
        variants += ["".join((first, *tail)) for tail in product(*tails)]
    possible = [one for one in variants if ".." not in one]  # no Git ref has two dots in a row
    return possible or variants


def _exceptions(pattern: str, key: str) -> Sequence[str] | None:
    """Return globs for the names that the converted pattern matches and the original does not, or None if unknown."""
    if _DIGITS not in pattern:
        is_shallow = key == "paths" and pattern.endswith("*") and "**" not in pattern
        return [f"{pattern}/*"] if is_shallow else []
    if re.search(r"\*|\[[^]]*[a-zA-Z]", pattern):  # a `*` or a class of letters may match what an exception rejects
        return None
    # There is one exception for each `[0-9]+`, with a non-digit in its place.
    parts = pattern.replace("\\+", "[+]").split(_DIGITS)
    return [f"{'*'.join(parts[:at])}*[!0-9]*{'*'.join(parts[at:])}" for at in range(1, len(parts))]


def _size(pattern: str) -> tuple[int, int]:
    """Return the depth of a pattern, and its length without digits."""
    return pattern.count("/"), len(re.sub(r"\[[\d-]*\]\+?|\d", "", pattern))
