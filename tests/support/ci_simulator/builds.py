"""Models of commits with build tasks, and the results, outputs and artifacts that a run without reuse gives for
each.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from random import Random

from tests.support.ci_simulator.contents import PARTS, VERSIONS, Contents, FileModel, TaskModel

DURATIONS_S = {"10m": 600, "20m": 1_200, "2h": 7_200, "7d": 7 * 86_400, "forever": 10**12}
#: Source versions that compile to the same bytes: the first pair differs in a comment, the second in the product's file
#: mode.
_BYTES = {"good 2": "good 1", "good 4": "good 3"}
_EXECUTABLE = "good 4"
#: Source versions with equal outputs, so that outputs change independently of artifacts.
_OUTPUTS = {"good 3": "good 1"}
#: Files that are added and removed. They have the same content and differ only in name.
_EXTRAS = ("api/more", "api/other", "api/notes.md", "apis/code", "web/more")


@dataclass(frozen=True)
class ArtifactModel:
    """The one file of an artifact."""

    content: str
    mode: int


@dataclass(frozen=True)
class Product:
    """The output and artifact of a successful task."""

    output: str
    artifact: ArtifactModel | None


@dataclass(frozen=True)
class BuildModel(TaskModel):
    """A task with the output `stamp`. It reads the directories in `reads`, or the whole commit if there are none."""

    has_reuse: bool = True
    lasts: str = "7d"
    ignores_notes: bool = False
    flag: str = "a"
    values: tuple[str, ...] = ()  # its matrix values
    max_parallel: int = 0
    output_of: str = ""
    artifacts_of: tuple[str, ...] = ()
    has_artifact: bool = False
    keep: str = ""
    names_commit: bool = False
    after: str = field(default="", compare=False)  # it only waits for that task

    @property
    def legs(self) -> tuple[str, ...]:
        return self.values or ("",)

    @property
    def all_needs(self) -> list[str]:
        return sorted({self.output_of, self.after, *self.artifacts_of} - {""})

    @property
    def is_check(self) -> bool:
        """Return whether the task hands on nothing but its verdict."""
        return self.name in {"lint", "smoke", "each"}

    def name_of(self, leg: str) -> str:
        return f"{self.name}:{leg}" if leg else self.name

    def sees(self, path: str) -> bool:
        is_ignored = self.ignores_notes and path == "api/notes.md"
        return not self.reads or (path.partition("/")[0] in self.reads and not is_ignored)

    def written(self) -> dict[str, object]:
        env = {"FLAG": self.flag} | ({"COMMIT": "{{ .git.commit }}"} if self.names_commit else {})
        env |= {"STAMP": f"{{{{ .needs.{self.output_of}.outputs.stamp }}}}"} if self.output_of else {}
        reuse: dict[str, object] = {} if self.lasts == "7d" else {"for": self.lasts}
        reuse |= {"paths": [*self.reads, *["!api/*.md"] * self.ignores_notes]} if self.reads else {}
        artifact = {"paths": ["out"]} | ({"keep": self.keep} if self.keep else {})
        optional = {
            "reuse": self.has_reuse and (reuse or True),
            "paths": self.has_paths and list(self.reads),
            "needs": self.all_needs,
            "matrix": self.values and {"n": self.values},
            "max_parallel": self.max_parallel,
            "files": {f"{one}/": f"{one}.out" for one in self.artifacts_of},
            "artifacts": self.has_artifact and {"out": artifact},
        }
        always = {"run": self.command, "env": env} | ({} if self.is_check else {"outputs": {"stamp": {"default": ""}}})
        return always | {key: value for key, value in optional.items() if value}


@dataclass(frozen=True)
class BuildFile(FileModel):
    """A pipeline of build tasks that has a schedule and can be started manually."""

    tasks: tuple[BuildModel, ...]

    def task_of(self, name: str) -> BuildModel:
        """Return a task by its name or the name of one of its matrix jobs."""
        return next(one for one in self.tasks if one.name == name.partition(":")[0])

    def written(self) -> str:
        return json.dumps(json.loads(super().written()) | {"schedule": {"cron": "0 3 * * *"}})


@dataclass(frozen=True)
class Inputs:
    """All inputs of a task, and its `reuse` settings. Tasks may share a result if and only if these are equal."""

    pipeline: str
    name: str
    script: str
    env: tuple[tuple[str, str], ...]
    files: tuple[tuple[str, str], ...]
    artifacts: tuple[tuple[str, ArtifactModel | None], ...]  # by directory
    reuse: tuple[bool, str]

    @property
    def passes(self) -> bool:
        return self.script != "false" and not any(text.startswith("bad") for _, text in self.files)

    def product(self, *, has_artifact: bool) -> Product:
        """Compute the product of these inputs. Markdown files do not affect it."""
        code = [(path, text) for path, text in self.files if not path.endswith(".md")]

        def digest(alike: dict[str, str]) -> str:
            files = [(path, alike.get(text, text)) for path, text in code]
            whole = (self.pipeline, self.name, self.script, self.env, files, self.artifacts)
            return "x" + hashlib.sha256(repr(whole).encode()).hexdigest()[:12]

        mode = 0o755 if any(text == _EXECUTABLE for _, text in code) else 0o644
        return Product(digest(_OUTPUTS), ArtifactModel(digest(_BYTES), mode) if has_artifact else None)


@dataclass(frozen=True)
class BuildContents(Contents):
    """A commit's contents with build tasks.

    `spare` tasks are currently not in the first pipeline, and no task needs them.
    """

    files: tuple[BuildFile, ...]
    extras: tuple[str, ...] = ()
    spare: tuple[BuildModel, ...] = ()

    def texts(self) -> dict[str, str]:
        return super().texts() | dict.fromkeys((*self.extras, "tests/run"), "text")

    def read_by(self, task: TaskModel) -> tuple[str, ...]:
        """Return the files that the task's `paths` cover."""
        return tuple(f"{path} {text}" for path, text in self.texts().items() if path.partition("/")[0] in task.reads)


class BuildCommit:
    """A pipeline at a commit. `fresh` has the product of each task and matrix job, or None if it fails or cannot
    start.
    """

    def __init__(self, commit: str, contents: BuildContents, path: str) -> None:
        self.id, self._texts = commit, contents.texts()
        self.file = next(one for one in contents.files if one.path == path)
        self.fresh: dict[str, Product | None] = {}
        for task in self.file.tasks:
            self._build(task)

    def inputs_of(self, name: str, product_of: Callable[[str], Product]) -> Inputs:
        """Return the inputs of a task or matrix job, given the products of the earlier tasks."""
        task = self.file.task_of(name)
        env = {"FLAG": task.flag} | ({"COMMIT": self.id} if task.names_commit else {})
        env |= {"STAMP": product_of(task.output_of).output} if task.output_of else {}
        return Inputs(
            pipeline=self.file.stem,
            name=name,
            script=task.command,
            env=tuple(sorted(env.items())),
            files=tuple(sorted((path, text) for path, text in self._texts.items() if task.sees(path))),
            artifacts=tuple((one.replace(":", "/"), product_of(one).artifact) for one in self.makers_for(task)),
            reuse=(task.ignores_notes, task.lasts),
        )

    def makers_for(self, task: BuildModel) -> list[str]:
        """Return the tasks and matrix jobs whose artifacts the task receives."""
        return sorted(self._jobs_of(task.artifacts_of))

    def _jobs_of(self, names: tuple[str, ...] | list[str]) -> Iterator[str]:
        return (task.name_of(leg) for task in map(self.file.task_of, names) for leg in task.legs)

    def _build(self, task: BuildModel) -> None:
        for name in task.all_needs:
            self._build(self.file.task_of(name))
        before = {name: product for name in self._jobs_of(task.all_needs) if (product := self.fresh[name])}
        can_begin = before.keys() == set(self._jobs_of(task.all_needs))
        for name in (one for one in self._jobs_of([task.name]) if one not in self.fresh):
            inputs = self.inputs_of(name, before.__getitem__) if can_begin else None
            self.fresh[name] = inputs.product(has_artifact=task.has_artifact) if inputs and inputs.passes else None


def building_contents(rng: Random) -> BuildContents:
    """Generate an artifact chain, an output chain and independent tasks. A second pipeline may share the first task."""

    def half() -> bool:
        return rng.random() < 0.5

    api = BuildModel("api", ("api",), has_artifact=True, ignores_notes=half(), keep=rng.choice(("", "20m")))
    web = BuildModel("web", ("web",), half(), has_artifact=True, values=("1", "2"), max_parallel=rng.choice((0, 1)))
    pack = BuildModel("pack", ("docs",), half(), has_artifact=True, artifacts_of=("api", "web"))
    more = [
        BuildModel("smoke", ("tests",), half(), artifacts_of=("pack",)),
        BuildModel("each", ("tests",), output_of="api", values=("1", "2"), max_parallel=rng.choice((0, 1))),
        BuildModel("notes", ("docs",), output_of="api"),
        BuildModel("lint", ()),
        BuildModel("label", ("tests",), names_commit=True),
    ]
    rng.shuffle(more)
    tasks = tuple(replace(one, lasts=rng.choice(("7d", "7d", "2h", "10m"))) for one in (api, web, pack, *more))
    files = [BuildFile("ci", tasks[:6], rng.choice(("**", "**", "main")), is_manual=True)]
    files += [BuildFile("site", tasks[:1], "main", "", is_manual=True)] if half() else []
    return BuildContents(("good 1",) * len(PARTS), tuple(files), spare=tasks[6:])


def rebuilt(contents: BuildContents, rng: Random) -> BuildContents:
    """Return the contents with a changed README, component version, file set or first pipeline."""
    chance = rng.random()
    if chance < 0.2:
        return replace(contents, readme=contents.readme + 1)
    if chance < 0.6:
        bad = [at for at, version in enumerate(contents.parts) if version.startswith("bad")]
        at = rng.choice(bad or (0, 0, 1, 2))
        version = rng.choice((*VERSIONS[:4], *VERSIONS[:5]))
        return replace(contents, parts=(*contents.parts[:at], version, *contents.parts[at + 1 :]))
    if chance < 0.7:
        return replace(contents, extras=tuple(sorted(rng.sample(_EXTRAS, rng.randint(0, 2)))))
    file, *others = contents.files
    tasks, spare = list(file.tasks), list(contents.spare)
    if chance < 0.82:
        spare += [tasks.pop(at) for at in [rng.randrange(len(tasks))] if not tasks[at].has_artifact]
        tasks += [spare.pop(0)] if spare and rng.random() < 0.7 else []
        rng.shuffle(tasks)
    else:
        at = rng.choice([at for at, one in enumerate(tasks) if one.command == "false"] or range(len(tasks)))
        tasks[at] = _redefined(tasks[at], rng)
    return replace(contents, files=(replace(file, tasks=tuple(tasks)), *others), spare=tuple(spare))


def near_misses(contents: BuildContents) -> Iterator[BuildContents]:
    """Yield contents that each differ from the previous in one detail that a reuse key might miss or wrongly
    include.
    """
    for extras in (("api/more",), ("api/other",), ("api/other", "apis/code")):
        yield (contents := replace(contents, extras=extras))
    for version in ("good 3", _EXECUTABLE):
        yield (contents := replace(contents, parts=(version, *contents.parts[1:])))
    file, *others = contents.files
    api, web, *more = file.tasks
    yield replace(contents, files=(replace(file, tasks=(*more, replace(web, command="check --more"), api)), *others))


def _redefined(task: BuildModel, rng: Random) -> BuildModel:
    if task.command == "false":
        return replace(task, command="check")
    changes: list[dict] = [
        {"command": rng.choice(("check", "check --more", "check --more", "false"))},
        {"flag": "b" if task.flag == "a" else "a"},
        {"flag": "b" if task.flag == "a" else "a"},
        {"lasts": rng.choice(list(DURATIONS_S))},
        {"has_reuse": not task.has_reuse},
        {"after": "" if task.after or task.name == "api" else "api"},
    ]
    changes += [{"values": rng.choice((("1", "2"), ("2", "1"), ("3", "1", "2")))}] * 3 if task.values else []
    return replace(task, **rng.choice(changes))
