"""Histories in which the repository's pipeline calls a file that has all its generated tasks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest import mock

from tests.support.ci_simulator.generated import generator
from tests.support.ci_simulator.generated.models import CALLED, GeneratedContents
from tests.support.ci_simulator.generated.releasing_world import ReleasingWorld
from tests.support.ci_simulator.generated.world import GeneratingWorld


def calling_world(seed: int, directory: Path) -> GeneratingWorld:
    """Return a world of `--pipelines` or, for odd seeds, of `--releases`, with the tasks moved into a call."""
    if seed % 2:
        generate = generator.generate_releasing_contents
        with mock.patch.object(generator, generate.__name__, lambda rng: called(generate(rng))):
            world = ReleasingWorld(seed, directory)
    else:
        world = GeneratingWorld(seed, directory, lambda rng: called(generator.generate_contents(rng)))
    edit = world.people.edit
    world.people.edit = lambda one, rng: called(edit(_renamed(one, lambda name: name.removeprefix(CALLED)), rng))
    return world


def called(contents: GeneratedContents) -> GeneratedContents:
    return _renamed(contents, lambda name: name and CALLED + name)


def _renamed(contents: GeneratedContents, rename: Callable[[str], str]) -> GeneratedContents:
    tasks = (
        replace(
            task,
            **{key: rename(getattr(task, key)) for key in ("name", "stamp_of", "found_of", "shards_of")},
            **{key: tuple(map(rename, getattr(task, key))) for key in ("waits_for", "artifacts_of")},
        )
        for task in contents.files[0].tasks
    )
    return replace(contents, files=(replace(contents.files[0], tasks=tuple(tasks)),))
