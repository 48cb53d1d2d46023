"""Records the reports of real test runners in recorded.json: `python -m tests.support.core.reports.record RUNNER…`.

Each runner tests two packages whose files and tests have the same names. `broken` fails in `api` alone, `flaky` passes
when it is rerun, and `job` has less coverage. Needs npm, Go and Maven, and installs the runners temporarily.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

RECORD = Path(__file__).with_name("recorded.json")
NPM = "npm install --silent --no-audit --prefix ."
INSTALL = {
    "pytest": f"{sys.executable} -m venv .; bin/pip install pytest==8.4.2 pytest-rerunfailures==16.1 pytest-cov==7.0.0",
    "jest": f"{NPM} jest@29.7.0 jest-junit@16.0.0",
    "vitest": f"{NPM} vitest@2.1.9 @vitest/coverage-v8@2.1.9",
    "gotestsum": "GOBIN=$PWD/bin go install gotest.tools/gotestsum@v1.13.0",
}
PYTHON = {
    "pytest.ini": "[pytest]\npythonpath = .\n",
    "app/core.py": "def total(is_api):\n    if is_api:\n        price = 1\n        return price\n    return 2\n",
    "tests/test_cart.py": """import pytest
from app.core import total
tries = []
def test_broken(): assert total("PACKAGE" == "api") == 2
def test_flaky(): assert tries.append(1) or len(tries) > 1
def test_later(): pytest.skip()
class TestInner:
    def test_fine(self): pass
""",
}
TOTAL = "(isApi) => {\n  if (isApi) {\n    const price = 1\n    return price\n  }\n  return 2\n}\n"
SPEC = """let tries = 0
test('broken', () => expect(total('PACKAGE' === 'api')).toBe(2))
test('flaky', () => expect(++tries).toBe(2))
test.skip('later', () => {})
test.each([1, 2])('twin', (number) => expect(number).toBe(2))
describe('inner', () => { test('fine', () => {}) })
"""
JEST = {
    "package.json": "{}",
    "src/core.js": f"exports.total = {TOTAL}",
    "src/cart.test.js": f"const {{ total }} = require('./core'); jest.retryTimes(2)\n{SPEC}",
}
VITEST = {
    "package.json": '{"type": "module"}',
    "src/core.js": f"export const total = {TOTAL}",
    "src/cart.test.js": f"import {{ total }} from './core'\n{SPEC}",
}
GO = {
    "go.mod": "module example.com/PACKAGE\ngo 1.22\n",
    "cart/cart_test.go": """package cart
import ("os"; "testing")
func TestBroken(t *testing.T) { if "PACKAGE" == "api" { t.Error("no") } }
func TestFlaky(t *testing.T) { if os.Mkdir("tried", 0o700) == nil { t.Error("no") } }
func TestLater(t *testing.T) { t.Skip() }
func TestInner(t *testing.T) { t.Run("fine", func(t *testing.T) {}) }
""",
}
JAVA = {
    "pom.xml": """<project><modelVersion>4.0.0</modelVersion><groupId>shop</groupId><artifactId>PACKAGE</artifactId>
<version>1</version><properties><maven.compiler.source>17</maven.compiler.source>
<maven.compiler.target>17</maven.compiler.target></properties><dependencies><dependency>
<groupId>org.junit.jupiter</groupId><artifactId>junit-jupiter</artifactId><version>5.14.2</version></dependency>
</dependencies><build><plugins><plugin><artifactId>maven-surefire-plugin</artifactId><version>3.5.2</version></plugin>
<plugin><artifactId>maven-compiler-plugin</artifactId><version>3.13.0</version></plugin></plugins></build></project>""",
    "src/test/java/shop/CartTest.java": """package shop;
import org.junit.jupiter.api.*;
class CartTest {
  static int tries;
  @Test void broken() { Assertions.assertEquals("job", "PACKAGE"); }
  @Test void flaky() { Assertions.assertTrue(++tries > 1); }
  @Test @Disabled void later() {}
  @Nested class Inner {
    @Test void fine() {}
    @Test void bad() { Assertions.assertEquals("api", "PACKAGE"); }
  }
}
""",
}
#: The files, the command, and a pattern for the lines in which each runner prints its totals.
RUNNERS = {
    "pytest": (
        PYTHON,
        "pytest -q --reruns 2 --junitxml=junit.xml --cov=app --cov-report=xml --cov-report=term",
        r"^TOTAL.*|^\d+ \w+, .*rerun",
    ),
    "jest": (
        JEST,
        "jest --reporters default jest-junit --coverage --coverageReporters lcovonly text-summary",
        r"^(?:Tests|Lines) *:.*",
    ),
    "vitest": (
        VITEST,
        "vitest run --globals --retry 2 --reporter default --reporter junit --outputFile junit.xml --coverage.enabled"
        " --coverage.reporter lcovonly --coverage.reporter text-summary --coverage.reportOnFailure",
        r"^ *(?:Tests|Lines)  .*",
    ),
    "gotestsum": (GO, "gotestsum --junitfile junit.xml --rerun-fails=2 --packages ./...", r"^DONE.*"),
    "surefire": (JAVA, "mvn -B test -Dsurefire.rerunFailingTestsCount=2", r"Tests run: [^T\n]*$"),
}
REPORTS = ("junit.xml", "coverage.xml", "coverage/lcov.info", "target/surefire-reports/*.xml")
OF_MACHINE = re.compile(r'(?s)\s*<property name="(?!go\.)[^>]*>| (?:hostname|xsi:\w+|xmlns:\w+)="[^"]*"|<!--.*?-->')
LIBRARY_FRAMES = re.compile(r"\n\s+at [^\n<\]]*(?:node_modules|node:|org\.junit|java\.base)[^\n<\]]*")


def record(tools: Path, name: str) -> dict[str, dict[str, object]]:
    subprocess.run(["sh", "-ec", INSTALL.get(name, "")], cwd=tools, check=True)
    sources, command, totals = RUNNERS[name]
    env = os.environ | {"PATH": f"{tools}/bin:{tools}/node_modules/.bin:{os.environ['PATH']}", "NO_COLOR": "1"}
    files, printed, root = {}, {}, tools / name
    for package in ("api", "job"):
        for path, text in sources.items():
            (file := root / package / path).parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text.replace("PACKAGE", package))
            files[f"{package}/{path}"] = ""
        done = subprocess.run(command.split(), cwd=root / package, env=env, capture_output=True, text=True, check=False)
        printed[package] = re.findall(totals, done.stdout + done.stderr, re.MULTILINE)
        if not printed[package]:
            print(done.stdout, done.stderr, file=sys.stderr)
        for report in (one for pattern in REPORTS for one in sorted((root / package).glob(pattern))):
            text = LIBRARY_FRAMES.sub("", OF_MACHINE.sub("", report.read_text()))
            files[str(report.relative_to(root))] = text.replace(str(root), "/workspace")
    return {"printed": printed, "files": files}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        recorded = json.loads(RECORD.read_text()) | {name: record(Path(directory), name) for name in sys.argv[1:]}
    RECORD.write_text(json.dumps(recorded, indent=1) + "\n")
