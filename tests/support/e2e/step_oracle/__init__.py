"""An oracle outside Pistage: runs the same scripts as steps, and after a plain `git clone` with `docker run`.

Each script prints lines of the form `probe NAME: ANSWER`. The two sides must give the same answers, except for those
that the reference lists. Set PISTAGE_TEST_EXECUTABLE to examine another program, such as an earlier release.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.support.agent.runtimes.oci import oci_settings

#: The answers of one side, by place and probe.
Answers = dict[tuple[str, str], str]
#: A probe, with the answers of `docker run` and of the step.
Difference = tuple[str, str, str]

IMAGE: Final = "python:3.12-slim"
_HERE: Final = Path(__file__).parent
_REFERENCE: Final = _HERE.parents[3] / "docs" / "reference" / "pipelines.md"
_PROCESS: Final = (_HERE / "process.sh").read_text()
_FILES: Final = (_HERE / "files.sh").read_text()
_BUILD: Final = (_HERE / "build.sh").read_text()
_CACHE: Final = {"paths": ["cached"], "key": "oracle"}
_SOURCES: Final = {
    "configure": "#!/bin/sh\n",
    "configure.ac": "AC_INIT\n",
    "eu/nginx/app.conf": "region=eu\n",
    "us/nginx/app.conf": "region=us\n",
}
_EARLIER_RUN: Final = {"run": f"tree=cached\n{_BUILD}", "cache": _CACHE}
#: The tasks that probe are the places. The docker runtime starts the script of each in another way.
_TASKS: Final = {
    "build": {"run": f"tree=dist\n{_BUILD}", "artifacts": {"dist": "dist"}},
    "shared": {
        "needs": "build",
        "files": ["build.dist"],
        "steps": [{"run": _FILES, "cache": _CACHE}, {"run": _PROCESS}],
    },
    "alone": {"checkout": False, "run": _PROCESS},
    "user": {"checkout": False, "user": "user", "run": _PROCESS},
}
_PLACES: Final = ("shared", "alone", "user")
_OPEN_FILES: Final = "--ulimit=nofile=1024:4096"  # the soft limit of Docker 29, whichever engine runs the test
#: Starts a program as `nohup`, a background job or a strict service would. No step may inherit any of it.
_UNUSUAL_PARENT: Final = ("sh", "-c", 'trap "" HUP INT QUIT USR1; umask 077; ulimit -Sn 1024; exec "$@"', "sh")
_TIMEOUT_S: Final = 600


def differences_between(plain: Answers, steps: Answers) -> set[Difference]:
    """Return the probes whose answers differ in any place. A probe that did not run on one side differs too."""
    compared = ((key[1], plain.get(key, "(none)"), steps.get(key, "(none)")) for key in plain | steps)
    return {(probe, expected, found) for probe, expected, found in compared if expected != found}


def intended_differences(runtime: str) -> set[Difference]:
    """Return the rows of the reference's table that apply to a runtime."""
    section = _REFERENCE.read_text().partition("## Differences from `docker run`")[2].partition("\n## ")[0]
    rows = [line.split("|")[1:5] for line in section.splitlines() if line.startswith("|")]
    cells = [[cell.strip().strip("`") for cell in row] for row in rows[2:]]
    return {(probe, plain, step) for probe, plain, step, runtimes in cells if runtimes in {"both", runtime}}


def answers_of_docker_run(home: Path, engine: str) -> Answers:
    """Run the scripts as a developer does: in a fresh clone, which has the build directory of an earlier commit."""
    workspace = home / "clone"

    def run(script: str, *options: str) -> str:
        (home / "script").write_text(script)
        (home / "script").chmod(0o644)
        mounts = (f"--volume={workspace}:/workspace", f"--volume={home / 'script'}:/script:ro", "--workdir=/workspace")
        start = ("docker", "-H", engine, "run", "--rm", "--init", "--pull=never", _OPEN_FILES, *mounts, *options)
        return _output_of(*start, IMAGE, "/bin/sh", "-e", "/script", cwd=home)

    workspace.mkdir()
    run(f"tree=cached\n{_BUILD}")
    (workspace / "cached").rename(home / "cached")
    _clone(_a_repository(home), workspace)
    (home / "cached").rename(workspace / "cached")
    files = run(f"(tree=dist\n{_BUILD})\n{_FILES}")
    as_root = run(_PROCESS)
    as_user = run(_PROCESS, "--user=user")
    return _answers_in({"shared": files + as_root, "alone": as_root, "user": as_user})


def answers_of_steps(home: Path, engine: str, runtime: str) -> Answers:
    """Run the scripts as steps of a local run, after an earlier run has saved the cache."""
    executable = os.environ.get("PISTAGE_TEST_EXECUTABLE")
    program = (executable,) if executable else (sys.executable, "-m", "pistage")
    env = {"PATH": os.environ["PATH"], "HOME": str(home), "DOCKER_HOST": engine, "PISTAGE_PULL": "never"}
    if runtime == "oci":
        settings = oci_settings(IMAGE)
        env["PISTAGE_OCI_OUTBOUND"] = "false"
        env["PISTAGE_IMAGES_DIR"] = str(settings["images_dir"])
        env["PISTAGE_IMAGE_ARCHIVES"] = ",".join(map(str, settings["image_archives"]))
    repository = _a_repository(home)
    (pipeline := repository / ".pistage" / "ci.yaml").parent.mkdir()
    for tasks in ({"earlier": _EARLIER_RUN}, _TASKS):
        pipeline.write_text(json.dumps({"name": "CI", "on": "push", "image": IMAGE, "retry": 0, "tasks": tasks}))
        output = _output_of(*_UNUSUAL_PARENT, *program, "run", "--runtime", runtime, cwd=repository, env=env)
    lines = output.splitlines()
    return _answers_in({place: "\n".join(line for line in lines if line.startswith(place)) for place in _PLACES})


def _a_repository(home: Path) -> Path:
    repository = home / "src"
    for name, text in _SOURCES.items():
        (repository / name).parent.mkdir(parents=True, exist_ok=True)
        (repository / name).write_text(text)
    (repository / "configure").chmod(0o755)
    (repository / "current").symlink_to("eu")
    (repository / "dangling").symlink_to("../outside")
    author = ("-c", "user.name=x", "-c", "user.email=x@example.org")
    for words in (("init", "-qb", "main"), ("add", "."), (*author, "commit", "-qm", "Begin")):
        _output_of("git", *words, cwd=repository)
    return repository


def _clone(repository: Path, target: Path) -> None:
    """Clone as onto a slow disk. Otherwise, chance decides which files are written within one tick of the clock."""
    (attributes := target.with_name("attributes")).write_text("* filter=slow\n")
    slowly = ("-c", f"core.attributesFile={attributes}", "-c", "filter.slow.smudge=sleep 0.02; cat")
    _output_of("git", *slowly, "clone", "-q", str(repository), str(target), cwd=repository)


def _answers_in(outputs: Mapping[str, str]) -> Answers:
    return {
        (place, name): answer.strip()
        for place, output in outputs.items()
        for name, answer in re.findall(r"\bprobe ([^:\n]+):(.*)", output)
    }


def _output_of(*words: str, cwd: Path, env: Mapping[str, str] | None = None) -> str:
    done = subprocess.run(
        words, cwd=cwd, env=env, umask=0o022, capture_output=True, text=True, timeout=_TIMEOUT_S, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
