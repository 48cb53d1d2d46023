"""Models of the commits in a simulated repository, and whether each task passes on them."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from random import Random

PARTS = ("api", "web", "docs")
#: Few versions, so that contents recur.
VERSIONS = ("good 1", "good 2", "good 3", "good 4", "bad 1", "bad 2")
_CONDITIONS = {
    "pull_request": ".git.event == 'pull_request'",
    "push": ".git.event == 'push'",
    "on main": ".git.branch == 'main'",
    "into main": ".git.pull_request.base == 'main'",
    "ready": ".git.event == 'pull_request' and not .git.pull_request.is_draft",
}


@dataclass(frozen=True)
class Occasion:
    """The event for which a commit must be tested. `name` is the branch, the tag or the pull request's base."""

    event: str
    name: str
    is_draft: bool = False


@dataclass(frozen=True)
class TaskModel:
    """A task that passes if the parts it `reads` are good, unless its `command` is `false`."""

    name: str
    reads: tuple[str, ...]
    has_paths: bool = False
    when: str = ""
    command: str = "check"
    has_matrix: bool = False
    after_output_of: str = ""  # it runs only if that task has left an output
    files_from: str = ""
    needs: str = ""
    deploys: str = ""
    is_gated: bool = False  # requires an approval

    @property
    def legs(self) -> tuple[str, ...]:
        return ("1", "2") if self.has_matrix else ("",)

    def applies(self, occasion: Occasion) -> bool:
        wanted = {"on main": Occasion("push", "main"), "into main": Occasion("pull_request", "main")}
        if self.when == "ready":
            return occasion.event == "pull_request" and not occasion.is_draft
        return self.when in {"", occasion.event} or wanted.get(self.when) == replace(occasion, is_draft=False)

    def written(self) -> dict[str, object]:
        task: dict[str, object] = {"run": f"{self.command} {{{{ .git.short_commit }}}}"}
        task |= {"outputs": {"found": {"default": ""}}, "artifacts": {"out": "out"}} if self.name == "api" else {}
        task |= {"paths": list(self.reads)} if self.has_paths else {}
        task |= {"when": _CONDITIONS[self.when]} if self.when else {}
        task |= {"matrix": {"n": [1, 2]}} if self.has_matrix else {}
        task |= {"needs": [self.needs]} if self.needs else {}
        task |= {"deploys": self.deploys, "retry": 1} if self.deploys else {}
        task |= {"approve": True} if self.is_gated else {}
        if other := self.after_output_of:
            conditions = (f".needs.{other}.outputs.found == 'yes'", task.get("when"))
            task |= {"needs": [other], "when": " and ".join(map(str, filter(None, conditions)))}
        if other := self.files_from:
            task |= {"needs": [other], "files": {"in/": f"{other}.out"}}
        return task


@dataclass(frozen=True)
class FileModel:
    """A file of `.pistage/`. `push` and `pull_request` are patterns: "**", a name, or "" for none."""

    stem: str
    tasks: tuple[TaskModel, ...]
    push: str = "**"
    pull_request: str = "**"
    has_paths: bool = False
    is_manual: bool = False
    is_serial: bool = False  # its runs share a concurrency group

    @property
    def path(self) -> str:
        return f".pistage/{self.stem}.yaml"

    def is_asked(self, occasion: Occasion) -> bool:
        pattern = {"push": self.push, "pull_request": self.pull_request, "tag": "**"}[occasion.event]
        return pattern in {"**", occasion.name}

    def is_behind_gate(self, name: str) -> bool:
        """Return whether a task is a deployment with an approval, or depends on one."""
        return any(task.is_gated or self.is_behind_gate(task.needs) for task in self.tasks if task.name == name)

    def written(self) -> str:
        on: dict[str, object] = {"push": self.push or False, "pull_request": self.pull_request or False, "tag": True}
        on |= {"paths": sorted({part for task in self.tasks for part in task.reads})} if self.has_paths else {}
        on |= {"manual": True} if self.is_manual else {}
        whole = {"on": on, "image": "alpine", "uses": {task.name: task.written() for task in self.tasks}}
        return json.dumps(whole | ({"concurrency": "one"} if self.is_serial else {}))


@dataclass(frozen=True)
class Contents:
    """The tree of a commit. No task reads its `readme`."""

    parts: tuple[str, ...]
    files: tuple[FileModel, ...]
    readme: int = 0

    def texts(self) -> dict[str, str]:
        own = {f"{part}/code": version for part, version in zip(PARTS, self.parts, strict=True)}
        return own | {file.path: file.written() for file in self.files} | {"README": str(self.readme)}

    def file_at(self, path: str) -> FileModel:
        return next(file for file in self.files if file.path == path)

    def read_by(self, task: TaskModel) -> tuple[str, ...]:
        """Return the versions of the parts that a task reads, including those read by the task whose files it
        receives.
        """
        return tuple(self.parts[PARTS.index(part)] for part in (*task.reads, *filter(None, [task.files_from])))

    def passes(self, task: TaskModel) -> bool:
        return task.command != "false" and all(version.startswith("good") for version in self.read_by(task))


def first_contents(rng: Random) -> Contents:
    """Generate two pipeline files, with `paths` on tasks, on the whole file, or both."""
    more = (
        TaskModel("lint", ("docs",)),
        TaskModel("review", ("web",), when="pull_request", has_paths=rng.random() < 0.5),
        TaskModel("merge", ("api",), when="into main", has_paths=rng.random() < 0.5),
        TaskModel("preview", (), when="push"),
        TaskModel("ship", ("docs",), when="on main", has_paths=True),
        TaskModel("each", ("api",), after_output_of="api", when=rng.choice(("", "pull_request"))),
        TaskModel("pack", ("web",), files_from="api", has_paths=True, when=rng.choice(("", "pull_request"))),
    )
    always = TaskModel("api", ("api",), True), TaskModel("web", ("web",), True, has_matrix=rng.random() < 0.3)
    ci = FileModel("ci", (*always[: rng.choice((1, 2, 2))], *(one for one in more if rng.random() < 0.4)))
    site = FileModel("site", (TaskModel("pages", ("docs",), has_paths=rng.random() < 0.5),))
    files = (
        replace(
            file,
            push=rng.choice(("**", "**", "main", "")),
            pull_request=rng.choice(("**", "**", "main")),
            has_paths=rng.random() < 0.3,
        )
        for file in (ci, site)
    )
    return Contents(("good 1",) * len(PARTS), tuple(files))


def deploying_contents(rng: Random) -> Contents:
    """Generate one pipeline: a test, two parallel or sequential deployments, a task after them, and an independent
    test.
    """
    stage = TaskModel("stage", (), needs="api", deploys="staging", is_gated=rng.random() < 0.3)
    ship = TaskModel("ship", (), needs=rng.choice(("api", "stage")), deploys="production", is_gated=rng.random() < 0.7)
    more = (TaskModel("smoke", ("web",), needs="ship"), TaskModel("lint", ("docs",)))
    tasks = (TaskModel("api", ("api",)), stage, replace(ship, has_matrix=rng.random() < 0.3))
    tasks += tuple(one for one in more if rng.random() < 0.6)
    ci = FileModel("ci", tasks, rng.choice(("**", "main")), "", is_manual=True, is_serial=rng.random() < 0.2)
    return Contents(("good 1",) * len(PARTS), (ci,))


def edited(contents: Contents, rng: Random) -> Contents:
    """Return the contents with a changed part, a changed task command, or only a changed README."""
    chance = rng.random()
    if chance < 0.25:
        return replace(contents, readme=contents.readme + 1)
    if chance < 0.85:
        bad = [at for at, version in enumerate(contents.parts) if version.startswith("bad")]
        at = rng.choice(bad if bad and rng.random() < 0.7 else range(len(PARTS)))
        return replace(contents, parts=(*contents.parts[:at], rng.choice(VERSIONS), *contents.parts[at + 1 :]))
    tasks = [task for file in contents.files for task in file.tasks]
    chosen = rng.choice([task for task in tasks if task.command == "false"] or tasks)
    other = replace(chosen, command=rng.choice(("check", "check --more", "false")))
    files = (replace(one, tasks=tuple(other if it is chosen else it for it in one.tasks)) for one in contents.files)
    return replace(contents, files=tuple(files))
