"""Wraps a step's `run` in a /bin/sh script for the keys `shell` and `compat`, the same way on every runtime."""

from __future__ import annotations

import re
import shlex
from typing import Final

from pistage.agent.shell_programs import load_shell_program
from pistage.core.plans.plan import Compat, Step

# The inner shell receives signals too. The wrapper outlives it, so that the inner shell's traps can finish.
_BEGIN: Final = """\
pistage_files=$(mktemp -d)
trap 'rm -rf "$pistage_files"' EXIT
trap : INT TERM
"""
_BEFORE_GITHUB: Final = load_shell_program("attempt/github_before.sh")
_AFTER_GITHUB: Final = load_shell_program("attempt/github_after.sh")
_BEFORE: Final = {Compat.GITHUB: _BEFORE_GITHUB, Compat.GITLAB: 'export CI_PROJECT_DIR="$pistage_workspace"\n'}
#: GitHub and GitLab both use bash if the image has it, with these options.
_OPTIONS_OF_BASH: Final = {Compat.GITHUB: "-e", Compat.GITLAB: "-eo pipefail"}


def script_of(step: Step) -> str | None:
    """Return the `/bin/sh -e` script for the step's `run`, wrapped if the step sets `shell` or `compat`."""
    if step.script is None or not (step.shell or step.compat):
        return step.script
    end = "END" + "_" * (1 + max(map(len, re.findall(r"END(_*)", step.script)), default=0))
    script = f"{_BEGIN}cat >\"$pistage_files/script\" <<'{end}'\n{step.script}\n{end}\n"
    shell = shlex.join(step.shell)
    if step.compat is not None:
        # The `host` runtime has its workspace at another path.
        below = step.workdir.rstrip("/").removeprefix("/workspace")
        is_inside = f"{step.workdir}/".startswith("/workspace/")
        script += (
            f"pistage_workspace=${{PWD%{shlex.quote(below)}}}\n" if is_inside else "pistage_workspace=/workspace\n"
        )
        script += _BEFORE[step.compat]
        shell = shell or f"$(command -v bash >/dev/null && echo bash {_OPTIONS_OF_BASH[step.compat]} || echo sh -e)"
    script += f'pistage_code=0\n{shell} "$pistage_files/script" || pistage_code=$?\n'
    return f'{script}{_AFTER_GITHUB if step.compat is Compat.GITHUB else ""}exit "$pistage_code"\n'
