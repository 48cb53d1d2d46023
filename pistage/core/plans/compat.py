"""The keys `shell` and `compat`: custom shells, and emulation of GitHub Actions and GitLab CI variables.

Both are implemented as a /bin/sh wrapper around the step's `run`, so they behave the same on every runtime.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Set
from typing import Final

from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.git_variables import as_variable
from pistage.core.plans.plan import Compat, Step

#: The GitHub and GitLab names of each event. A local run counts as a push.
EVENTS: Final[Mapping[str, tuple[str, str]]] = {
    "push": ("push", "push"),
    "tag": ("push", "push"),
    "local": ("push", "push"),
    "pull_request": ("pull_request", "merge_request_event"),
    "schedule": ("schedule", "schedule"),
    "manual": ("workflow_dispatch", "web"),
}
#: The variable for the user who started this run. In a retry it differs from GITHUB_ACTOR, and the leader sets it.
TRIGGERING_ACTOR: Final = "GITHUB_TRIGGERING_ACTOR"
# The inner shell receives signals too. The wrapper outlives it, so that the inner shell's traps can finish.
_BEGIN: Final = """\
pistage_files=$(mktemp -d)
trap 'rm -rf "$pistage_files"' EXIT
trap : INT TERM
"""
# GitHub's runners have sudo and a non-interactive apt. Official images run as root and have neither.
_BEFORE_GITHUB: Final = r"""
export GITHUB_WORKSPACE="$pistage_workspace" RUNNER_TEMP="${TMPDIR:-/tmp}" GITHUB_STEP_SUMMARY="$PISTAGE_SUMMARY"
export GITHUB_ENV="$pistage_files/env" GITHUB_OUTPUT="$pistage_files/output" GITHUB_PATH="$pistage_files/path"
case $(uname -m) in aarch64) export RUNNER_ARCH=ARM64 ;; *) export RUNNER_ARCH=X64 ;; esac
touch "$GITHUB_ENV" "$GITHUB_OUTPUT" "$GITHUB_PATH" "$GITHUB_STEP_SUMMARY"
echo 'APT::Get::Assume-Yes "true";' >"$pistage_files/apt.conf"
export APT_CONFIG="${APT_CONFIG:-$pistage_files/apt.conf}" DEBIAN_FRONTEND="${DEBIAN_FRONTEND:-noninteractive}"
pistage_path=$PATH
if [ "$(id -u)" = 0 ] && ! command -v sudo >/dev/null; then
  mkdir "$pistage_files/bin"
  cat >"$pistage_files/bin/sudo" <<'END'
#!/bin/sh
while :; do case $1 in
  -E | -H | -n | --preserve-env*) shift ;;
  -*) echo "sudo $1: this step is root already, and its image has no sudo: install it" >&2; exit 1 ;;
  *) exec env "$@" ;;
esac; done
END
  chmod +x "$pistage_files/bin/sudo"
  PATH=$PATH:$pistage_files/bin
fi
"""
# $GITHUB_ENV and $GITHUB_OUTPUT contain NAME=VALUE lines, or NAME<<END followed by lines up to END. Whichever of `=`
# and `<<` comes first on the line decides.
_AFTER_GITHUB: Final = r"""
pistage_hand_on() (
  refuse() { echo "\$$1 $2" >&2; exit 1; }
  while IFS= read -r line || [ -n "$line" ]; do
    name=${line%%=*} value=${line#*=} block=${line%%<<*}
    if [ ${#block} -lt ${#name} ]; then
      name=$block end=${line#*<<} value= between=
      while IFS= read -r line || [ -n "$line" ] || refuse "$1" "has no line '$end' after $name"; do
        [ "$line" != "$end" ] || break
        value=$value$between$line between='
'
      done
    elif [ "$name" = "$line" ]; then
      [ -z "$line" ] && continue
      refuse "$1" "has a line that is neither NAME=VALUE nor NAME<<END"
    fi
    [ -z "$2" ] || name=$(printf %s "$2$name" | tr a-z A-Z | tr -c A-Z0-9 _)
    case $name in '' | *[!A-Za-z0-9_]*) refuse "$1" "has '$name', which cannot be the name of a variable" ;; esac
    printf '%s\n' "$value" >"$PISTAGE_ENV/$name"
  done
)
pistage_hand_on GITHUB_ENV '' <"$GITHUB_ENV"
[ -z "$GITHUB_ACTION" ] || pistage_hand_on GITHUB_OUTPUT "STEPS_${GITHUB_ACTION}_" <"$GITHUB_OUTPUT"
if [ -s "$GITHUB_PATH" ]; then
  [ ! -e "$PISTAGE_ENV/PATH" ] || pistage_path=$(cat "$PISTAGE_ENV/PATH")
  while IFS= read -r pistage_line || [ -n "$pistage_line" ]; do
    pistage_path=${pistage_line:+$pistage_line:}$pistage_path
  done <"$GITHUB_PATH"
  printf '%s\n' "$pistage_path" >"$PISTAGE_ENV/PATH"
fi
"""
_BEFORE: Final = {Compat.GITHUB: _BEFORE_GITHUB, Compat.GITLAB: 'export CI_PROJECT_DIR="$pistage_workspace"\n'}
#: The variables that have the same value in every run of a task.
_CONSTANT: Final = frozenset({"CI", "GITHUB_ACTIONS", "GITHUB_JOB", "RUNNER_OS", "CI_JOB_NAME", "GITLAB_CI"})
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


def compat_variables(compat: Compat, git: GitFacts | None, own: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that GitHub Actions or GitLab CI would set, for a step that emulates it.

    `compat` selects the CI system. The values come from the Git context and from `own`, the run's PISTAGE_ variables.
    """
    facts = git or GitFacts(repository="", event=GitEvent.LOCAL, commit="")
    made = (_of_github if compat is Compat.GITHUB else _of_gitlab)(facts, own)
    return {"CI": "true"} | {name: as_variable(value) for name, value in made.items() if value is not None}


def is_set_by(compat: Compat, name: str) -> bool:
    """Return whether Pistage provides the variable `name` when it emulates GitHub Actions or GitLab CI.

    `compat` selects the emulated system. A variable counts even if that system sets it only in some runs. The importers
    use the result to find scripts that read a variable which would be missing.
    """
    return name in compat_names(compat) or (name.isupper() and f" {name}=" in _BEFORE[compat])


def is_fact_of_run(compat: Compat, name: str) -> bool:
    """Return whether `name` is an emulated GitHub Actions or GitLab CI variable that varies between runs.

    Such a variable describes the run or its commit. `compat` selects the emulated CI system.
    """
    return name not in _CONSTANT and name in compat_names(compat)


def compat_names(compat: Compat) -> Set[str]:
    """Return the names of all variables that `compat_variables` may set."""
    facts = GitFacts(repository="", event=GitEvent.LOCAL, commit="")
    return {"CI", *(_of_github if compat is Compat.GITHUB else _of_gitlab)(facts, {})}


def output_variable_of(step_id: str, name: str) -> str:
    """Return the name of the environment variable that passes a step's GitHub Actions output to later steps.

    For example, if the step `build` writes `tag` to $GITHUB_OUTPUT, the variable is STEPS_BUILD_TAG. The writing step
    gets its `step_id` from the variable GITHUB_ACTION.
    """
    return re.sub("[^A-Z0-9]", "_", f"STEPS_{step_id}_{name}".upper())


def _of_github(git: GitFacts, own: Mapping[str, str]) -> dict[str, str | None]:
    pull = git.pull_request if git.is_of_pull_request else None
    return {
        "GITHUB_ACTIONS": "true",
        "GITHUB_ACTOR": git.sender,
        "GITHUB_BASE_REF": pull.base if pull else "",
        "GITHUB_EVENT_NAME": EVENTS[GitEvent.PULL_REQUEST if pull else git.event][0],
        "GITHUB_HEAD_REF": pull.branch if pull else "",
        "GITHUB_JOB": own.get("PISTAGE_TASK", "").partition(":")[0],
        "GITHUB_REF": f"{pull.ref}/merge" if pull else git.ref,
        "GITHUB_REF_NAME": f"{pull.number}/merge" if pull else git.tag or git.branch,
        "GITHUB_REF_TYPE": "tag" if git.tag else "branch",
        "GITHUB_REPOSITORY": git.repository,
        "GITHUB_REPOSITORY_OWNER": git.repository.partition("/")[0],
        "GITHUB_RUN_ATTEMPT": own.get("PISTAGE_ATTEMPT"),
        "GITHUB_RUN_ID": own.get("PISTAGE_RUN_NUMBER"),
        "GITHUB_RUN_NUMBER": own.get("PISTAGE_RUN_NUMBER"),
        "GITHUB_SHA": git.commit,
        TRIGGERING_ACTOR: git.sender,
        "GITHUB_WORKFLOW": own.get("PISTAGE_RUN_NAME", "").removeprefix(f"{git.repository}/"),
        "RUNNER_OS": "Linux",
    }


def _of_gitlab(git: GitFacts, own: Mapping[str, str]) -> dict[str, str | None]:
    pull = git.pull_request if git.is_of_pull_request else None
    ref = pull.branch if pull else git.tag or git.branch
    return {
        "CI_COMMIT_BRANCH": git.branch or None,
        "CI_COMMIT_MESSAGE": git.message,
        "CI_COMMIT_REF_NAME": ref,
        "CI_COMMIT_REF_SLUG": re.sub("[^a-z0-9]", "-", ref.lower())[:63].strip("-"),
        "CI_COMMIT_SHA": git.commit,
        "CI_COMMIT_SHORT_SHA": git.commit[:8],
        "CI_COMMIT_TAG": git.tag or None,
        "CI_COMMIT_TITLE": git.message.partition("\n")[0],
        "CI_DEFAULT_BRANCH": git.default_branch,
        "CI_JOB_NAME": own.get("PISTAGE_TASK"),
        "CI_JOB_URL": own.get("PISTAGE_RUN_URL"),
        "CI_MERGE_REQUEST_IID": str(pull.number) if pull else None,
        "CI_MERGE_REQUEST_SOURCE_BRANCH_NAME": pull.branch if pull else None,
        "CI_MERGE_REQUEST_TARGET_BRANCH_NAME": pull.base if pull else None,
        "CI_MERGE_REQUEST_TITLE": pull.title if pull else None,
        "CI_PIPELINE_ID": own.get("PISTAGE_RUN_NUMBER"),
        "CI_PIPELINE_IID": own.get("PISTAGE_RUN_NUMBER"),
        "CI_PIPELINE_SOURCE": EVENTS[GitEvent.PULL_REQUEST if pull else git.event][1],
        "CI_PIPELINE_URL": own.get("PISTAGE_RUN_URL"),
        "CI_PROJECT_NAME": git.repository.rpartition("/")[2],
        "CI_PROJECT_NAMESPACE": git.repository.rpartition("/")[0],
        "CI_PROJECT_PATH": git.repository,
        "CI_PROJECT_URL": git.url,
        "GITLAB_CI": "true",
        "GITLAB_USER_LOGIN": git.sender,
    }
