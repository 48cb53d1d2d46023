"""The realistic pipeline: 30 tasks of 5 steps, with 6 MB of logs, 5,000 tests, 6 artifacts of 200 KB and a cache.

Every step prints different text, every report has different durations, and every artifact has different bytes. A run
therefore compresses no better than a real one. The steps need only a shell and awk, and take almost no time.
"""

from __future__ import annotations

from typing import Any

TASKS = 30

_AWK = "awk -v seed=$(od -An -N3 -tu4 /dev/urandom | tr -d ' ') 'BEGIN { srand(seed); %s }'"
_PRINT = _AWK % (
    "for (n = 400 + int(rand() * 400); n > 0; n--) "
    'printf "%7.3fs compiled packages/p%d/src/unit_%d.ts to chunk %x\\n", '
    "rand() * 90, rand() * 200, rand() * 5000, rand() * 2^31"
)
_REPORT = _AWK % (
    'print "<testsuite>"; for (n = 0; n < 250; n++) '
    'printf "<testcase classname=\\"orders.suite_%d\\" name=\\"accepts_input_%d\\" time=\\"%.3f\\"/>\\n", '
    'n / 15, n, rand() * 3; print "</testsuite>"'
)
_BUILD = "mkdir -p dist && head -c 200000 /dev/urandom >dist/bundle"
_INSTALL = "mkdir -p modules && touch modules/installed"


def realistic_pipeline() -> dict[str, Any]:
    """Return the pipeline, without a trigger."""
    tasks: dict[str, Any] = {name: {"steps": _steps()} for name in ("format", "lint", "audit")}
    tasks["build"] = {"steps": _steps(_BUILD), "artifacts": {"app": "dist/"}}
    tasks["build"]["steps"][1] |= {"run": f"{_PRINT}\n{_INSTALL}", "cache": {"paths": ["modules"], "key": "modules"}}
    tasks["test"] = {
        "needs": "build",
        "matrix": {"database": ["postgres", "mysql", "sqlite", "mariadb"], "shard": [1, 2, 3, 4, 5]},
        "files": {"app/": "build.app"},
        "steps": _steps(f"{_REPORT} >results.xml"),
        "reports": {"junit": "results.xml"},
    }
    tasks["package"] = {
        "needs": "test",
        "matrix": {"platform": ["linux", "macos", "windows", "android", "ios"]},
        "steps": _steps(_BUILD),
        "artifacts": {"installer": "dist/"},
    }
    tasks["release"] = {"needs": ["format", "lint", "audit", "package"], "steps": _steps()}
    return {"name": "CI", "env": {"LANG": "C.UTF-8", "BUILD_TYPE": "release"}, "tasks": tasks}


def _steps(last_command: str = "") -> list[dict[str, Any]]:
    steps = [{"name": name, "run": _PRINT} for name in ("Set up", "Install", "Generate", "Run", "Collect")]
    steps[-1]["run"] += f"\n{last_command}"
    return steps
