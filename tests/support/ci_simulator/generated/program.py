"""The command that every generated step runs: a pure function of what its process can read."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

#: Versions of a source file. A `bad` one fails every step that reads it. A `flawed` one builds, but taints the outputs
#: and artifacts, which then fail a later step with `--verify`. A `sloppy` one fails only in strict mode.
VERSIONS = ("good", "good with a comment", "better", "best", "sloppy", "flawed", "bad")
#: The simulated clock stays in this year. Runs for the present have a date in another year, which the program ignores.
YEAR = 2020
DATE, MODE, MATRIX = "PISTAGE_SCHEDULE_DATE", "PISTAGE_PARAM_MODE", "PISTAGE_MATRIX_N"
_TAINT = "flawed-"


@dataclass(frozen=True)
class StepInputs:
    """Everything that one step reads. `artifacts` are by directory."""

    script: str
    image: str
    variables: tuple[tuple[str, str], ...]
    files: tuple[tuple[str, str], ...]
    artifacts: tuple[tuple[str, str], ...]
    pull: str = ""
    cache_key: str = field(default="", compare=False)  # a cache never changes a result

    @property
    def passes(self) -> bool:
        words, variables, texts = self.script.split(), dict(self.variables), [text for _, text in self.files]
        return not (
            words[0] == "false"
            or "bad" in texts
            or ("sloppy" in texts and variables.get(MODE) == "strict")
            or ("--verify" in words and self.receives_taint)
            or variables.get(DATE, "").endswith("7")
        )

    @property
    def receives_taint(self) -> bool:
        return any(value.startswith(_TAINT) for _, value in (*self.variables, *self.artifacts))


def read_inputs(
    script: str, env: Mapping[str, str], checkout: Mapping[str, str], artifacts: Mapping[str, str], *, image: str
) -> StepInputs:
    """Select what a script reads. Its arguments name directories, and its options name further variables."""
    words = script.split()
    words += [f"job{env.get(MATRIX)}"] * ("--own" in words)
    names = ["FLAG", "STAMP", "DAY", MATRIX, *[DATE] * ("--dated" in words), *[MODE] * ("--mode" in words)]
    variables = {name: env[name] for name in names if env.get(name)}
    variables = {name: text for name, text in variables.items() if name not in {"DAY", DATE} or f"{YEAR}-" in text}
    files = sorted((path, text) for path, text in checkout.items() if path.partition("/")[0] in words)
    return StepInputs(script, image, tuple(variables.items()), tuple(files), tuple(sorted(artifacts.items())))


def build(steps: Sequence[StepInputs]) -> str:
    """Return the artifact of a job that ran these steps. Comments in source files do not change it."""
    sources = [(path, text.removesuffix(" with a comment")) for step in steps for path, text in step.files]
    whole = [(step.script, step.image, step.variables, step.artifacts) for step in steps], sources
    is_tainted = "flawed" in _texts_of(steps) or any(step.receives_taint for step in steps)
    return (_TAINT if is_tainted else "clean-") + hashlib.sha256(repr(whole).encode()).hexdigest()[:12]


def outputs_of(steps: Sequence[StepInputs]) -> dict[str, object]:
    """Return the outputs of a job that ran these steps."""
    texts = _texts_of(steps)
    shards = ["1", "2"] if "better" in texts else ["1"]
    return {"stamp": build(steps), "found": "no" if "best" in texts else "yes", "shards": shards}


def _texts_of(steps: Iterable[StepInputs]) -> set[str]:
    return {text for step in steps for _, text in step.files}
