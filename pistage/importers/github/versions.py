"""Reads the versions that `setup-*` actions accept, in their inputs and in files such as `.nvmrc`."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.nodes import shortened
from pistage.importers.conversion import NotConvertedError
from pistage.importers.declared_versions import DEFAULT_VERSIONS, NODE_CODE_NAMES, declarations_in

#: A version such as `^v1.2.x`. Group 1 is the operator, and group 2 has the numbers.
VERSION: Final = re.compile(r"(\^|~>?|>=|==?|)\s*v?(\d{1,4}(?:\.\d{1,4}){0,2})(?:\.[x*]){0,2}", re.ASCII)
_NEWEST: Final = frozenset({"", "*", "latest", "stable", "current", "highest"})
_ALIASES: Final = {"1.8": "8"}
_NODE_LTS: Final = {"*": "26", **NODE_CODE_NAMES}
_NODE_OF_RUNNER: Final = 24  # setup-node satisfies an open range with the newest version that the runner has


def series_of(name: str, version: str, depth: int) -> str:
    """Return the newest release series of the language `name` that `version` allows, or `*` for its newest release.

    The result has at most `depth` numbers. For example, with the depth 2, `3.12.1` gives `3.12`, and `^20.1` gives
    `20`. Raise `NotConvertedError` if `version` is not understood.
    """
    if version in _NEWEST or version == name:  # for example, the version `node` means the newest Node.js
        return "*"
    if name == "node" and version.startswith("lts/"):
        code_name = version.removeprefix("lts/").lower()
        if code_name in _NODE_LTS:
            return _NODE_LTS[code_name]
    canonical = _ALIASES.get(version, version) if name == "java" else version
    found = VERSION.fullmatch(newest_in(canonical))
    if not found:
        raise NotConvertedError(f"{name} '{shortened(version)}' is not converted: write 'tools' or 'image'")
    operator, numbers = found.groups()
    # How many leading numbers the operator holds fixed: `^1.2.3` allows any 1.x, and `~1.2.3` any 1.2.x.
    fixed_numbers = {"^": 1, ">=": 1, "~": 2}.get(operator, 3)
    parts = numbers.split(".")[: min(depth, fixed_numbers)]
    if name == "node" and operator == ">=":
        return str(max(int(parts[0]), _NODE_OF_RUNNER))
    return ".".join(parts)


def newest_in(version: str) -> str:
    """Reduce a version range to its newest part, as in `20 || 22`, `>=3.9,<3.13` and `~=3.12.1`."""
    version = version.rpartition("||")[2].strip()
    # `~=3.12.1` allows any later patch release, so it gives 3.12.
    if found := re.fullmatch(r"~= *([\d.]+)\.\d+", version):
        return found[1]
    # An exclusive upper bound gives the release before it: `<3.13` gives 3.12.
    if found := re.fullmatch(r">=? *[\d.]+[ ,]+< *((?:\d+\.)?)([1-9]\d{0,3})(?:\.0)*", version):
        leading, last_number = found.groups()  # "3." and "13" for `<3.13`; "" and "22" for `<22.0`
        return f"{leading}{int(last_number) - 1}"
    return version


def version_in(file: str, text: str | None, language: str = "") -> str:
    """Extract the language version from a file such as `.nvmrc`. Without `language`, try every known language."""
    languages = [language] if language else list(DEFAULT_VERSIONS)
    for one in languages:
        if declared := next(declarations_in(file, text, one), ""):
            return declared
    # `.tool-versions` has a line per language, such as `elixir 1.16`. Any other file must contain only the version.
    is_tool_versions = file.rpartition("/")[2] == ".tool-versions"
    pattern = rf"(?ms).*?^{re.escape(language)} +(\S+)" if is_tool_versions else r"\s*(\S+)\s*\Z"
    if found := re.match(pattern, text or ""):
        return found[1]
    raise NotConvertedError(f"no version could be read from {shortened(file)}: write 'tools' or 'image'")
