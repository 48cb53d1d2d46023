"""Randomized tests of file selection patterns against a reference matcher based on `fnmatch`."""

from fnmatch import fnmatchcase
from random import Random

import pytest

from pistage.core.paths.selection import Selection


@pytest.mark.parametrize("seed", range(300))
def test_directory_walk_reaches_every_selected_file(seed: int) -> None:
    """Each pattern segment matches as in `fnmatch`, and the walk enters every directory above a selected file."""
    rng = Random(seed)
    names = ["a", "b", "ab", ".a", "a.b", "abab"]
    pattern = "/".join(
        rng.choice([*names, "*", "?", "a*", "*a*b", "*[ab]*b*", "[ab]", "**"]) for _ in range(rng.randint(1, 4))
    )
    chosen = Selection([pattern])
    for _ in range(50):
        path = "/".join(rng.choice(names) for _ in range(rng.randint(1, 5)))
        parts = path.split("/")
        above = ["/".join(parts[:count]) for count in range(len(parts))]
        assert chosen.takes(path) == any(_fits(pattern.split("/"), parts[:count]) for count in range(1, len(parts) + 1))
        if chosen.takes(path):
            assert all(chosen.enters(directory) for directory in above), (pattern, path)
            assert any(f"{path}/".startswith(f"{root}/" if root else "") for root in chosen.roots)


def _fits(pattern: list[str], parts: list[str]) -> bool:
    if not pattern:
        return not parts
    if pattern[0] == "**":
        if len(pattern) == 1:
            return bool(parts)
        return any(_fits(pattern[1:], parts[skipped:]) for skipped in range(len(parts) + 1))
    return bool(parts) and fnmatchcase(parts[0], pattern[0]) and _fits(pattern[1:], parts[1:])
