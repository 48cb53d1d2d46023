"""Converts the branch, tag and path patterns of GitHub Actions to globs that match the same names.

GitHub's patterns differ from Pistage's globs in three ways:

- `?` makes the preceding character optional, and `+` repeats it. A glob can express neither.
- `**` can be a part of a name, as in `v**`.
- A pattern that matches a directory does not match its files, while a glob does.

A glob may therefore match more than the original. Its exceptions are further globs, with the opposite sign, that take
those names back. For example, `v[0-9]+` becomes `v[0-9]*`, followed by the exception `!v*[!0-9]*`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from itertools import groupby, product
from typing import Final

from pistage.core.values.nodes import MapNode, shortened
from pistage.importers.conversion import CALLED, Conversion, NotConvertedError, as_texts
from pistage.value import Frozen

_DIGITS: Final = "[0-9]+"
#: A character or a class of characters that `?` makes optional.
_OPTIONAL: Final = re.compile(r"(\[[^]]*\]|[^*?+])\?")
#: A path pattern that may select workflow files. `name` is the pattern for their names. There are three forms:
#: - `.github/**` has no `name`.
#: - `.github/workflows/ci.yml` has the name `ci.yml`.
#: - `.github/**/*.yml` has the name `**/*.yml`.
_WORKFLOWS: Final = re.compile(r"(?P<sign>!?)\.github/(?:\*\*|(?:workflows/|(?=\*\*/))(?P<name>.+))")
_WILDCARDS_MAX: Final = 4  # each `?` or `**` within a name doubles the number of patterns
_LARGEST_SIZE: Final = (999, 0)  # sorts after every result of `_size`


class _ConvertedPattern(Frozen):
    """A GitHub pattern without its sign, and the glob that replaces it."""

    original: str
    glob: str
    # Globs for the names that `glob` matches and the original does not. None if they cannot be worked out.
    exceptions: Sequence[str] | None


def patterns_in(filters: MapNode, key: str, conversion: Conversion) -> list[str]:
    """Convert the filters `key` and `key-ignore` of an event to one list of patterns.

    `key` is "branches", "tags" or "paths". In the result, a leading `!` excludes names, and the last match decides.
    """
    written = [*as_texts(filters.get(key)), *(f"!{pattern}" for pattern in as_texts(filters.get(f"{key}-ignore")))]
    if key == "paths":
        written = [path for pattern in written for path in _with_new_paths(pattern, conversion)]
    globs: list[str] = []
    # A group is a series of consecutive patterns with the same sign. Their order does not matter on GitHub.
    for is_excluded, group in groupby(written, lambda pattern: pattern.startswith("!")):
        sign, opposite_sign = ("!", "") if is_excluded else ("", "!")
        # An exception would also override the patterns of earlier groups, so only the first group gets exceptions.
        is_first_group = not globs
        for pattern in _convert_group(group, key):
            globs.append(sign + pattern.glob)
            if pattern.exceptions and is_first_group:
                globs += [opposite_sign + exception for exception in pattern.exceptions]
            lacks_exceptions = pattern.exceptions is None or (bool(pattern.exceptions) and not is_first_group)
            is_directory = key == "paths" and _is_probably_directory(pattern.original, conversion)
            if lacks_exceptions or is_directory:
                conversion.change(filters, _matches_more_text(pattern, key))
    return globs


def _convert_group(group: Iterable[str], key: str) -> list[_ConvertedPattern]:
    """Convert patterns that have the same sign, and sort them so that no exception overrides another of them.

    The exception of `v[0-9]+` rejects `v1.2`, so `v[0-9]+.[0-9]+` must come after it. Patterns for shorter names
    therefore come first, and patterns without exceptions come last.
    """
    variants = [variant for pattern in group for variant in _variants(pattern.removeprefix("!"))]
    converted = [
        _ConvertedPattern(original=variant, glob=_glob_of(variant), exceptions=_exceptions(variant, key))
        for variant in variants
    ]
    return sorted(converted, key=lambda pattern: _size(pattern.original) if pattern.exceptions else _LARGEST_SIZE)


def _matches_more_text(pattern: _ConvertedPattern, key: str) -> str:
    effect = "also matches the files below a directory" if key == "paths" else f"became '{shortened(pattern.glob)}'"
    return f"the pattern '{shortened(pattern.original)}' {effect}, so it can match more names"


def _glob_of(pattern: str) -> str:
    """Rewrite the `+` signs of a pattern from `_variants` in glob syntax."""
    glob = pattern.replace(_DIGITS, "[0-9]*")  # one digit and then anything; the exceptions reject non-digits
    glob = glob.replace("]**", "]*")  # the new `*` must not form a `**` with a `*` that follows it
    return glob.replace("\\+", "[+]")  # a literal plus sign


def _is_probably_directory(pattern: str, conversion: Conversion) -> bool:
    """Return whether a path pattern ends in a lowercase name without a dot, and names no file of the repository."""
    return re.search(r"(?:^|/)[a-z_-]+/?$", pattern) is not None and conversion.read(pattern) is None


def _with_new_paths(pattern: str, conversion: Conversion) -> list[str]:
    """Return a path pattern. If it names workflow files, add patterns for the pipeline files that replace them.

    For example, `.github/workflows/ci.yml` adds `.pistage/ci.yaml`. Workflows that others call are converted into the
    subdirectory `CALLED`, possibly as several numbered files, so patterns for that directory are added too.
    """
    if not (found := _WORKFLOWS.fullmatch(pattern)):
        return [pattern]
    name = re.sub("[.]yml$", ".yaml", found["name"] or "**")
    is_called = "workflow_call" in (conversion.read(pattern.removeprefix("!")) or "")
    names = [name]
    if is_called:
        stem = name.rpartition(".")[0]
        names += [f"{CALLED}/{stem}.yaml", f"{CALLED}/{stem}-[0-9]*.yaml"]
    if "*" in name and "**" not in name:  # `*.yaml` may mean called workflows too; `**` already covers subdirectories
        names.append(f"{CALLED}/{name}")
    return [pattern, *(f"{found['sign']}.pistage/{one}" for one in names)]


def _variants(pattern: str) -> list[str]:
    """Expand each `?`, and each `**` that follows a part of a name.

    `ab?` gives `a` and `ab`, and `v**` gives `v*` and `v*/**`. Raise NotConvertedError if there would be too many
    variants, or for a `?` or `+` that a glob cannot express.
    """
    pattern = pattern.replace(f"{_DIGITS}*", "[0-9]*")  # the `*` matches further digits, so the `+` is redundant
    has_too_many_variants = pattern.count("?") + len(re.findall(r"[^/]\*\*", pattern)) > _WILDCARDS_MAX
    # Take out each use of `?` and `+` that can be converted. Any that remains cannot.
    without_supported = _OPTIONAL.sub("", pattern.replace(_DIGITS, "*").replace("\\+", ""))
    if has_too_many_variants or re.search(r"[?+]", without_supported):
        raise NotConvertedError(f"the pattern '{shortened(pattern)}' matches different names in Pistage: rewrite it")
    variants = []
    for text in _expand_optional_characters(pattern):
        variants += _expand_double_stars(text)
    # No Git ref has two dots in a row, so drop such variants. If all have them, keep them, or the pattern would vanish.
    possible = [one for one in variants if ".." not in one]
    return possible or variants


def _expand_optional_characters(pattern: str) -> list[str]:
    """Return the pattern with and without each character that `?` makes optional."""
    # `split` puts the optional characters at the odd positions.
    choices = [["", part] if at % 2 else [part] for at, part in enumerate(_OPTIONAL.split(pattern))]
    return ["".join(parts) for parts in product(*choices)]


def _expand_double_stars(pattern: str) -> list[str]:
    """Replace each `**` that follows a part of a name. For example, `v**.txt` gives `v*.txt` and `v*/**/*.txt`."""
    first, *after_stars = re.split(r"(?<=[^/])\*\*", pattern)
    choices = []
    for text in after_stars:
        within_name = f"*{text}"
        ends_name = text == "" or text.startswith("/")
        into_directories = f"*/**{text}" if ends_name else f"*/**/*{text}"
        choices.append((within_name, into_directories))
    return ["".join((first, *parts)) for parts in product(*choices)]


def _exceptions(pattern: str, key: str) -> Sequence[str] | None:
    """Return globs for the names that the converted pattern matches and the original does not.

    The list is empty if no exceptions are needed. The result is None if correct exceptions cannot be worked out.
    """
    if _DIGITS not in pattern:
        # On GitHub, `docs/*` matches no files in subdirectories. The glob does, so it gets the exception `docs/*/*`.
        is_shallow = key == "paths" and pattern.endswith("*") and "**" not in pattern
        return [f"{pattern}/*"] if is_shallow else []
    # With a `*` or a class of letters, an exception could reject a valid name. For example, `*-[0-9]+` matches `a-b-1`,
    # but its exception would reject that name for the `b` after a hyphen.
    if re.search(r"\*|\[[^]]*[a-zA-Z]", pattern):
        return None
    # There is one exception for each `[0-9]+`. It has `*[!0-9]*` in that place, and `*` in place of the others.
    # For example, `v[0-9]+.[0-9]+` gives `v*[!0-9]*.*` and `v*.*[!0-9]*`.
    parts = pattern.replace("\\+", "[+]").split(_DIGITS)
    exceptions = []
    for at in range(1, len(parts)):
        before = "*".join(parts[:at])
        after = "*".join(parts[at:])
        exceptions.append(f"{before}*[!0-9]*{after}")
    return exceptions


def _size(pattern: str) -> tuple[int, int]:
    """Return the depth of a pattern and its length without digits, since exceptions reject only extra non-digits."""
    without_digits = re.sub(r"\[[\d-]*\]\+?|\d", "", pattern)  # `v1.[0-9]+` becomes `v.`
    return pattern.count("/"), len(without_digits)
