"""Small projects for the `init` templates that `projects` does not cover, keyed by the file that selects the template.

Lock files name no registry. Ruby and PHP use Debian's test runners.
"""

import json
from dataclasses import replace
from textwrap import dedent

from tests.support.cli.projects import NODE, PYTHON, C, Project

_PYTHON = {
    "sums.py": PYTHON.files[PYTHON.source],
    "test_sums.py": PYTHON.files["tests/test_sums.py"],
}
_UV_LOCK = """\
version = 1
requires-python = ">=3.11"
[[package]]
name = "sums"
version = "1"
source = { virtual = "." }
"""
_POETRY = """\
[tool.poetry]
package-mode = false
[tool.poetry.group.test]
optional = true
dependencies = {docopt = "0.6.2"}
"""
_PNPM_LOCK = """\
lockfileVersion: '9.0'
importers: {.: {dependencies: {is-number: {specifier: 7.0.0, version: 7.0.0}}}}
snapshots: {is-number@7.0.0: {}}
packages:
  is-number@7.0.0:
    resolution:
      integrity: sha512-41Cifkg6e8TylSpdtTpeLVMqvSBEVzTttHvERD741+pnZ8ANv0004MRL43QKPDlK9cGvNp6NZWZUBlbGXYxxng==
"""
_NPM_LOCK = {"lockfileVersion": 3, "packages": {"": {"name": "sums"}, "node_modules/is-number": {"version": "7.0.0"}}}
_JAVA = {
    "src/main/java/Sums.java": "class Sums { static int add(int a, int b) { return a + b; } }\n",
    "src/test/java/SumsTest.java": dedent("""\
        import org.junit.*;
        public class SumsTest {
            @Test public void adds() { Assert.assertEquals(5, Sums.add(2, 3)); }
            @Test public void keeps() { Assert.assertEquals(2, Sums.add(2, 0)); }
        }
        """),
}
_POM = """\
<project>
  <modelVersion>4.0.0</modelVersion><groupId>org.example</groupId><artifactId>sums</artifactId><version>1</version>
  <properties>
    <maven.compiler.source>17</maven.compiler.source><maven.compiler.target>17</maven.compiler.target>
  </properties>
  <dependencies><dependency>
    <groupId>junit</groupId><artifactId>junit</artifactId><version>4.13.2</version><scope>test</scope>
  </dependency></dependencies>
</project>
"""
_GRADLE = """\
apply plugin: 'java'
repositories { mavenCentral() }
dependencies { testImplementation 'junit:junit:4.13.2' }
test { testLogging { events 'passed', 'failed' } }
"""
_COMPOSER = {
    "repositories": [{"type": "path", "url": "runner"}, {"packagist.org": False}],
    "require-dev": {"example/runner": "1"},
}


def _python(files: dict[str, str]) -> Project:
    return replace(PYTHON, files=_PYTHON | files, source="sums.py", failed="test_adds - assert -1 == 5")


def _node(files: dict[str, str], **package: object) -> Project:
    scripts = json.loads(NODE.files["package.json"])["scripts"]
    files["package.json"] = json.dumps({"name": "sums", "scripts": scripts, **package})
    files["sums.test.js"] = NODE.files["sums.test.js"].replace('require("is-number")', "")
    return replace(NODE, files={**NODE.files, **files})


def _java(files: dict[str, str], passed: str, failed: str) -> Project:
    return Project(files=_JAVA | files, source="src/main/java/Sums.java", passed=passed, failed=failed)


TOOLCHAINS = {
    "uv.lock": _python(
        {
            "pyproject.toml": '[project]\nname = "sums"\nversion = "1"\nrequires-python = ">=3.11"\n',
            "uv.lock": _UV_LOCK,
            "requirements-test.txt": "docopt==0.6.2\n",
        }
    ),
    "pyproject.toml": _python({"pyproject.toml": _POETRY}),
    "setup.py": _python(
        {"setup.py": "import setuptools\nsetuptools.setup(name='sums', py_modules=['sums'], tests_require=['docopt'])"}
    ),
    "requirements.txt": _python({"requirements.txt": "docopt==0.6.2\n"}),
    "pnpm-lock.yaml": _node(
        {"pnpm-lock.yaml": _PNPM_LOCK, ".npmrc": "update-notifier=false\n"},
        dependencies={"is-number": "7.0.0"},
    ),
    "yarn.lock": _node(
        {
            "yarn.lock": '"own@file:own":\n  version "1.0.0"\n',
            "own/package.json": '{"name": "own", "version": "1.0.0"}',
            ".yarnrc": "disable-self-update-check true\n",
        },
        dependencies={"own": "file:own"},
    ),
    "package-lock.json": _node({"package-lock.json": json.dumps(_NPM_LOCK)}, dependencies={"is-number": "7.0.0"}),
    "Cargo.toml": Project(
        files={
            "Cargo.toml": '[package]\nname = "sums"\nversion = "1.0.0"\nedition = "2021"\n[dependencies]\nitoa = "1"\n',
            "src/lib.rs": dedent("""\
                pub fn add(a: i32, b: i32) -> i32 { a + b }
                #[test] fn adds() { assert_eq!(add(2, 3), 5) }
                #[test] fn keeps() { assert_eq!(itoa::Buffer::new().format(add(2, 0)), "2") }
                """),
        },
        source="src/lib.rs",
        passed="2 passed",
        failed="left: -1",
        has_report=False,
    ),
    "gradlew": _java(
        {"gradlew": '#!/bin/sh\nexec gradle "$@"\n', "build.gradle": _GRADLE}, "adds PASSED", "adds FAILED"
    ),
    "pom.xml": _java({"pom.xml": _POM}, "Tests run: 2, Failures: 0", "expected:<5> but was:<-1>"),
    "Gemfile": Project(
        files={
            "Gemfile": 'gem "rspec"\n',
            ".rspec": "--require sums\n",
            "lib/sums.rb": "def add(a, b) = a + b\n",
            "spec/sums_spec.rb": dedent("""\
                describe "add" do
                  it("adds") { expect(add(2, 3)).to eq 5 }
                  it("keeps") { expect(add(2, 0)).to eq 2 }
                end
                """),
        },
        source="lib/sums.rb",
        passed="2 examples, 0 failures",
        failed="got: -1",
        has_report=False,
        has_cache=False,
    ),
    "composer.json": Project(
        files={
            "composer.json": json.dumps(_COMPOSER),
            "runner/composer.json": '{"name": "example/runner", "version": "1", "bin": ["phpunit"]}',
            "runner/phpunit": '#!/bin/sh\nexec /usr/bin/phpunit "$@"\n',
            "sums.php": "<?php const a = 2, b = 3, sum = a + b;\n",
            "tests/SumsTest.php": dedent("""\
                <?php require "sums.php";
                class SumsTest extends PHPUnit\\Framework\\TestCase {
                    function testAdds() { $this->assertSame(5, sum); }
                    function testKeeps() { $this->assertSame(2, a); }
                }
                """),
        },
        source="sums.php",
        passed=r"OK \(2 tests",
        failed="that -1 is identical to 5",
        has_cache=False,
    ),
    "Makefile": replace(C, files={**C.files, "Makefile": C.files["Makefile"].replace("\ntest:", "\nall check:")}),
}
