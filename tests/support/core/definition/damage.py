"""Damages valid pipeline files as authors do, and checks that no command or guard is lost without a diagnostic.

`python -m tests.support.core.definition.damage FIRST:END` tries every mutation of the shipped and documented files,
and of the generated files with these seeds.
"""

from __future__ import annotations

import json
import re
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from random import Random
from typing import NamedTuple

from pistage.core.definition import Finding, build_plan, lint_pipeline
from pistage.core.definition.document.findings import LintReport
from pistage.core.definition.source.loading import read_document
from pistage.core.definition.source.parsing import Definition, parse_pistages
from pistage.core.plans.plan import Step, Task
from pistage.core.plans.runtime_expressions import LateKind
from pistage.core.values.nodes import MapNode, ScalarNode, walk_nodes
from pistage.errors import PistageError
from pistage.master.planning.planner import predefined_action
from tests.support.core.definition.commits import a_commit
from tests.support.manual import TEXT
from tests.support.paths import ROOT


class Mutation(NamedTuple):
    """A damaged file. `lines` are the numbers of the lines that a warning may name."""

    kind: str
    original: str
    text: str
    lines: range


class Outcome(NamedTuple):
    """The behavior of a pipeline file, and its warnings."""

    behavior: object  # commands, and all guards except `when`
    conditions: object
    warnings: tuple[Finding, ...]
    parameters: Mapping[str, str]


def written_files() -> dict[str, str]:
    """Return the valid files among the shipped examples, the predefined actions and the manual's examples."""
    paths = sorted([*ROOT.glob("conf/examples/*"), *ROOT.glob("conf/actions/*")])
    files = {path.name: path.read_text(encoding="utf-8") for path in paths}
    blocks = re.findall(r"^```(?:yaml|json)\n(.*?)^```", TEXT, re.MULTILINE | re.DOTALL)
    files |= {f"manual {number}": block for number, block in enumerate(blocks)}
    return {name: text for name, text in files.items() if evaluate(text) is not None}


def generate(seed: int) -> str:
    """Generate a valid file in block style, in which guards follow nested mappings and scripts in random order."""
    rng = Random(seed)

    def some(*choices: str, most: int = 3) -> list[str]:
        return rng.sample(choices, rng.randint(0, most))

    def block(parts: list[str], first: str = "  ") -> str:
        rng.shuffle(parts)
        return first + "\n".join(parts).replace("\n", "\n  ")

    def command(name: str) -> list[str]:
        forms = (
            [f"run: echo {name}"],
            [f"run: |\n  echo {name}\n  make check"],
            [f"run:\n  - echo {name}\n  - make check"],
            [f"command:\n  - echo\n  - {name}"],
            [f"script: |\n  print('{name}')", "language: python"],
            ["dep: Wait for URL", f"with:\n  url: http://{name}/"],
        )
        return list(rng.choice(forms))

    def steps(name: str) -> list[str]:
        options = (when, env, "name: check", "on:\n  retry: 2", "cache:\n  key: pip\n  paths:\n    - /cache")
        return [block([*command(f"{name}{at}"), *some(*options, most=2)], "- ") for at in range(rng.randint(1, 3))]

    when, env = "when: .git.branch == 'release'", "env:\n  LEVEL: debug"
    nested = (
        env,
        "description: |\n  Checks the code.",
        "secrets:\n  TOKEN: token",
        "matrix:\n  size:\n    - small\n  include:\n    - size: large",
        "services:\n  db:\n    image: postgres\n    env:\n      PGUSER: app",
        "resources:\n  memory: 1g",
        "retry:\n  limit: 1\n  backoff:\n    initial: 1s",
        "artifacts:\n  dist: out",
        "outputs:\n  version:\n    type: string",
        "reports:\n  junit: junit.xml",
        "checkout:\n  depth: 2",
    )
    tasks: dict[str, str] = {}
    for name in rng.sample(("build", "lint", "licences", "ship", "docs", "reports", "cache"), rng.randint(2, 4)):
        guards = [when, rng.choice(("approve: true", "approve:\n  by:\n    - ada")), "paths:\n  - src\n  - lib"]
        guards += [f"needs:\n  - {one}" for one in list(tasks)[-1:]]
        keys = [*some(*guards), *some(*nested)]
        keys += ["deploys: production"] * (rng.random() < 0.3 and not any("deploys" in one for one in tasks.values()))
        listed = "\n".join(steps(name))
        body = rng.choice(([listed], [*command(name), *keys], [f"steps:\n{block([listed])}", *keys]))
        tasks[name] = f"{name}:\n{block(body)}"
    top = [
        "on:\n  push:\n    - main\n  pull_request: true",
        "image: alpine",
        "tasks:\n" + block(["\n".join(tasks.values())]),
    ]
    top += some(env, "with:\n  level: 1", "concurrency:\n  group: ci", "when: .git.branch == 'main'", "name: CI")
    rng.shuffle(top)
    text = "\n".join(top) + "\n"
    return text if evaluate(text) is not None else generate(seed + 1_000_003)


def mutations(text: str, rng: Random) -> Iterator[Mutation]:
    """Yield each shift of a line or block, each lost dash, and one random typo in each key."""
    lines, keys = text.splitlines(), _keys_by_line(text)
    for at, line in enumerate(lines):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        end = _end_of_block(lines, at, _depth(line))
        changes = [
            (f"shift by {by}", [" " * (_depth(one) + by) + one.lstrip() for one in lines[at:stop]])
            for by in (-4, -2, 1, 2, 4)
            for stop in sorted({at + 1, end})
            if _depth(line) + by >= 0
        ]
        if line.lstrip().startswith("- "):
            changes += [("lost dash", [line.replace("- ", blank, 1)]) for blank in ("  ", "")]
        for key in keys.get(at + 1, ()):
            if len(key.text) > 1:
                start, rest = line[: key.column - 1], line[key.column - 1 :]
                changes.append(("typo", [start + rest.replace(key.text, _misspell(key.text, rng), 1)]))
        for kind, changed in changes:
            damaged = "\n".join([*lines[:at], *changed, *lines[at + len(changed) :]]) + "\n"
            # A line that moves or loses its dash joins the value above it, or takes in the deeper lines below it.
            last = max(_end_of_block(lines, at, _depth(changed[0])), end)
            yield Mutation(kind, text, damaged, range(at + (kind == "typo"), last + 1))


def evaluate(text: str, parameters: Mapping[str, str] | None = None) -> Outcome | None:
    """Plan the file, as part of a commit if possible. Return None if it has errors."""
    commit = None if re.search(r"^after:|pipelineTasks", text, re.MULTILINE) else a_commit(text)
    checked = lint_pipeline(text, actions=predefined_action, commit=commit)
    if checked.errors:
        return None
    given = dict.fromkeys(checked.parameters_needed, "1") if parameters is None else parameters
    try:
        planned = build_plan(text, actions=predefined_action, commit=commit, parameters=given)
    except PistageError:
        return None
    tasks = planned.plan.tasks
    names = [task.name for task in tasks]  # a typo in a name only renames the task, so positions identify them
    guards = [([names.index(one) for one in task.needs], task.approval and task.approval.by) for task in tasks]
    triggers = (checked.events, [one.cron for one in checked.schedules.values()], checked.afters)
    commands = [[_command(step) for step in task.steps()] for task in tasks]
    behavior = (
        commands,
        guards,
        triggers,
        _paths(text) if commit else [],
        _deploys(text),
        bool(planned.plan.concurrency),
    )
    return Outcome(behavior, [_conditions(task) for task in tasks], planned.findings, given)


def classify(original: Outcome, mutation: Mutation) -> str:
    """Return "error", "same", "warning", "moved", or "silent" for a violation of the property.

    `when` is valid for a step, a task and the pipeline. A file in which it has moved between them is as correct as the
    original, so no diagnostic is possible. The condition must still be in effect.
    """
    damaged = evaluate(mutation.text, original.parameters)
    if damaged is None:
        return "error"
    if (damaged.behavior, damaged.conditions) == (original.behavior, original.conditions):
        return "same"
    if any(one.line in mutation.lines for one in damaged.warnings if one not in original.warnings):
        return "warning"
    is_moved = damaged.behavior == original.behavior and _count_when(mutation.text) == _count_when(mutation.original)
    return "moved" if is_moved and mutation.kind != "typo" else "silent"


def _command(step: Step) -> object:
    scripts = (step.script, step.program and step.program.text, *step.reentry, *step.failed)
    return step.command, step.entrypoint, [(one or "").split() for one in scripts]


def _conditions(task: Task) -> object:
    late = [(one.at, one.text.template) for one in task.late if one.kind is LateKind.WHEN]
    return task.when, task.skip_reason, late, [(step.when, step.skip_reason) for step in task.steps()]


def _parse(text: str) -> Definition | None:
    report = LintReport()
    document = read_document(text, report)
    return document and parse_pistages(document.root, report.for_document(), default_name="ci")


def _paths(text: str) -> list[object]:
    """List the `paths` of tasks. A plan has only their digests."""
    definition = _parse(text)
    return [(at, one.paths) for at, one in enumerate(definition.groups) if one.paths] if definition else []


def _deploys(text: str) -> list[object]:
    """List the `deploys` of tasks. A plan omits it for a task that `when` skips."""
    groups = definition.groups if (definition := _parse(text)) else ()
    nodes = ((at, node) for at, one in enumerate(groups) if one.deploys for node in walk_nodes(one.deploys))
    return [(at, node.text) for at, node in nodes if isinstance(node, ScalarNode)]


def _count_when(text: str) -> int:
    """Count the different `when` keys that the pipeline, its tasks and their steps have."""
    if (definition := _parse(text)) is None:
        return 0
    steps = [step.node.get("when") for group in definition.groups for step in group.steps]
    return len({one.line for one in (definition.when, *(group.when for group in definition.groups), *steps) if one})


def _keys_by_line(text: str) -> dict[int, list[ScalarNode]]:
    """Find the keys of the document, as opposed to text in scripts that looks like keys."""
    document = read_document(text, LintReport())
    assert document is not None
    found: dict[int, list[ScalarNode]] = {}
    for node in walk_nodes(document.root):
        for key in node.keys.values() if isinstance(node, MapNode) else ():
            found.setdefault(key.line, []).append(key)
    return found


def _end_of_block(lines: list[str], at: int, depth: int) -> int:
    later = (n for n in range(at + 1, len(lines)) if lines[n].strip() and _depth(lines[n]) <= depth)
    return next(later, len(lines))


def _depth(line: str) -> int:
    return len(line) - len(line.lstrip())


def _misspell(word: str, rng: Random) -> str:
    at = rng.randrange(len(word) - 1)
    start, letter, following, rest = word[:at], word[at], word[at + 1], word[at + 2 :]
    return rng.choice(
        (
            start + following + rest,
            start + following + letter + rest,
            start + letter + word[at:],
            word[:-1],
            word.title(),
        )
    )


def main() -> None:
    first, end = map(int, sys.argv[1].split(":"))
    counts: Counter[str] = Counter()
    for name, text in (written_files() | {f"seed {seed}": generate(seed) for seed in range(first, end)}).items():
        original = evaluate(text)
        assert original is not None
        for mutation in mutations(text, Random(name)):
            counts[result := classify(original, mutation)] += 1
            if result == "silent":
                start = mutation.lines.start
                print(name, mutation.kind, json.dumps(mutation.text.splitlines()[max(start - 2, 0) : start + 2]))
    print(dict(counts))


if __name__ == "__main__":
    main()
