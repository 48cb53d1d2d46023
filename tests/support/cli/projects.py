"""Small sample projects for `init` and import tests, each with a GitHub workflow and two tests.

The test `adds` fails once `a + b` becomes `a - b`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from textwrap import dedent, indent

WORKFLOW = ".github/workflows/ci.yml"


@dataclass(frozen=True, kw_only=True)
class Project:
    files: Mapping[str, str]
    source: str  # the file with `a + b`
    passed: str  # regular expression for the test runner's output
    failed: str
    has_report: bool = True  # with the pipeline file that `init` writes
    has_cache: bool = True


def _workflow(job: str) -> str:
    top = "name: CI\non: [push, pull_request]\njobs:\n  check:\n    runs-on: ubuntu-latest\n"
    return top + indent(dedent(job).lstrip("\n"), "    ")


PYTHON = Project(
    files={
        # Only the extra installs docopt. It has no wheel, so pip caches the one that it builds, even if the index
        # forbids caching downloads.
        "pyproject.toml": dedent("""\
            [build-system]
            requires = ["flit_core>=3.9,<4"]
            build-backend = "flit_core.buildapi"
            [project]
            name = "sums"
            version = "1"
            description = "Adds"
            optional-dependencies = {test = ["pytest", "docopt==0.6.2"]}
            """),
        "src/sums.py": "def add(a, b):\n    return a + b\n",
        "tests/test_sums.py": dedent("""\
            import docopt
            from sums import add
            def test_adds(): assert add(2, 3) == 5
            def test_keeps(): assert add(2, 0) == 2
            """),
        WORKFLOW: _workflow("""
            steps:
              - uses: actions/checkout@v4
              - uses: actions/setup-python@v5
                with: {python-version: '3.11'}
              - run: pip install '.[test]'
              - {name: test, run: pytest}
            """),
    },
    source="src/sums.py",
    passed="2 passed",
    failed=r"FAILED tests/test_sums.py::test_adds - assert -1 == 5",
)

NODE = Project(
    files={
        "package.json": dedent("""\
            {"name": "sums", "devDependencies": {"is-number": "7.0.0"},
             "scripts": {"build": "mkdir -p dist && cp sums.js dist", "test": "node --test sums.test.js"}}
            """),
        "sums.js": "exports.add = (a, b) => a + b;\n",
        "sums.test.js": dedent("""\
            const assert = require("node:assert"), test = require("node:test"), {add} = require("./dist/sums");
            test("adds", () => assert.strictEqual(add(2, 3), 5));
            test("keeps", () => assert.ok(require("is-number")(add(2, 0))));
            """),
        WORKFLOW: _workflow("""
            strategy:
              matrix: {node: [18]}
            steps:
              - uses: actions/checkout@v4
              - uses: actions/setup-node@v4
                with: {node-version: '${{ matrix.node }}'}
              - run: npm install
              - run: npm run build
              - {name: test, run: npm test}
            """),
    },
    source="sums.js",
    passed="pass 2",
    failed="-1 !== 5",
)

GO = Project(
    files={
        "go.mod": "module example.org/sums\n\ngo 1.19\n",
        "sums.go": "package sums\n\nfunc Add(a, b int) int { return a + b }\n",
        "sums_test.go": dedent("""\
            package sums
            import "testing"
            func Test_adds(t *testing.T) { if sum := Add(2, 3); sum != 5 { t.Errorf("got %d", sum) } }
            func Test_keeps(t *testing.T) { if Add(2, 0) != 2 { t.Fail() } }
            """),
        # A failure passes through `tee` only with pipefail, which `shell: bash` sets.
        WORKFLOW: _workflow("""
            steps:
              - uses: actions/checkout@v4
              - uses: actions/setup-go@v5
                with: {go-version-file: go.mod}
              - {name: test, shell: bash, run: go test -v ./... | tee test.log}
            """),
    },
    source="sums.go",
    passed=r"(?s)PASS: Test_adds.*PASS: Test_keeps",
    failed=r"sums_test.go:3: got -1",
)

C = Project(
    files={
        "Makefile": "sums_test: sums_test.o sums.o\ntest: sums_test\n\t./sums_test\n",
        "sums.c": "int add(int a, int b) { return a + b; }\n",
        "sums_test.c": dedent("""\
            #include <stdio.h>
            int add(int, int);
            int main(void) {
                printf("adds: %d, keeps: %d\\n", add(2, 3), add(2, 0));
                return add(2, 3) != 5 || add(2, 0) != 2;
            }
            """),
        WORKFLOW: _workflow("""
            steps:
              - uses: actions/checkout@v4
              - run: echo CC=gcc >>"$GITHUB_ENV"
              - run: test "$CC" = gcc && make
              - {name: test, run: make test}
            """),
    },
    source="sums.c",
    passed="adds: 5, keeps: 2",
    failed="adds: -1, keeps: 2",
    has_report=False,
    has_cache=False,
)

POSTGRES = Project(
    files={
        "schema.sql": "CREATE FUNCTION add(a int, b int) RETURNS int RETURN a + b;\n",
        # As in many projects, the tests are skipped if no database answers on localhost.
        "test_sums.py": dedent("""\
            import subprocess, unittest
            def ask(*words):
                login = "postgresql://postgres:example@localhost:5432/sums"
                return subprocess.run(["psql", login, "-At", *words], capture_output=True, text=True)
            @unittest.skipIf(ask("-f", "schema.sql").returncode, "no database")
            class Sums(unittest.TestCase):
                def test_adds(self): self.assertEqual(ask("-c", "SELECT add(2, 3)").stdout.strip(), "5")
                def test_keeps(self): self.assertEqual(ask("-c", "SELECT add(2, 0)").stdout.strip(), "2")
            """),
        WORKFLOW: _workflow("""
            services:
              postgres:
                image: postgres:15
                env: {POSTGRES_PASSWORD: example, POSTGRES_DB: sums}
                ports: ['5432:5432']
                options: --health-cmd pg_isready --health-interval 1s --health-timeout 5s --health-retries 60
            steps:
              - uses: actions/checkout@v4
              - uses: actions/setup-python@v5
                with: {python-version: '3.11'}
              - {name: test, run: python -m unittest -v}
            """),
    },
    source="schema.sql",
    passed=r"(?s)test_adds\) \.\.\. ok.*test_keeps\) \.\.\. ok",
    failed="AssertionError: '-1' != '5'",
)

PROJECTS = {"python": PYTHON, "node": NODE, "go": GO, "c": C, "postgres": POSTGRES}
