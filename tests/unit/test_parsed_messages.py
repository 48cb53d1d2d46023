"""An architecture test: only `core/wording.py` takes facts from Pistage's own sentences."""

import ast
import re
from collections.abc import Iterator

from tests.support.paths import ROOT

PACKAGE = ROOT / "pistage"
#: Adapters, which have to match the errors of engines, Git, libraries and other servers.
ADAPTERS = (
    "agent/attempt/hints.py",
    "agent/checkout/mirror.py",
    "agent/runtimes/",
    "cli/process/json_log.py",
    "cli/root.py",
    "client/network.py",
    "core/definition/templates/pattern.py",
    "master/repositories/history.py",
    "master/secrets/vault.py",
    "master/sso/provider.py",
    "validation.py",
    "value.py",  # type hints
)
#: Matches that affect only what is printed, such as whether a sentence would repeat another. Do not add any.
ONLY_PRINTED = [
    "agent/attempt/private_engine.py",
    "agent/attempt/services.py",
    "cli/commands/runs/script.py",
    "cli/screen/plain.py",
    "importers/importing.py",
]
MESSAGE = re.compile(r"(\b|_)(reason|(?<!git\.)message|hint|refusal|why)('[\])])?(\.lower\(\))?$")


def matched_in(node: ast.AST) -> Iterator[ast.expr]:
    """Yield the values in which `node` looks for words. Equality with a named constant treats it as a code."""
    match node:
        case ast.Call(ast.Attribute(text, "startswith" | "endswith" | "removeprefix" | "removesuffix" | "find")):
            yield text
        case ast.Call(ast.Attribute(_, "match" | "search" | "fullmatch" | "findall"), [*_, text]):
            yield text
        case ast.Compare(ast.Constant(str()) | ast.JoinedStr(), [ast.In() | ast.NotIn()], [text]):
            yield text
        case ast.Compare(text, [ast.Eq() | ast.NotEq()], [ast.Constant(str()) | ast.JoinedStr() as words]):
            yield from [text] if " " in ast.unparse(words) else []


def test_python_parses_its_own_messages_in_one_module() -> None:
    found = [
        name
        for file in sorted(PACKAGE.rglob("*.py"))
        if not (name := file.relative_to(PACKAGE).as_posix()).startswith(
            (*ADAPTERS, "former/", "core/reasons.py", "core/wording.py")
        )
        for node in ast.walk(ast.parse(file.read_bytes()))
        if any(MESSAGE.search(ast.unparse(text)) for text in matched_in(node))
    ]
    assert found == ONLY_PRINTED


def test_sql_and_the_console_parse_no_reason() -> None:
    parsing = re.compile(
        r"reason (GLOB|LIKE)|reason\??\.(startsWith|endsWith|includes|match)|\.(exec|test)\([\w.]*reason"
    )
    files = (file for kind in ("py", "sql", "js") for file in PACKAGE.rglob(f"*.{kind}"))
    assert [file for file in files if parsing.search(file.read_text())] == [PACKAGE / "core/wording.py"]
