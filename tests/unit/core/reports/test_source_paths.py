"""Tests of translating a tool's paths to those of the workspace."""

import pytest

from pistage.core.reports.source_paths import SourcePaths, ToolPath

FILES = (
    "a.py",
    "api/a.py",
    "job/a.py",
    "api/b.py",
    "job/b.py",
    "api/x/c.go",
    "api/y/c.go",
    "job/x/c.go",
    "lib/d.py",
    "api/x/a.py",
)


@pytest.mark.parametrize(
    ("named", "workdirs", "expected"),
    [
        (ToolPath("a.py", "api/r.xml", ("/w/job",)), "api", "job/a.py"),
        (ToolPath("a.py", "api/r.xml", ("/elsewhere",)), ".", "api/a.py"),
        (ToolPath("a.py", "r.xml", ("/w/api", "/w/job")), ".", None),
        (ToolPath("a.py", "job/r.xml"), "api", "api/a.py"),
        (ToolPath("./a.py", "job/out/r.xml"), "api job", "job/a.py"),
        (ToolPath("a.py", "out/r.xml"), "api job", None),
        (ToolPath("a.py", "out/r.xml"), ".", "a.py"),
        (ToolPath("b.py", "out/r.xml"), ".", None),
        (ToolPath("d.py", "out/r.xml"), ".", "lib/d.py"),
        (ToolPath("../lib/d.py", "api/r.xml"), ".", "lib/d.py"),
        (ToolPath("/w/job/a.py", "api/r.xml"), "api", "job/a.py"),
        (ToolPath("a.py", "api/x/r.xml"), "api", "api/x/a.py"),
        (ToolPath("c.go", "job/target/r.xml"), ".", "job/x/c.go"),
        (ToolPath("gone.py", "r.xml", ("/w/api",)), ".", "api/gone.py"),
        (ToolPath("c.go", "api/r.xml", package="example.com/shop/x"), ".", "api/x/c.go"),
        (ToolPath("c.go", "r.xml", package="example.com/shop/x"), ".", None),
    ],
)
def test_a_path_gets_its_base_or_none_if_it_is_ambiguous(named: ToolPath, workdirs: str, expected: str | None) -> None:
    assert SourcePaths(["/w"], [f"/w/{one}" for one in workdirs.split()], FILES).resolve(named) == expected
