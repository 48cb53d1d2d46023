"""Invalid pipeline files and their exact diagnostics, stored in the snapshot `wrong.txt`:

    === NAME
    THE DOCUMENT
    --> SEVERITY CODE [in ACTION] at LINE:COLUMN PATH | MESSAGE | HINT

A file that is not plain lines follows its name as a Python literal. To add a case, write its name and content, run
`python -m tests.support.core.definition.wrong` to regenerate all diagnostics, and review the diff.
"""

import ast
import re
from dataclasses import dataclass
from pathlib import Path

from tests.support.core.definition.documents import refused

SNAPSHOT = Path(__file__).with_suffix(".txt")

#: The actions that the files may use.
ACTIONS = {
    "Clone Repo": "name: Clone Repo\nimage: alpine/git\nrun: git clone {{ .repo }}\n",
    "Bare": "name: Bare\nrun: x\n",
    "Two Groups": "name: Two Groups\nuses:\n  one: [{image: alpine, run: a}]\n  two: [{image: debian, run: b}]\n",
    "Lost": "name: Lost\nuses:\n  main:\n    - dep: Nowhere\n",
    "Ring A": "name: Ring A\nuses: {main: [{dep: Ring B}]}\n",
    "Ring B": "name: Ring B\nuses: {main: [{dep: Ring A}]}\n",
    "Broken": "name: Broken\nimage: alpine\nrun: x\ntimeout: soon\n",
    "Typed": (
        "name: Typed\nimage: alpine\ninputs: {n: {type: integer, max: 9, required: true}, to: {options: [a, b]}}\n"
        "run: x\n"
    ),
    "Unreadable": "name: Unreadable\nrun: [\n",
    "Pipe": '{"name": "Pipe", "pipelineTasks": [{"name": "t", "steps": [{"image": "a"}]}]}',
    **{f"Level {n}": f"name: Level {n}\nuses: {{main: [{{dep: Level {n + 1}}}]}}\n" for n in range(20)},
    **{
        f"Double {n}": f"name: Double {n}\nuses: {{main: [{{dep: Double {n + 1}}}, {{dep: Double {n + 1}}}]}}\n"
        for n in range(15)
    },
    "Double 15": "name: Double 15\nimage: alpine\nrun: x\n",
}
#: Files that are too long for the snapshot, which has only their names and diagnostics.
_LONG = {"too_deep": "[" * 25_000, "deep_blocks": "".join(f"{' ' * depth}a:\n" for depth in range(500))}
_CASE = re.compile(r"(?P<source>=== (?P<name>\w+)(?P<literal>.*)\n(?P<lines>(?:(?!=== |--> ).*\n)*))(?:--> .*\n)*")


@dataclass(frozen=True, slots=True)
class Wrong:
    """A snapshot case. `source` is its name and content as written in the snapshot."""

    name: str
    text: str | bytes
    source: str
    findings: str


def findings_of(text: str | bytes) -> str:
    """Return the current diagnostics of a file, in the snapshot's format."""
    line = "--> {severity} {code}{where} at {line}:{column} {path} | {message} | {hint}\n"
    return "".join(
        line.format(**finding, where=f" in {finding['action']}" if finding["action"] else "")
        for finding in refused(text, ACTIONS)
    )


def _case(found: re.Match[str]) -> Wrong:
    text = ast.literal_eval(found["literal"]) if found["literal"] else _LONG.get(found["name"], found["lines"])
    return Wrong(found["name"], text, found["source"], found[0].removeprefix(found["source"]))


WRONG = [_case(found) for found in _CASE.finditer(SNAPSHOT.read_text(encoding="utf-8"))]

if __name__ == "__main__":
    SNAPSHOT.write_text("".join(wrong.source + findings_of(wrong.text) for wrong in WRONG), encoding="utf-8")
