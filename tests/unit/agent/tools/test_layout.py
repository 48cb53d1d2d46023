"""Which tools share an environment, and which versions of a language a tool accepts."""

import pytest

from pistage.agent.tools.layout import ToolEnvironment, lay_out
from pistage.agent.tools.records import InstalledPackages, PackageRecord, ToolFacts, oldest_version
from pistage.core.plans.tools import ToolSet, tools_directories, tools_directory

FACTS = {
    "python": ToolFacts(),
    "xz": ToolFacts(has_headers=True),
    "gcc": ToolFacts(reads_headers=True),
    "zlib": ToolFacts(is_library=True),
    "r-base": ToolFacts(),
    "r-dplyr": ToolFacts(is_library=True, extends=("r-base",)),
    "r-glue": ToolFacts(is_library=True, extends=("r-base",)),
    "pyyaml": ToolFacts(is_library=True, extends=("python",)),
    "lxml": ToolFacts(is_library=True, extends=("python",)),
    "postgresql": ToolFacts(has_headers=True),
    "postgis": ToolFacts(extends=("postgresql",)),
}


def tools(names: str) -> ToolSet:
    return tuple((name, "*") for name in sorted(names.split()))


def environments(*steps: str) -> list[set[ToolEnvironment]]:
    sets = [tools(one) for one in steps]
    layout = lay_out(sets, {(name, "*"): facts for name, facts in FACTS.items()})
    assert {one.root for places in layout.values() for one in places.values()} <= set(tools_directories(sets))
    return [set(layout[one].values()) for one in sets]


def at(root: str, names: str) -> ToolEnvironment:
    return ToolEnvironment(root=tools_directory(tools(root)), tools=tools(names))


def test_library_joins_the_tool_that_it_extends() -> None:
    assert environments("lxml python r-base r-dplyr xz") == [
        {at("python", "python lxml"), at("r-base", "r-base r-dplyr"), at("xz", "xz")}
    ]


def test_libraries_without_their_language_stay_together() -> None:
    assert environments("lxml pyyaml r-dplyr r-glue") == [{at("lxml", "lxml pyyaml"), at("r-dplyr", "r-dplyr r-glue")}]


def test_compiler_gets_the_tools_with_headers() -> None:
    assert environments("gcc python xz zlib") == [{at("gcc", "gcc xz zlib"), at("python", "python zlib")}]


def test_library_that_extends_no_language_joins_every_tool() -> None:
    assert environments("python xz zlib") == [{at("python", "python zlib"), at("xz", "xz zlib")}]
    assert environments("zlib") == [{at("zlib", "zlib")}]


def test_program_joins_the_tool_that_it_extends_only_if_that_is_named() -> None:
    assert environments("postgis postgresql") == [{at("postgresql", "postgis postgresql")}]
    assert environments("gcc postgis postgresql") == [{at("gcc", "gcc postgis postgresql")}]
    assert environments("postgis python") == [{at("postgis", "postgis"), at("python", "python")}]


@pytest.mark.parametrize(
    ("files", "depends", "constrains", "extends"),
    [
        ("lib/rustlib/src/lib.rs", "__unix", "rust >=1.96", ("rust",)),
        ("bin/cpanm lib/perl5/vendor/App.pm", "perl", "", ("perl",)),
        ("bin/cloc share/man/cloc.1", "perl", "", ()),
        ("lib/R/library/rJava/INDEX", "openjdk r-base", "", ("r-base",)),
        ("bin/mvn", "openjdk", "", ("openjdk",)),
        ("bin/pnpm lib/node_modules/pnpm/a.js", "nodejs", "", ()),
        ("lib/libsodium.so", "libgcc", "libgomp", ()),
    ],
)
def test_records_tell_what_a_package_extends(
    files: str, depends: str, constrains: str, extends: tuple[str, ...]
) -> None:
    record = PackageRecord(
        name="it", version="1", files=tuple(files.split()), depends=tuple(depends.split()), constrains=(constrains,)
    )
    languages = [
        PackageRecord(name="perl", version="5", files=("lib/perl5/core/strict.pm", "share/man/perl.1")),
        PackageRecord(name="r-base", version="4", files=("lib/R/bin/R",)),
        PackageRecord(name="nodejs", version="24", files=("lib/node_modules/npm/a.js",)),
        PackageRecord(name="openjdk", version="25", files=("lib/jvm/release",)),
    ]
    assert InstalledPackages([record, *languages]).facts_of("it").extends == extends


@pytest.mark.parametrize(("package", "programs"), [("compilers", ["gcc"]), ("clang", ["clang", "clang-20"])])
def test_package_includes_its_parts_but_no_language(package: str, programs: list[str]) -> None:
    packages = InstalledPackages(
        [
            PackageRecord(name="compilers", version="1", depends=("gcc 14.*", "python >=3")),
            PackageRecord(name="gcc", version="14", files=("bin/gcc",), depends=("xz",)),
            PackageRecord(name="clang", version="20", files=("bin/clang",), depends=("clang-20 20", "xz")),
            PackageRecord(name="clang-20", version="20", files=("bin/clang-20", "bin/.post-link.sh")),
            PackageRecord(name="python", version="3", files=("bin/python",)),
            PackageRecord(name="xz", version="5", files=("bin/xz",)),
        ]
    )
    assert (packages.programs_of(package), packages.facts_of(package)) == (programs, ToolFacts(reads_headers=True))


def test_steps_share_an_environment_that_has_all_their_libraries() -> None:
    assert environments("python", "python pyyaml", "python lxml") == [
        {at("python", "python pyyaml")},
        {at("python", "python pyyaml")},
        {at("python lxml", "python lxml")},
    ]


@pytest.mark.parametrize(
    ("ranges", "expected"),
    [
        (" >=24.14.0,<25.0a0", (24, 14)),
        (" <23,>=8", (8, 0)),
        (" 17.*", (17, 0)),
        (" <=22", (0, 0)),
        ("", (0, 0)),
        (">= 18.12", (18, 12)),
        ("^22.13.0 || ^20.19.0 || >=24", (20, 19)),
    ],
)
def test_oldest_version_of_a_range(ranges: str, expected: tuple[int, int]) -> None:
    assert oldest_version(ranges) == expected
