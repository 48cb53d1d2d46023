"""Records the versions of the tools and languages that a GitHub job sets up.

A job gets its `tools` from conda-forge, and its `toolchains` are the official images of languages. `set_up` names those
of either kind that an action has set up explicitly.

Versions are mappings from the number of a matrix job to its version, such as `{0: "3.12", 1: "3.13"}`. The version "*"
means any.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from pistage.importers.conversion import NotConvertedError
from pistage.importers.github.drafts import ActionStep
from pistage.importers.github.versions import series_of

#: Versions are shortened, because conda-forge skips some releases. Most tools keep major.minor. These keep the major.
_MAJOR_ONLY: Final = frozenset({"node", "java", "gradle", "goreleaser", "helm", "deno"})


def take_program(step: ActionStep, name: str, key: str = "version") -> None:
    """Add the tool `name`, in the version that the input `key` names."""
    take_tool(step, name, step.scope.texts(step.source(key)))


def take_tool(step: ActionStep, name: str, versions: Mapping[int, str]) -> None:
    """Add a tool with shortened versions, such as 3.12 for 3.12.1, unless that gives two matrix jobs the same one."""
    depth = 1 if name in _MAJOR_ONLY else 2
    short = {job: series_of(name, one.strip(), depth) for job, one in versions.items()}
    exact = {job: series_of(name, one.strip(), depth=3) for job, one in versions.items()}  # major.minor.patch
    stay_distinct = len(set(short.values())) == len(set(exact.values()))
    record_version(step, name, short if stay_distinct else exact)


def record_version(step: ActionStep, name: str, chosen: Mapping[int, str], *, is_image: bool = False) -> None:
    """Record the version of a tool, or the official image of a language, for each matrix job of the step."""
    job = step.job
    if name not in job.set_up:
        job.tools.pop(name, None)  # an earlier action needed any version
    job.set_up.add(name)
    recorded = (job.toolchains if is_image else job.tools).setdefault(name, {})
    if any(number in recorded and recorded[number] != one for number, one in chosen.items()):
        raise NotConvertedError(f"this job already has another version of {name}: write a task for each version")
    recorded.update(chosen)
    always = "" if step.is_certain and step.state != "failure" else ", whatever the condition"
    source = "the image" if is_image else "conda-forge, as the newest release that matches"
    step.say(f"all steps get {name} from {source} {', '.join(dict.fromkeys(chosen.values()))}{always}")
