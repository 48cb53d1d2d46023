"""Reads the versions that `setup-*` actions accept, in their inputs and in files such as `.nvmrc`."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.nodes import shortened
from pistage.importers.conversion import NotConvertedError

VERSION: Final = re.compile(r"(\^|~>?|>=|==?|)\s*v?(\d{1,4}(?:\.\d{1,4}){0,2})(?:\.[x*]){0,2}", re.ASCII)
_NEWEST: Final = frozenset({"", "*", "latest", "stable", "current", "highest"})
_ALIASES: Final = {"1.8": "8"}
_NODE_LTS: Final = {"*": "26", "krypton": "24", "jod": "22", "iron": "20", "hydrogen": "18", "gallium": "16"}
_NODE_OF_RUNNER: Final = 24  # setup-node satisfies an open range with the newest version that the runner has
#: Patterns that find the version in these files. Any other version file contains only the version.
_IN_FILES: Final = {
    "go.mod": r"(?ms)(?:.*^toolchain go|.*?^go )(\d+\.\d+)",
    "pyproject.toml": r"""(?ms).*?^requires-python *= *["']([^"']+)""",
    "package.json": r'(?s).*?"node"\s*:\s*"([^"]+)',
    "Gemfile": r"""(?ms).*?^ruby +["']([^"']+)""",
    ".tool-versions": r"(?ms).*?^LANGUAGE(?:js|lang)? +(\S+)",
}


def series_of(name: str, version: str, depth: int) -> str:
    """Return the newest release series that `version` allows, with at most `depth` numbers, or `*` for the newest."""
    if version in _NEWEST or version == name:
        return "*"
    if name == "node" and version.startswith("lts/") and version[4:].lower() in _NODE_LTS:
        return _NODE_LTS[version[4:].lower()]
    if not (found := VERSION.fullmatch(newest_in(_ALIASES.get(version, version) if name == "java" else version))):
        raise NotConvertedError(f"{name} '{shortened(version)}' is not converted: write 'tools' or 'image'")
    parts = found[2].split(".")[: min(depth, {"^": 1, ">=": 1, "~": 2}.get(found[1], 3))]
    return str(max(int(parts[0]), _NODE_OF_RUNNER)) if (name, found[1]) == ("node", ">=") else ".".join(parts)


def newest_in(version: str) -> str:
    """Reduce a version range to its newest part, as in `20 || 22`, `>=3.9,<3.13` and `~=3.12.1`."""
    version = version.rpartition("||")[2].strip()
    if found := re.fullmatch(r"~= *([\d.]+)\.\d+", version):
        return found[1]
    if found := re.fullmatch(r">=? *[\d.]+[ ,]+< *((?:\d+\.)?)([1-9]\d{0,3})(?:\.0)*", version):
        return f"{found[1]}{int(found[2]) - 1}"
    return version


def version_in(file: str, text: str | None, language: str = "") -> str:
    """Extract the language version from a file such as `.nvmrc`."""
    pattern = _IN_FILES.get(file.rpartition("/")[2], r"\s*(\S+)\s*\Z").replace("LANGUAGE", language)
    if found := re.match(pattern, text or ""):
        return found[1]
    raise NotConvertedError(f"no version could be read from {shortened(file)}: write 'tools' or 'image'")
