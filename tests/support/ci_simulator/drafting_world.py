"""Histories in which pull requests become drafts, are marked as ready, and get labels that no pipeline reads."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random

from tests.support.ci_simulator.contents import Contents, TaskModel, first_contents
from tests.support.ci_simulator.world import World


class DraftingWorld(World):
    """Edits pull requests. The oracle treats a new draft state like a new base, and a label as no change at all."""

    def __init__(self, seed: int, directory: Path) -> None:
        super().__init__(seed, directory, _with_slow_tasks)

    def _actions(self) -> dict[Callable[[], object], float]:
        more = {self.toggle_draft: 10, self.relabel: 5, self.back_up: 2, self.restore: 1.5}
        return super()._actions() | more

    def toggle_draft(self) -> None:
        if pulls := list(self.forge.pulls.values()):
            about = self._rng.choice(pulls)
            self.forge.pulls[about.number] = replace(about, is_draft=not about.is_draft)
            self.reached["marked ready"] += about.is_draft

    def relabel(self) -> None:
        if pulls := list(self.forge.pulls.values()):
            about = self._rng.choice(pulls)
            self.forge.pulls[about.number] = replace(about, labels=(str(len(self.history)),))
            self.reached["relabeled"] += 1


def _with_slow_tasks(rng: Random) -> Contents:
    contents = first_contents(rng)
    files = []
    for file in contents.files:
        slow = TaskModel("slow", file.tasks[0].reads, when="ready", has_paths=rng.random() < 0.5)
        files.append(replace(file, tasks=(*file.tasks, replace(slow, command=rng.choice(("check", "false"))))))
    return replace(contents, files=tuple(files))
