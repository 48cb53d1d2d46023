"""Which tools share an environment, and which versions of a language a tool accepts."""

import pytest

from pistage.agent.tools.layout import ToolEnvironment, lay_out
from pistage.agent.tools.records import InstalledPackages, PackageRecord, ToolFacts, oldest_version
from pistage.core.plans.tools import ToolSet, tools_directories, tools_directory

FACTS = {
    "python": ToolFacts(needs=("xz",)),
    "xz": ToolFacts(has_headers=True),
    "gcc": ToolFacts(reads_headers=True),
    "zlib": ToolFacts(is_library=True),
    "r-base": ToolFacts(),
    "r-dplyr": ToolFacts(is_library=True, needs=("r-base",)),
    "r-glue": ToolFacts(is_library=True, needs=("r-base",)),
    "pyyaml": ToolFacts(is_library=True, needs=("python",)),
    "lxml": ToolFacts(is_library=True, needs=("python", "xz")),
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
    assert environments("gcc python xz zlib") == [{at("gcc", "gcc xz zlib"), at("python", "python")}]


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
