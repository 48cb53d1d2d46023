"""The places where a project declares the version of its language, for `pistage init` and `pistage import`.

A declaration is a version or a range of constraints. It is resolved to a release series, which has as many numbers as
the language's default version: `3.12` for Python, `20` for Node.js. A range gives the series nearest to the default. If
that is 3.13, then `>=3.9` gives 3.13, `>=3.9,<3.12` gives 3.11, and `>=3.14` gives 3.14.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

#: The release for a project that declares none: one with long-term support, or a recent one if the language has none.
DEFAULT_VERSIONS: Final = {
    "dotnet": "10.0",
    "go": "1.26",
    "java": "21",
    "node": "22",
    "php": "8.3",
    "python": "3.13",
    "ruby": "3.4",
    "rust": "1.96",
}
#: The code names of the long-term releases of Node.js, as in `lts/iron`.
NODE_CODE_NAMES: Final = {"krypton": "24", "jod": "22", "iron": "20", "hydrogen": "18", "gallium": "16"}


class _Declaration(NamedTuple):
    file: str
    pattern: str  # its first group is the version or the range
    is_minimum: bool = False


#: The first word of a line that is not a comment.
_FIRST_WORD: Final = r"(?m)^[ \t]*([^#\s]\S*)"
#: A major version of Java, such as `21`. The old spellings `1.8` and `1_8` give `8`.
_JAVA_NUMBER: Final = r"(?:1[._])?(\d{1,2})(?!\d)"
_GRADLE_FILES: Final = ("build.gradle.kts", "build.gradle", "app/build.gradle.kts", "app/build.gradle")
_GRADLE_PATTERNS: Final = (
    # `JavaLanguageVersion.of(21)` or `jvmToolchain(21)`
    r"(?:JavaLanguageVersion\.of|jvmToolchain) ?\( ?[\"']?" + _JAVA_NUMBER,
    # `options.release.set(21)`, `sourceCompatibility = JavaVersion.VERSION_21` or `targetCompatibility = '1.8'`
    r"(?:options\.release|(?:source|target)Compatibility)[ =(.set]{1,8}(?:JavaVersion\.VERSION_|[\"'])?" + _JAVA_NUMBER,
)
_MAVEN_TAGS: Final = (
    "maven.compiler.release",
    "release",
    "java.version",
    "maven.compiler.target",
    "target",
    "maven.compiler.source",
    "source",
)


def _of_version_managers(names: str, version: str = r"([^\s\"']+)") -> tuple[_Declaration, ...]:
    """Return the declarations of asdf and mise for a language that they call by one of `names`."""
    in_mise = rf"(?m)^(?:{names}) *= *[\"']{version}"
    return (
        _Declaration(".tool-versions", rf"(?m)^(?:{names})[ \t]+{version}"),
        _Declaration("mise.toml", in_mise),
        _Declaration(".mise.toml", in_mise),
    )


#: For each language, the declarations in order of precedence.
_DECLARATIONS: Final = {
    "python": (
        _Declaration(".python-version", _FIRST_WORD),
        *_of_version_managers("python"),
        _Declaration("pyproject.toml", r"""(?m)^(?:requires-)?python *= *["']([^"'\n]+)"""),
    ),
    "node": (
        _Declaration(".nvmrc", _FIRST_WORD),
        _Declaration(".node-version", _FIRST_WORD),
        *_of_version_managers("node|nodejs"),
        _Declaration("package.json", r'"volta"\s*:\s*\{[^}]{0,500}?"node"\s*:\s*"([^"]+)'),
        _Declaration("package.json", r'"engines"\s*:\s*\{[^}]{0,500}?"node"\s*:\s*"([^"]+)'),
    ),
    "go": (
        _Declaration(".go-version", _FIRST_WORD),
        *_of_version_managers("go|golang"),
        _Declaration("go.mod", r"(?m)^toolchain go(\d+\.\d+)"),
        _Declaration("go.mod", r"(?m)^go (\d+\.\d+)"),
    ),
    "rust": (
        # This file is either a bare version or TOML.
        _Declaration("rust-toolchain", r"""(?m)(?:\A|^[ \t]*channel *= *["'])(\d[\d.]+)"""),
        _Declaration("rust-toolchain.toml", r"""(?m)^[ \t]*channel *= *["']([^"'\n]+)"""),
        *_of_version_managers("rust"),
        _Declaration("Cargo.toml", r"""(?m)^rust-version *= *["']([\d.]+)""", is_minimum=True),
    ),
    "java": (
        # A vendor may precede the number, as in `temurin-21`.
        _Declaration(".java-version", rf"(?m)^(?:[a-z]\w*-){{0,3}}{_JAVA_NUMBER}"),
        _Declaration(".sdkmanrc", rf"(?m)^java *= *{_JAVA_NUMBER}"),
        *_of_version_managers("java", rf"(?:[a-z]\w*-){{0,3}}{_JAVA_NUMBER}"),
        *(_Declaration(file, pattern) for pattern in _GRADLE_PATTERNS for file in _GRADLE_FILES),
        *(_Declaration("pom.xml", rf"<{re.escape(tag)}>\s*{_JAVA_NUMBER}\s*<") for tag in _MAVEN_TAGS),
    ),
    "ruby": (
        _Declaration(".ruby-version", _FIRST_WORD),
        *_of_version_managers("ruby"),
        # One or more quoted constraints, as in `ruby ">= 3.1", "< 3.4"`.
        _Declaration("Gemfile", r"""(?m)^ruby[ (]+["']([^"'\n]+(?:["'], *["'][<>!~][^"'\n]+)*)"""),
    ),
}
#: Bundler and rustup insist on the patch release that a project names.
_KEEPS_PATCH: Final = frozenset({"ruby", "rust"})
#: A constraint such as `>=3.9` or `v20.x`. The groups are its operator, its numbers and its wildcards.
_CONSTRAINT: Final = re.compile(r"([<>=~^!]{0,2}) ?(?:v|ruby-)?(\d{1,4}(?:\.\d{1,4}){0,2})((?:\.[xX*]){0,2})", re.ASCII)
#: Up to ten constraints, separated by spaces or commas.
_RANGE: Final = re.compile(rf"(?:{_CONSTRAINT.pattern}(?:[ ,]+|\Z)){{1,10}}", re.ASCII)
_RANGE_CHARS_MAX: Final = 200
#: The operators that name a version exactly. The first is for a bare version, such as `3.12`.
_EXACT_SIGNS: Final = frozenset({"", "=", "=="})

_Release = tuple[int, ...]


def version_of(language: str, read: Callable[[str], str | None], default: str = "") -> str:
    """Return the release that the project declares for `language`, as numbers with dots.

    If the project declares a range, return the release in that range that is nearest to `default`. If it has no usable
    declaration, return `default`. `read` returns the text of one of the project's files, or None if it is missing.
    """
    default = default or DEFAULT_VERSIONS[language]
    for declaration in _DECLARATIONS[language]:
        declared = _find(declaration, read(declaration.file))
        if declared is None:
            continue
        chosen = _nearest(language, _as_range(language, declared), _numbers(default))
        if chosen is not None:
            return ".".join(map(str, chosen))
    return default


def declarations_in(file: str, text: str | None, language: str) -> Iterator[str]:
    """Yield the versions or ranges that a file of a known kind, such as `pom.xml`, declares for `language`."""
    name = file.rpartition("/")[2]
    for declaration in _DECLARATIONS.get(language, ()):
        if declaration.file == name and (declared := _find(declaration, text)):
            yield declared


def _find(declaration: _Declaration, text: str | None) -> str | None:
    if not text:
        return None
    text = text.removeprefix("\ufeff")
    if declaration.file == "pom.xml":
        text = _with_maven_properties(text)
    elif declaration.file in _GRADLE_FILES:
        text = re.sub(r"(?m)^[ \t]*//.*", "", text)
    found = re.search(declaration.pattern, text)
    if found is None:
        return None
    declared = re.sub(r"[\"']", "", found[1])  # A Gemfile quotes each of its constraints.
    return f">={declared}" if declaration.is_minimum else declared


def _with_maven_properties(pom: str) -> str:
    """Remove the comments of a POM, and replace references such as `${jdk}` by the numbers that it defines."""
    pom = re.sub(r"(?s)<!--.*?(?:-->|\Z)", "", pom)
    # Find elements such as `<jdk>21</jdk>`. Reversing them makes the first definition of a name win.
    properties = dict(reversed(re.findall(r"<([\w.-]{1,100})>\s{0,100}([\d.]{1,10})\s{0,100}</", pom)))
    return re.sub(r"\$\{([\w.-]{1,100})\}", lambda found: properties.get(found[1], ""), pom)


def _as_range(language: str, declared: str) -> str:
    """Rewrite the notations of single tools as plain constraints."""
    declared = declared[:_RANGE_CHARS_MAX]
    if language == "node":
        declared = re.sub(r"(\S+) - (\S+)", r">=\1 <=\2", declared)  # npm's `18 - 20`
        return NODE_CODE_NAMES.get(declared.lower().removeprefix("lts/"), declared)
    # Remove a patch level (`2.7.1-p83`), a variant (`3.14-dev`, `3.13t`) or a gemset (`3.3@app`).
    return re.sub(r"(?<=\d)(?:-p\d+|-dev|t)?(?:@\S+)?\Z", "", declared)


def _nearest(language: str, declared: str, default: _Release) -> _Release | None:
    """Return the release in the range `declared` that is nearest to `default`, or None if it is not a range.

    Of alternatives such as `18 || 20`, the newest is chosen, unless one of them allows `default`.
    """
    alternatives = [one.strip() for one in declared.split("||")]
    if not all(_RANGE.fullmatch(one) for one in alternatives):
        return None
    chosen = [_nearest_in(language, one, default) for one in alternatives]
    return default if default in chosen else max(chosen)


def _nearest_in(language: str, constraints: str, default: _Release) -> _Release:
    """Return the release nearest to `default` for `constraints` that all apply, such as `>=3.9,<3.12`.

    A constraint that names one series decides alone. Otherwise, upper bounds lower the default and lower bounds raise
    it. If they conflict, the lower bound wins.
    """
    depth = len(default)  # how many numbers name a release series
    lowest: _Release = ()  # no lower bound yet: the empty tuple sorts before every release
    highest = default
    for sign, number, wildcard in _CONSTRAINT.findall(constraints):
        release = _numbers(number)
        pinned = _pinned_release(language, sign, release, default, has_wildcard=bool(wildcard))
        if pinned is not None:
            return pinned
        if sign.startswith("<"):
            if len(release) >= depth:  # a bound with too few numbers, such as Python's `<4`, is ignored
                highest = min(highest, _newest_series_below(language, sign, release, depth))
        elif sign != "!=":
            lowest = max(lowest, release[:depth])
    return max(lowest, highest)


def _pinned_release(
    language: str, sign: str, release: _Release, default: _Release, *, has_wildcard: bool
) -> _Release | None:
    """Return the release that one constraint pins, such as 3.12 for `==3.12.1`, or None if it is only a bound."""
    depth = len(default)
    has_patch_number = len(release) > depth
    if has_patch_number and sign in _EXACT_SIGNS and language in _KEEPS_PATCH:
        return release
    if not _names_one_series(sign, has_patch=has_patch_number or has_wildcard, depth=depth):
        return None
    series = release[:depth]
    includes_default = default[: len(series)] == series  # as Python's `3` includes 3.13
    return default if includes_default else series


def _newest_series_below(language: str, sign: str, release: _Release, depth: int) -> _Release:
    """Return the newest series that an upper bound allows entirely. `sign` is `<` or `<=`.

    Both `<3.12` and `<=3.12` give 3.11. An image of 3.12 has the newest patch release, such as 3.12.8, and that is
    greater than 3.12.
    """
    series = release[:depth]
    if language == "node" and sign == "<=" and release == series:
        return series  # for npm, `<=20` includes every 20.x
    return (*series[:-1], max(0, series[-1] - 1))


def _names_one_series(sign: str, *, has_patch: bool, depth: int) -> bool:
    """Return whether a constraint with the operator `sign` pins the series, whose name has `depth` numbers.

    `~=3.12.1` pins 3.12, but `~=3.12` also allows 3.13. `^20` pins only the first number, which is enough if `depth`
    is 1.
    """
    if sign in {"~=", "~>"}:
        return has_patch
    if sign == "^":
        return depth == 1
    return sign in _EXACT_SIGNS or sign == "~"


def _numbers(version: str) -> _Release:
    return tuple(map(int, version.split(".")))
