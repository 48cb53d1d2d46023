"""Reads conda's records of the packages in one environment, and decides which of their programs a step gets.

A package is "named" if the pipeline lists it in `tools`. A step gets the programs of named packages only, not those of
their dependencies.

A package "extends" another if it must be installed into the other's environment. For example, `numpy` extends `python`.

The path patterns below match files relative to the environment's root.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from pistage.value import Frozen

PYTHON: Final = "python"
#: The packages of programming languages. A step must keep its image's version of a language unless the pipeline names
#: that language.
LANGUAGES: Final = frozenset({PYTHON, "nodejs", "openjdk", "ruby", "go", "rust", "perl", "php", "r-base"})
#: Packages whose installers, pip and npm, add programs to the environment's `bin`.
_WITH_INSTALLERS: Final = frozenset({PYTHON, "nodejs"})
#: A tool that depends on Node.js or Java uses the step's `node` or `java`, if that version is new enough. This maps
#: the package of each of these languages to its program.
_LANGUAGE_PROGRAMS: Final = {"nodejs": "node", "openjdk": "java"}
_JAVA: Final = "openjdk"
_PROGRAM: Final = re.compile(r"bin/([^./][^/]*)")
_ACTIVATION: Final = re.compile(r"etc/conda/activate\.d/([^/]+\.sh)")
_PYTHON_MODULE: Final = re.compile(r"lib/python[^/]*/site-packages/.+")
_SHARED_LIBRARY: Final = re.compile(r"lib/(lib[^/]+\.so(?:\.[^/]+)?)")
#: Captures a directory in which a package may look for its extensions, such as lib/perl5. Directories that unrelated
#: packages share, such as share/man, do not match.
_OWN_DIRECTORY: Final = re.compile(
    r"((?:lib|libexec|share)/(?!(?:aclocal|applications|bash-completion|cmake|doc|fish|gir-1.0|girepository-1.0|icons"
    r"|info|licenses|locale|man|node_modules|pkgconfig|zsh)/)[^/]+)/.+"
)
_HEADER: Final = re.compile(r"include/.+\.h(?:pp)?")
#: A compiler or pkg-config, with or without a prefix such as `x86_64-conda-linux-gnu-`.
_C_TOOL: Final = re.compile(r"bin/(?:\w+-conda-linux-gnu-)?(?:gcc|g\+\+|gfortran|clang|clang\+\+|pkg-config)")
_NODE_MANIFEST: Final = re.compile(r"lib/node_modules/(?:@[^/]+/)?[^/]+/package\.json")
#: The package name at the start of a match specification: `nodejs` in `nodejs >=18`.
_PACKAGE: Final = re.compile(r"[^\s<>=!~\[]*")
#: Captures the major and minor version of a lower bound, such as `>=18.2`, `^20` or `v22`. The lookbehind skips `<23`,
#: `<=23` and `!=19`, and keeps a match from starting in the middle of a version.
_LOWER_BOUND: Final = re.compile(r"(?<![<!\w.=])(?:[>=^~]{1,2} ?)?v?(\d{1,4})(?:\.(\d{1,3}))?")


class PackageRecord(Frozen):
    """The file of one installed package in `conda-meta`. `depends` has match specifications, such as `nodejs >=18`."""

    name: str
    version: str
    build: str = ""
    depends: tuple[str, ...] = ()
    constrains: tuple[str, ...] | None = None  # like `depends`, for packages that need not be installed
    files: tuple[str, ...] = ()

    @property
    def needs(self) -> list[str]:
        """Return the names of the direct dependencies."""
        return sorted({_package_in(one) for one in self.depends})


class ToolFacts(Frozen):
    """The facts that decide whether a tool must share an environment with other packages.

    A tool whose facts all have their default values is "plain", and never moves into another's environment. Others may
    still join it, as `numpy` joins the plain `python`.
    """

    is_library: bool = False  # it has no programs, or has modules for Python
    extends: tuple[str, ...] = ()  # the packages that it extends; for a library, these are always languages
    shared_libraries: tuple[str, ...] = ()  # its `.so` files in `lib`, which Python modules may have to load
    has_headers: bool = False  # C headers; it then shares an environment with any tool that `reads_headers`
    reads_headers: bool = False  # a C compiler or pkg-config, which search only their own environment

    @property
    def is_plain(self) -> bool:
        return self == ToolFacts()


class InstalledPackages:
    """The packages of one environment."""

    def __init__(self, records: Sequence[PackageRecord]) -> None:
        self._records = {one.name: one for one in records}

    def __contains__(self, package: str) -> bool:
        return package in self._records

    def facts_of(self, package: str) -> ToolFacts:
        """Classify a package by its files: as a language, a Python module, another library, or a tool with programs."""
        if package in LANGUAGES:
            return ToolFacts()
        record = self._records[package]
        shared = tuple(sorted({found[1] for found in self._files_of(package, _SHARED_LIBRARY)}))
        if PYTHON in record.needs and any(self._files_of(package, _PYTHON_MODULE)):
            return ToolFacts(is_library=True, extends=(PYTHON,), shared_libraries=shared)
        extended = self._extended_by(record)
        if not self.programs_of(package):
            # It is a library. If it adds files to a language's directories, it extends that language. Otherwise it
            # extends the languages that it depends on or constrains.
            related = [*record.needs, *map(_package_in, record.constrains or ())]
            languages = LANGUAGES.intersection(extended)
            if not languages:
                languages = LANGUAGES.intersection(related)
            return ToolFacts(is_library=True, extends=tuple(sorted(languages)), shared_libraries=shared)
        # Every tool that needs Java extends it, because some, such as Maven, run tests on their environment's Java.
        if _JAVA in record.needs:
            extended.append(_JAVA)
        return ToolFacts(
            extends=tuple(extended),
            shared_libraries=shared,
            has_headers=any(self._files_of(package, _HEADER)),
            reads_headers=any(self._files_of(package, _C_TOOL)),
        )

    def programs_of(self, package: str) -> list[str]:
        return sorted({found[1] for found in self._files_of(package, _PROGRAM)})

    def node_manifest_of(self, package: str) -> str:
        """Return the path of a package's own package.json, or ""."""
        if "nodejs" not in self._records[package].needs:
            return ""
        return next((found[0] for found in self._files_of(package, _NODE_MANIFEST)), "")

    def arrangement(self, named: Collection[str], engines: Mapping[str, str]) -> Iterator[str]:
        """Yield the instructions for arrange.sh as a flat sequence, in which each verb is followed by its value.

        The script gives each named package a directory with only its own programs, its version and its activation
        scripts, which set environment variables.

        For example: "package", "jq", "version", "jq-1.7-h0", "language", "", "program", "jq". The verbs after `package`
        describe that package.

        The programs of `python` and `nodejs` cannot be listed, because pip and npm add more to the environment's `bin`.
        If either is named, the sequence ends with the verb `installers`, and a verb `dependency` for each program that
        only a dependency provides. The script moves those programs out of `bin`.

        `engines` has, by named package, the Node.js versions that the field `engines` of its package.json accepts.
        """
        for package in named:
            record = self._records[package]
            yield from ("package", package)
            yield from ("version", f"{package}-{record.version}-{record.build}")
            yield from ("language", _language_of(record, engines.get(package, "")))
            for found in self._files_of(package, _ACTIVATION):
                yield from ("activation", found[1])
            if package not in _WITH_INSTALLERS:
                for program in self.programs_of(package):
                    yield from ("program", program)
        if any(package in _WITH_INSTALLERS for package in named):
            yield from ("installers", "")
            own = {program for package in named for program in self.programs_of(package)}
            every = {program for package in self._records for program in self.programs_of(package)}
            for program in sorted(every - own):
                yield from ("dependency", program)

    def _extended_by(self, record: PackageRecord) -> list[str]:
        """Return the direct dependencies that a package extends, judging by the directories that they share.

        For example, a Perl module extends `perl`, because both have files in lib/perl5.
        """
        parts = {one.name for one in self._parts_of(record.name)}
        directories = self._directories_of(record.name)
        others = [name for name in record.needs if name in self and name not in parts]
        return [name for name in others if directories & self._directories_of(name)]

    def _directories_of(self, package: str) -> set[str]:
        return {found[1] for found in self._files_of(package, _OWN_DIRECTORY)}

    def _files_of(self, package: str, pattern: re.Pattern[str]) -> Iterator[re.Match[str]]:
        """Yield the match for each file of a package, or of one of its parts, whose whole path matches `pattern`."""
        for part in self._parts_of(package):
            yield from filter(None, map(pattern.fullmatch, part.files))

    def _parts_of(self, package: str) -> list[PackageRecord]:
        """Return the package, and the dependencies that belong to the same project.

        Conda-forge splits some projects into several packages. Such a part is recognized by having the same version as
        `package`. A metapackage, such as `c-compiler`, has no files itself. All of its dependencies count as its parts,
        except languages.
        """
        record = self._records[package]
        parts = [record]
        for part in parts:  # further parts are appended during the loop
            for name in part.needs:
                needed = self._records.get(name)
                if needed is None or needed in parts:
                    continue
                is_in_metapackage = not part.files and name not in LANGUAGES
                is_pip_of_python = package == PYTHON and name == "pip"  # it has its own version numbers
                if is_in_metapackage or needed.version == record.version or is_pip_of_python:
                    parts.append(needed)
        return parts


def oldest_version(ranges: str) -> tuple[int, int]:
    """Return the lowest major and minor version that a range of conda or npm accepts, such as `^20.19 || >=22`."""
    bounds = (_LOWER_BOUND.search(one) for one in re.split(r"\|+", ranges))
    return min(_version_of(bound) for bound in bounds)


def _version_of(bound: re.Match[str] | None) -> tuple[int, int]:
    if bound is None:
        return 0, 0  # a range without a lower bound accepts the oldest versions
    return int(bound[1]), int(bound[2] or 0)


def _language_of(record: PackageRecord, engine: str) -> str:
    """Return the language that a package runs on and its minimum version, such as "node 18 12" for Node.js 18.12.

    Return "" if the package needs neither Node.js nor Java. `engine` is the range from its package.json, or "".
    """
    for package, program in _LANGUAGE_PROGRAMS.items():
        if package in record.needs:
            # Prefer `engine`. Conda-forge's ranges may be too strict, because they include the version of the language
            # with which the package was built. All of those ranges must hold, so the highest lower bound counts.
            ranges = [one.removeprefix(package) for one in record.depends if _package_in(one) == package]
            major, minor = oldest_version(engine) if engine else max(map(oldest_version, ranges))
            return f"{program} {major} {minor}"
    return ""


def _package_in(specification: str) -> str:
    found = _PACKAGE.match(specification)
    return found[0] if found else ""
