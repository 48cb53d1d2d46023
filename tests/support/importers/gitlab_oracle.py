"""Generates GitLab CI files, and asks both `gitlab-ci-local` and Pistage's planner which of their jobs run.

`gitlab-ci-local` evaluates `rules`, but neither `only` nor `workflow`. An extra job with the workflow's rules stands in
for the latter.
"""

import json
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from pistage.core.plans.git import GitEvent
from pistage.core.repositories.commits import PushedChanges
from pistage.value import replace
from tests.support.core.definition.commits import a_commit, of_pull_request, of_tag, plan_at
from tests.support.importers.imports import converted

FILES = ("README.md", "VERSION", "src/a.py", "src/deep/b.py", "docs/x/y.md", "db/1.sql")
PATTERNS = ("VERSION", "*.md", "**/*.md", "src/*", "src/**/*", "src/*.py", "{db,docs}/**/*", "src", "$DIR/*.{sql,py}")
TESTS = (
    "$CI_COMMIT_TAG",
    "$CI_COMMIT_BRANCH",
    "$CI_COMMIT_TAG == null",
    "$CI_COMMIT_TAG != ''",
    "$CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH",
    "$CI_COMMIT_BRANCH != 'main'",
    "$CI_COMMIT_REF_NAME =~ /^(main|release)/",
    "$CI_COMMIT_REF_NAME !~ /^RELEASE-[0-9]+$/i",
    "$CI_COMMIT_TAG =~ /^v[0-9]+[.][0-9]+$/",
    "$CI_MERGE_REQUEST_IID",
    "$CI_MERGE_REQUEST_TARGET_BRANCH_NAME == 'main'",
    *(f'$CI_PIPELINE_SOURCE == "{name}"' for name in ("push", "merge_request_event", "schedule", "web", "trigger")),
    "$CI_PIPELINE_SOURCE != 'push'",
    "$TARGET == 'staging'",
    "$TARGET != 'none'",
    "$MODE == 'fast'",
    "$MODE != null",
)
#: How each job runs: its `when`, and whether it may fail.
Verdicts = dict[str, tuple[str, bool]]


class GitLabEvent(NamedTuple):
    """An event as Pistage's `facts` and as GitLab's `variables`. `changed` is None if GitLab does not compare files."""

    facts: Mapping[str, Any]
    variables: Mapping[str, str]
    changed: tuple[str, ...] | None = None
    form: Mapping[str, str] | None = None


def generated_events(random: Random) -> list[GitLabEvent]:
    def of(source: str, ref: str, kind: str = "BRANCH") -> dict[str, str]:
        return {"CI_PIPELINE_SOURCE": source, "CI_COMMIT_REF_NAME": ref} | ({f"CI_COMMIT_{kind}": ref} if kind else {})

    branch, tag = random.choice(["release-12", "release-x", "topic"]), random.choice(["v1.20", "v1.2-rc"])
    merge = {"CI_MERGE_REQUEST_IID": "7", "CI_MERGE_REQUEST_TARGET_BRANCH_NAME": "main"}
    return [
        GitLabEvent({}, of("push", "main"), (random.choice(FILES),)),
        GitLabEvent({"branch": branch}, of("push", branch), ("src/deep/b.py",)),
        GitLabEvent(of_pull_request(), of("merge_request_event", "topic", "") | merge, tuple(random.sample(FILES, 2))),
        GitLabEvent(of_tag(tag), of("push", tag, "TAG")),
        GitLabEvent({"event": GitEvent.SCHEDULE}, of("schedule", "main")),
        GitLabEvent({"event": GitEvent.MANUAL}, of("web", "main"), form={"TARGET": "staging"}),
    ]


def generated_file(random: Random, jobs: int) -> dict[str, Any]:
    """Return a GitLab CI file as a mapping."""
    target = {"value": "none", "options": ["none", "staging"], "description": "Where to deploy"}
    file: dict[str, Any] = {"default": {"image": "i"}, "variables": {"TARGET": target, "MODE": "slow", "DIR": "db"}}
    denied = f"({_condition(random)}) && {random.choice(['$CI_COMMIT_TAG', '$CI_MERGE_REQUEST_IID'])}"
    file["workflow"] = {"rules": [{"if": denied, "when": "never"}, {"when": "always"}]}
    for number in range(jobs):
        job = {"script": ["x"], "needs": [], "rules": [_rule(random) for _ in range(random.randint(1, 3))]}
        job |= random.choice([{}, {}, {"when": "manual"}, {"allow_failure": True}])
        job |= random.choice([{}, {}, {"variables": {"MODE": "fast"}}, {"variables": {"TARGET": "staging"}}])
        is_extended = random.random() < 0.3
        file |= {f".j{number}": job, f"j{number}": {"extends": f".j{number}"}} if is_extended else {f"j{number}": job}
    return file | {f"p{at}": {"script": ["x"], "rules": [{"changes": [one]}]} for at, one in enumerate(PATTERNS)}


def _condition(random: Random) -> str:
    a, b, c = random.sample(TESTS, 3)
    return random.choice([a, a, f"{a} && {b}", f"{a} || {b} && {c}", f"({a} || {b}) && {c}"])


def _rule(random: Random) -> dict[str, Any]:
    rule: dict[str, Any] = {"if": _condition(random)} if random.random() < 0.8 else {"when": "on_success"}
    rule |= random.choice([{}, {}, {}, {"when": "never"}, {"when": "manual"}, {"allow_failure": True}])
    return rule | ({"changes": random.sample(PATTERNS, random.randint(1, 2))} if random.random() < 0.25 else {})


def verdicts_of_oracle(program: str, file: Mapping[str, Any], event: GitLabEvent, top: Path) -> Verdicts:
    """Run `gitlab-ci-local --list-json` in a new repository at `top`. It has no remote, so nothing is fetched."""
    top.mkdir()
    environ = {"PATH": os.environ["PATH"], "HOME": str(top)}
    probe = {"probe": {"script": ["x"], "rules": file["workflow"]["rules"]}}
    (top / ".gitlab-ci.yml").write_text(json.dumps({**file, **probe}, indent=1))
    script = "git init -qb main; git add .; git -c user.name=a -c user.email=a@example.org commit -qm a"
    script += "; git update-ref refs/remotes/origin/main HEAD"
    script += "".join(f"; mkdir -p {Path(one).parent}; echo >{one}; git add {one}" for one in event.changed or ())
    subprocess.run(["sh", "-ec", script], cwd=top, env=environ, check=True)
    words = [program, "--list-json", f"--evaluate-rule-changes={str(event.changed is not None).lower()}"]
    words += ["--json-schema-validation=false", "--unset-variable=CI_COMMIT_BRANCH"]
    words += (f"--variable={name}={value}" for name, value in {**event.variables, **(event.form or {})}.items())
    done = subprocess.run(words, cwd=top, env=environ, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stderr
    jobs = json.loads(done.stdout[done.stdout.index("[\n") :])  # a warning about the variables comes first
    found = {one["name"]: (one["when"], one["allow_failure"]) for one in jobs if one["when"] != "never"}
    return found if found.pop("probe", None) else {}


def verdicts_of_planner(file: Mapping[str, Any], event: GitLabEvent) -> tuple[Verdicts, set[str]]:
    """Import `file` and plan it. Return the verdicts, and the jobs that have a `todo` instead."""
    commit = a_commit(converted(json.dumps(file)).text, default_branch="main", **event.facts)
    plan = plan_at(replace(commit, pushed=PushedChanges(paths=event.changed)), parameters=event.form)
    left = {task.name for task in plan.tasks if task.refusal.startswith("todo")}
    running = [task for task in plan.tasks if task.skip_reason is None and task.name not in left]
    found = {task.name.split()[0]: ("manual" if task.approval else "on_success", task.may_fail) for task in running}
    names = [task.name.split()[0] for task in running]
    found |= {name: ("twice", False) for name in names if names.count(name) > 1}
    return found, left
