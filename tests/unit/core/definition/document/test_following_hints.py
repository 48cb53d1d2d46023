"""Tests of the hints about another CI tool's syntax: following a hint must give the pipeline that the author meant.

Each case writes a key as a user of the other tool would, takes the replacement from the hint, and checks the plan.
"""

import re
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from pistage.core.definition import ActionText, build_plan, lint_pipeline
from pistage.core.definition.document import foreign_expressions, foreign_hints, unknown_keys
from pistage.core.definition.document.foreign_expressions import translated
from pistage.core.definition.repository.filters import NameFilter
from pistage.errors import PistageError
from pistage.predefined import predefined_actions
from tests.support.core.definition.commits import a_commit, of_pull_request, of_tag

ACTIONS = {**predefined_actions(), "NAME": "name: NAME\nrun: called\n"}
FILES = {"build.yaml": "name: Build\nrun: called\n"}
#: A file with a slot at each level. `%` is replaced by the entry under test.
HEAD = "name: CI\nimage: alpine\nx-shared: &NAME {env: {SHARED: x}}\n"
SLOTS = {
    "file": "%\ntasks: {t: {run: x}}",
    "task": "tasks:\n  build: {artifacts: {dist: dist}, run: make}\n  t:\n    %\n    steps: [{run: x}]",
    "later": "tasks:\n check: {outputs: [go], run: x}\n build: {artifacts: {dist: d}, run: x}\n"
    " t:\n  needs: [check, build]\n  %\n  run: x",
    "step": "tasks:\n  t:\n  - run: first\n  - run: x\n    %",
    "command": "tasks:\n  t:\n  - run: first\n  - %",
    "alone": "%",
    "schedule": "run: x\nschedule:\n  cron: '0 3 * * *'\n  %",
    "after": "run: x\nafter:\n  pipeline: shop/prices/Build\n  %",
    "approve": "tasks:\n t:\n  run: x\n  approve:\n   timeout: 1h\n   %",
    "checkout": "run: x\ncheckout:\n  %",
    "concurrency": "run: x\nconcurrency:\n  group: g\n  %",
    "retry": "tasks:\n t:\n  steps: [{run: x}]\n  retry:\n   %",
    "resources": "run: x\nresources:\n  %",
    "artifact": "run: x\nartifacts:\n a:\n  paths: [a]\n  %",
    "cache": "run: x\ncache:\n  paths: [a]\n  key: k\n  %",
    "service": "run: x\nservices:\n db:\n  image: postgres\n  %",
    "on": "tasks:\n t:\n - run: x\n   on:\n    %",
}


def actions(name: str) -> ActionText | None:
    return ActionText(name=name, text=ACTIONS[name], version=1) if name in ACTIONS else None


def text_of(slot: str, entry: str) -> str:
    return HEAD + SLOTS[slot].replace("%", entry) + "\n"


def hints_for(text: str) -> str:
    """Return the messages and hints for a file, whether it is rejected or not."""
    try:
        found = [one.to_plain() for one in build_plan(text, actions=actions, commit=a_commit(text, FILES)).findings]
    except PistageError as error:
        found = error.details["findings"]
    return "\n".join(f"{one['message']} | {one['hint']}" for one in found)


class Fixed:
    """A file after following a hint, and the parts of its plan for a push to main."""

    def __init__(self, text: str, parameters: dict[str, str] | None = None, **facts: Any) -> None:
        self.text = text
        commit = None if "\nafter:" in text else a_commit(text, FILES, **facts)
        self.result = build_plan(text, actions=actions, commit=commit, parameters=parameters or {})
        assert not [one for one in self.result.findings if one.code in {"unknown-key", "misplaced-key"}]
        self.plan = self.result.plan
        self.task = next((one for one in self.plan.tasks if one.name == "t"), self.plan.tasks[-1])
        self.step = list(self.task.steps())[-1]
        self.image = self.task.context_of(self.step).image

    def runs(self, parameters: dict[str, str] | None = None, **facts: Any) -> bool:
        other = Fixed(self.text, parameters, **facts)
        return not (other.task.skip_reason or other.step.skip_reason)

    def runs_for(self, path: str) -> bool:
        return NameFilter(patterns=self.result.paths["t"]).takes_a_file_of([path])

    @property
    def lint(self) -> Any:
        return lint_pipeline(
            self.text, actions=actions, commit=None if "\nafter:" in self.text else a_commit(self.text)
        )

    @property
    def schedule(self) -> Any:
        (one,) = self.lint.schedules.values()
        return one


class Case(NamedTuple):
    """`keys` with `value` at `slot` get a hint that contains `fix`. Written at `to`, it gives `meaning`."""

    slot: str
    keys: str
    value: str
    fix: str
    meaning: Callable[[Fixed], object] | None = None  # None if the hint names no key to write
    to: str = ""
    written: str | None = None  # what the user writes, if the hint has placeholders or describes it in words


def only_on_main(f: Fixed) -> bool:
    return f.runs() and not f.runs(branch="topic")


def is_unchanged(f: Fixed) -> bool:
    return f.runs() and not (f.task.may_fail or f.step.may_fail or f.step.is_async or f.task.approval)


def label(f: Fixed) -> list[tuple[str, tuple[str, ...]]]:
    return [(one.key, one.values) for one in f.task.constraints]


def is_called(f: Fixed) -> bool:
    return f.step.script == "called"


def dimension(f: Fixed) -> tuple[str, int]:
    ((name, values),) = f.task.matrix.lists
    return name, values.count(",") + 1


MAIN = "when: .git.branch == 'main'"
CRON = "schedule: {cron: '30 2 * * *', "
DEFAULT = "remove it: that is the default"
# fmt: off
CASES = [
    Case("task", "if condition rules only branches filters run_if only_if branch", "[main]", MAIN, only_on_main),
    Case("task", "changes if_changed", "[src]", "paths: [src, '!**/*.md']",
         lambda f: f.runs_for("src/a.py") and not f.runs_for("docs/a.py")),
    Case("task", "only", "{changes: [web]}", "paths: [web/]", lambda f: f.runs_for("web/a") and not f.runs_for("a")),
    Case("task", "paths-ignore", "[docs]", "paths: ['**', '!docs/**']",
         lambda f: f.runs_for("README") and not f.runs_for("docs/a")),
    Case("step", "event", "tag", "when: .git.event == 'tag'", lambda f: f.runs(**of_tag("v1")) and not f.runs()),
    Case("task", "profiles", "[debug]", "when: .profile | default('') == 'debug'",
         lambda f: f.runs({"profile": "debug"}) and not f.runs()),
    Case("task", "precondition preconditions", "test -e a", "when: .needs.check.outputs.go == 'yes'",
         lambda f: ".needs.check.outputs.go" in str(f.task.late), "later"),
    Case("task", "unless except skip_if", "[main]", "when: .git.branch != 'main'",
         lambda f: f.runs(branch="topic") and not f.runs()),
    Case("task", "skip disabled", "true", "when: false", lambda f: not f.runs()),
    Case("task", "enabled", "false", "when: false", lambda f: not f.runs()),
    Case("task", "enabled", "true", DEFAULT, is_unchanged, written=""),
    Case("task", "skip allow_failure continue-on-error detach manual", "false", DEFAULT, is_unchanged, written=""),
    Case("task", "always finally on_exit after_script", "[x]", "when: always",
         lambda f: f.step.when == "always", "step"),
    Case("task", "on_failure on_error handler_on", "[x]", "when: failure", lambda f: f.step.when == "failure", "step"),
    Case("task", "trigger_rule", "all_done", "when: always", lambda f: f.task.when == "always", "later"),
    Case("task", "on_success", "[x]", "in a last step", lambda f: f.step.when == "success", "command", "run: x"),
    Case("task", "before_script install", "[x]", "in a first step"),
    Case("task", "depends_on depends deps dependencies requires runAfter waitFor upstream", "[build]", "needs: [build]",
         lambda f: f.task.needs == ("build",)),
    Case("task", "stage stages", "test", "needs: [build]", lambda f: f.task.needs == ("build",)),
    Case("task", "wait_for", "{file: /data/ready}", "run: until test -e FILE; do sleep 5; done",
         lambda f: f.step.script.startswith("until test -e") and not f.task.needs, "command"),
    Case("file", "depends_on run_after upstream", "[Build]", "after: Build",
         lambda f: f.lint.afters[0].pipeline == "Build"),
    Case("task", "trigger", "{project: b}", "after: Build", lambda f: f.lint.afters[0].pipeline == "Build", "file"),
    Case("task", "runs-on runner host node nodeSelector pool agents affinity tags labels", "[gpu]", "agent: gpu=true",
         lambda f: label(f) == [("gpu", ("true",))]),
    Case("file", "tags labels", "[gpu]", "agent: gpu=true", lambda f: label(f) == [("gpu", ("true",))]),
    Case("task", "os arch platform", "linux/arm64", "agent: arch=arm64", lambda f: label(f) == [("arch", ("arm64",))]),
    Case("task", "runs-on executor vmImage", "ubuntu-latest", "image: ubuntu:24.04",
         lambda f: f.image == "ubuntu:24.04" and not label(f)),
    Case("task", "tolerations", "[{key: gpu}]", "there is no equivalent"),
    Case("alone", "jobs pipelines", "{build: {run: x}}", "tasks: {build: […]}", lambda f: f.task.name == "build",
         written="tasks: {build: [{run: x}]}"),
    Case("file", "workflows", "{main: {}}", "needs: [build]", lambda f: f.task.needs == ("build",), "task"),
    Case("alone", "steps", "[{run: x}]", "tasks: {main: […]}", lambda f: f.step.script == "x",
         written="tasks: {main: [{run: x}]}"),
    Case("task", "extends", ".shared", "<<: *NAME", lambda f: f.step.env["SHARED"] == "x"),
    Case("file", "include", "[build.yaml]", "dep: ./build.yaml", is_called, "command"),
    Case("file", "orbs", "{node: circleci/node@5}", "orbs cannot be used"),
    Case("command", "uses template task taskRef", "NAME", "dep: NAME", is_called),
    Case("task", "dep", "NAME", "- dep: …", is_called, "command", "dep: NAME"),
    Case("task", "run", "make", "- run: …", lambda f: f.step.script == "make", "command", "run: make"),
    Case("task", "command", "[a]", "- command: …", lambda f: f.step.command == ("a",), "command", "command: [a]"),
    Case("task", "entrypoint", "[a]", "- entrypoint: …", lambda f: f.step.entrypoint == ("a",), "command",
         "entrypoint: [a]"),
    Case("command", "commands cmds cmd", "[a, b]", "run: with a command", lambda f: f.step.script.split() == ["a", "b"],
         written="run: [a, b]"),
    Case("command", "bash", "x", "shell: bash", lambda f: "bash" in f.step.shell[0], "step"),
    Case("file", "params parameters arguments", "{name: value}", "with: {name: value}",
         lambda f: "value" in str((f.step.parameters, f.task.parameters))),
    Case("task", "settings", "{a: b}", "write it in the step", lambda f: f.step.env["PLUGIN_A"] == "b", "command",
         "{image: plugins/s3, settings: {a: b}}"),
    Case("task", "environment variables vars", "{NAME: value}", "env: {NAME: value}",
         lambda f: f.step.env["NAME"] == "value"),
    *(Case("task", "environment", value, "deploys: production", lambda f: f.task.deploys == "production")
      for value in ("production", "{name: production, url: x}")),
    Case("task", "env_file dotenv", ".env", "run: set -a; . ./.env; make",
         lambda f: f.step.script == "set -a; . ./.env; make", "command"),
    Case("task", "container docker", "alpine", "image: alpine", lambda f: f.image == "alpine"),
    Case("step", "working-directory workingDir directory dir cwd", "web", "workdir: web",
         lambda f: f.step.workdir == "/workspace/web"),
    Case("task", "timeout-minutes timeout_in_minutes", "30", "timeout: 30m", lambda f: f.task.timeout_s == 1800),
    Case("task", "timeoutSec activeDeadlineSeconds", "30", "timeout: 30s", lambda f: f.task.timeout_s == 30),
    Case("task", "max_time execution_timeout", "10m", "timeout: 10m", lambda f: f.task.timeout_s == 600),
    Case("task", "retries retryStrategy restart", "2", "retry: 2", lambda f: f.task.retry.limits["failure"] == 2),
    Case("task", "attempts", "3", "retry: 2", lambda f: f.task.retry.limits["failure"] + 1 == 3),
    Case("task", "retry_delay", "1m", "retry: {limit: 2, backoff: {initial: 1m, factor: 1}}",
         lambda f: (f.task.retry.backoff.initial_s, f.task.retry.backoff.factor) == (60, 1)),
    Case("task", "cpu cpus resource_class", "2", "resources: {cpus: 2}", lambda f: f.task.resources.cpus_milli == 2000),
    Case("task", "memory mem_limit", "1g", "resources: {memory: 1g}", lambda f: f.task.resources.memory_bytes == 2**30),
    Case("task", "gpus", "1", "resources: {gpus: 1}", lambda f: f.task.resources.gpus == 1),
    *(Case(slot, "detach background", "true", "async: true", lambda f: f.step.is_async, "step")
      for slot in ("step", "task")),
    Case("file", "max_active_runs concurrency_limit", "1", "concurrency: 1", lambda f: f.plan.concurrency.limit == 1),
    Case("task", "resource_group concurrency_group lock mutex synchronization", "db", "concurrency: {group: db}",
         lambda f: (f.plan.concurrency.group, f.plan.concurrency.limit) == ("db", 1), "file"),
    Case("file", "concurrencyPolicy", "Forbid", CRON + "overlap: skip}", lambda f: f.schedule.overlap == "skip"),
    Case("file", "cron crontab schedules schedule_interval", "'30 2 * * *'", "schedule: '30 2 * * *'",
         lambda f: f.schedule.cron == "30 2 * * *"),
    Case("step", "repeatPolicy", "{repeat: true}", "there is no equivalent"),
    Case("task", "start_in", "10 minutes", "wait: 10m", lambda f: f.task.wait.duration_s == 600),
    Case("file", "start_date", "2026-01-01", "pistage schedule backfill"),
    Case("file", "timezone", "Europe/Berlin", CRON + "timezone: Europe/Berlin}",
         lambda f: f.schedule.timezone == "Europe/Berlin"),
    Case("file", "run_once", "true", CRON + "once: true}", lambda f: f.schedule.is_once),
    Case("file", "catchup", "true", CRON + "catch_up: all}", lambda f: f.schedule.catch_up == "all"),
    Case("file", "suspend paused", "true", CRON + "enabled: false}", lambda f: not f.schedule.is_enabled),
    Case("file", "depends_on_past", "true", "there is no equivalent"),
    Case("file", "start_node", "t", "pistage run FILE --from TASK"),
    Case("file", "trigger triggers events workflow", "[main]", "on: {push: main}",
         lambda f: "push" in f.lint.events.filters),
    Case("on", "push release", "main", "on: {push: main}",
         lambda f: "push" in f.lint.events.filters, "file"),
    Case("file", "manual", "true", "on: {manual: true}",
         lambda f: "manual" in f.lint.events.filters and not f.task.approval),
    Case("task", "continue-on-error continueOn allow_failure soft_fail failure", "true", "may_fail: true",
         lambda f: f.task.may_fail),
    Case("task", "allow_failure soft_fail", "{exit_codes: 3}", "run: make || test $? = 3",
         lambda f: f.step.script.endswith("= 3") and not f.task.may_fail, "command"),
    Case("task", "strategy", "{matrix: {}}", "matrix: {python: ['3.12', '3.13']}",
         lambda f: dimension(f) == ("python", 2)),
    Case("task", "parallelism parallel", "4", "matrix: {shard: [1, 2, 3, 4]}",
         lambda f: dimension(f) == ("shard", 4) and f.plan.concurrency is None),
    Case("task", "parallel", "[a, b]", "make each item a task", lambda f: not f.task.needs, written=""),
    Case("file", "parallelism", "4", "the tasks of a run cannot be limited"),
    Case("task", "withItems withParam", "[a, b]", "matrix: {item: [a, b]}", lambda f: dimension(f) == ("item", 2)),
    Case("step", "caches save_cache restore_cache", "[node]",
         "cache: {paths: [/root/.npm], key: node22, files: [package-lock.json]}", lambda f: f.step.cache.files),
    Case("step", "artifact store_artifacts persist_to_workspace", "[a]", "artifacts: {report: report.html}",
         lambda f: f.task.artifacts[0].paths == ("report.html",), "task"),
    Case("step", "attach_workspace", "{at: dist}", "files: {dist/: build.dist}",
         lambda f: (f.task.files[0].task, f.task.files[0].artifact) == ("build", "dist"), "later"),
    Case("step", "store_test_results", "{path: a}", "reports: {junit: junit.xml}",
         lambda f: f.task.reports.junit == ("junit.xml",), "task"),
    Case("task", "output", "version", "outputs: [version]", lambda f: f.task.outputs[0].name == "version"),
    Case("task", "secret credentials", "NAME", "secrets: {VARIABLE: NAME}", lambda f: f.step.secrets[0].name == "NAME"),
    Case("file", "notifications", "{slack: ops}", "notify: ops", lambda f: f.plan.notify[0].to == "ops"),
    Case("file", "mailOn email email_on_failure", "true", "dep: Send Mail and when: failure"),
    Case("task", "approval approvals manual block", "true", "approve: true", lambda f: f.task.approval),
    # Keys that are only warnings.
    Case("task", "type", "approval", "approve: true", lambda f: f.task.approval),
    Case("file", "version kind", "2", "remove it", is_unchanged, written=""),
    Case("task", "interruptible", "true", "concurrency: {overflow: cancel-old}",
         lambda f: f.plan.concurrency.overflow == "cancel-old", "file"),
    Case("step", "displayName", "A", "use 'name'", lambda f: f.step.name == "A", written="name: A"),
    Case("step", "id", "a", "with 'outputs'", lambda f: f.task.outputs, "task", "outputs: [a]"),
    Case("task", "permissions", "read-all", "with 'secrets'", lambda f: f.step.secrets, written="secrets: {A: a}"),
    Case("file", "defaults default", "{a: b}", "such as 'env'", lambda f: f.step.env["A"], written="env: {A: b}"),
    Case("step", "privileged", "true", "cannot run in privileged mode"),
    Case("step", "stdout stderr logDir", "a", "pistage logs"),
    Case("file", "histRetentionDays", "3", "pistage retention set"),
    # Keys inside other keys.
    Case("schedule", "tz zone", "Europe/Berlin", "timezone: Europe/Berlin", lambda f: "Berlin" in f.schedule.timezone),
    Case("schedule", "paused disabled suspend", "true", "enabled: false", lambda f: not f.schedule.is_enabled),
    Case("schedule", "concurrency prohibit_overlap", "true", "overlap: skip", lambda f: f.schedule.overlap == "skip"),
    Case("schedule", "params inputs variables", "{name: value}", "with: {name: value}",
         lambda f: "value" in str(f.schedule)),
    Case("schedule", "start_date end_date", "2026-01-01", "pistage schedule pause"),
    *(Case(slot, "if except", "main", MAIN, only_on_main, "task") for slot in ("schedule", "after")),
    Case("after", "status conclusion", "success", "state: succeeded", lambda f: f.lint.afters[0].state == "succeeded"),
    Case("after", "branches only", "[main]", "branch: [main]", lambda f: f.lint.afters[0].branches == ("main",)),
    Case("approve", "approvers reviewers", "[ada]", "by: [ada, role:admin]", lambda f: "ada" in f.task.approval.by),
    Case("approve", "teams allowed_teams", "[ops]", "by: [group:ops]", lambda f: f.task.approval.by == ("group:ops",)),
    Case("approve", "prompt instructions", "x", "message: Deploy it?", lambda f: f.task.approval.message),
    Case("approve", "fields parameters", "[ticket]", "inputs: {ticket: {required: true}}",
         lambda f: "ticket" in str(f.task.approval.inputs)),
    Case("checkout", "fetch-depth", "0", "depth: 0", lambda f: f.task.checkout.depth == 0),
    Case("concurrency", "cancel-in-progress", "true", "overflow: cancel-old",
         lambda f: f.plan.concurrency.overflow == "cancel-old"),
    Case("concurrency", "cancel-in-progress", "false", DEFAULT, lambda f: f.plan.concurrency.overflow == "queue",
         written=""),
    Case("retry", "max count max_retries", "2", "limit: 2", lambda f: f.task.retry.limits["failure"] == 2),
    Case("retry", "attempts max_attempts", "3", "limit: 2", lambda f: f.task.retry.limits["failure"] + 1 == 3),
    Case("retry", "when retryPolicy", "always", "on: [failure, lost]",
         lambda f: {kind for kind, most in f.task.retry.limits.items() if most} >= {"failure", "lost"}),
    Case("retry", "exit_codes", "[3]", "there is no equivalent"),
    Case("retry", "interval delay", "1m", "backoff: {initial: 1m, factor: 1}",
         lambda f: (f.task.retry.backoff.initial_s, f.task.retry.backoff.factor) == (60, 1)),
    Case("resources", "limits requests", "{cpu: 2}", "resources: {cpus: 2, memory: 1g}",
         lambda f: f.task.resources.cpus_milli == 2000, "task"),
    Case("artifact", "expire_in retention-days", "7", "keep: 7d", lambda f: f.task.artifacts[0].keep_s == 7 * 86400),
    Case("cache", "restore-keys", "[k]", "fallback: true", lambda f: not f.step.cache.needs_exact_hit,
         written="fallback: true\n  files: [lock]"),
    Case("service", "healthcheck", "{test: x}", "health: pg_isready -h 127.0.0.1",
         lambda f: f.task.services[0].health.command.startswith("pg_isready")),
    Case("service", "options", "--health-cmd x", "health: {command: pg_isready -h 127.0.0.1, interval: 10s}",
         lambda f: f.task.services[0].health.interval_s == 10),
    Case("service", "expose", "[5432]", "the steps reach it by its name"),
    Case("service", "depends_on", "[a]", "all services start before the first step"),
    # GitHub actions.
    Case("command", "uses", "actions/checkout@v4", "remove it", lambda f: f.task.checkout, "step", ""),
    Case("command", "uses", "actions/cache@v4", "cache: {paths: [~/.npm], key: node22}",
         lambda f: f.step.cache.paths[0].endswith("/.npm"), "step"),
    Case("command", "uses", "actions/upload-artifact@v4", "artifacts: {report: report.html}",
         lambda f: f.task.artifacts, "task"),
    Case("command", "uses", "actions/download-artifact@v4", "files: {dist/: build.dist}", lambda f: f.task.files,
         "later"),
    Case("command", "uses", "actions/setup-python@v5", "image: python:3.12", lambda f: f.image == "python:3.12",
         "step"),
    Case("command", "uses", "docker/login-action@v3", "pistage registry login HOST"),
    Case("command", "uses", "docker/build-push-action@v6", "build: {tags: ['HOST/NAME:TAG'], push: true}"),
    Case("command", "uses", "docker/setup-qemu-action@v3", "remove it"),
    Case("command", "uses", "docker/metadata-action@v5", "replace it with commands"),
    Case("command", "uses", "aws-actions/configure-aws-credentials@v4", "secrets: {AWS_SECRET_ACCESS_KEY: …}",
         lambda f: f.step.secrets, "step", "secrets: {AWS_SECRET_ACCESS_KEY: aws}"),
    Case("command", "uses", "slackapi/slack-github-action@v2", "dep: Post to Slack"),
    Case("command", "uses", "dorny/paths-filter@v3", "paths: [web/]", lambda f: not f.runs_for("a"), "task"),
    # Conditions.
    *(Case("step", "when if", repr(word), f"when: {here}", lambda f, here=here: f.step.when == here)
      for here, words in {
          "success": ("on_success", "succeeded", "succeeded()"),
          "failure": ("on_failure", "failed", "failed()"),
          "always": ("!cancelled()", "success() || failure()"),
      }.items() for word in words),
    *(Case("step", "if", f"'{word}()'", f"when: {word}", lambda f, word=word: f.step.when == word)
      for word in ("success", "failure", "always")),
    Case("task", "when", "'never'", "when: false", lambda f: not f.runs()),
    Case("task", "when", "'manual'", "approve: true", lambda f: f.task.approval),
    Case("task", "when", "'delayed'", "wait: 10m", lambda f: f.task.wait.duration_s == 600),
    # Steps of one word.
    Case("command", "", "wait", "needs: [build]", lambda f: f.task.needs == ("build",), "task"),
    Case("command", "", "block", "approve: true", lambda f: f.task.approval, "task"),
    Case("command", "", "checkout", "remove it", lambda f: f.task.checkout, "step", ""),
    Case("command", "", "setup_remote_docker", "docker: true", lambda f: f.task.has_docker, "task"),
    Case("command", "", "make", "run: make", lambda f: f.step.script == "make"),
]
# fmt: on


def hints_of(case: Case) -> list[str]:
    entries = [f"{key}: {case.value}" for key in case.keys.split()] or [case.value]
    return [hints_for(text_of(case.slot, entry)) for entry in entries]


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.slot}-{case.keys.partition(' ')[0]}-{case.value}")
def test_following_a_hint_gives_what_the_author_meant(case: Case) -> None:
    for hint in hints_of(case):
        assert case.fix in hint
    if case.meaning:
        written = case.fix if case.written is None else case.written
        assert case.meaning(Fixed(text_of(case.to or case.slot, written)))
    elif "dep: " in case.fix:
        assert case.fix.removeprefix("dep: ").partition(" and when")[0] in ACTIONS


def test_every_hint_is_covered_by_a_test_case() -> None:
    tables = (unknown_keys._ADVICE, *unknown_keys._OWN.values(), *unknown_keys._BY_VALUE.values())
    entries = {
        *(advice.hint.replace("<value>", "30") for table in tables for advice in table.values()),
        *unknown_keys._NOTES.values(),
        *(hint for _, hint in foreign_hints._ACTIONS),
        *foreign_hints._WORD_STEPS.values(),
    }
    json_step = '{"name": "a", "pipelineTasks": [{"name": "t", "steps": [{"image": "i", "shell": "bash"}]}]}'
    printed = "\n".join([hints_for(json_step), *(hint for case in CASES for hint in hints_of(case)), ""])
    assert [hint for hint in sorted(entries) if f"{hint}\n" not in printed] == []
    assert {repr(word) for word in foreign_hints._CONDITIONS} <= {case.value for case in CASES}


def test_pipeline_json_keeps_the_unit_of_a_timeout() -> None:
    text = '{"name": "a", "pipelineTasks": [{"name": "t", "timeoutMinutes": 30, "steps": [{"image": "i"}]}]}'
    assert "timeout: 30m" in str(lint_pipeline(text, actions=None).errors[0].hint)


PULL_REQUEST = of_pull_request(title="A topic", author="bob")
#: An expression of GitHub Actions, the event, and the value that GitHub gives it.
EXPRESSIONS: list[tuple[str, dict[str, Any], str]] = [
    ("inputs.version", {}, "1.2"),
    ("github.version", {}, "1.2"),
    ("github.ref", {}, "refs/heads/main"),
    ("github.ref_name", of_tag("v1"), "v1"),
    ("github.ref_type", of_tag("v1"), "tag"),
    ("github.sha", {}, "a" * 40),
    ("github.event_name", of_tag("v1"), "push"),
    ("github.repository", {}, "shop/prices"),
    ("github.repository_owner", {}, "shop"),
    ("github.actor", {"sender": "ada"}, "ada"),
    ("github.head_ref", PULL_REQUEST, "topic"),
    ("github.head_ref", {}, ""),
    ("github.base_ref", PULL_REQUEST, "main"),
    ("github.event.number", PULL_REQUEST, "7"),
    ("github.event.pull_request.title", PULL_REQUEST, "A topic"),
    ("github.event.pull_request.user.login", PULL_REQUEST, "bob"),
    ("github.event.head_commit.message", {"message": "Round prices"}, "Round prices"),
    ("github.event.repository.default_branch", {"default_branch": "trunk"}, "trunk"),
    ("github.workspace", {}, "/workspace"),
    ("runner.os", {}, "Linux"),
    ("runner.temp", {}, "/tmp"),
]
#: Expressions that get their value at run time, and the expression in the plan.
RUNTIME_EXPRESSIONS = {
    "matrix.python": ".matrix.python",
    "needs.check.outputs.go": ".needs.check.outputs.go",
    "needs.pre-check.outputs.go": ".needs['pre-check'].outputs.go",
}
#: Names without an equivalent expression, and the advice in their notes.
NOTES = {
    "github.token": "secrets: {GITHUB_TOKEN: github-token}",
    "secrets.KEY": "secrets: {KEY: NAME}",
    "steps.a.outputs.version": '"$PISTAGE_ENV/VERSION"',
    "job.status": "when: failure",
    "env.A": "use $A",
    "github.event.issue.id": "--input issue_id=issue.id",
    "github.run_id": "$PISTAGE_RUN_ID",
    "github.run_number": "$PISTAGE_RUN_NUMBER",
    "github.workflow": "$PISTAGE_RUN_NAME",
    "github.job": "$PISTAGE_TASK",
    "runner.arch": "write the value literally",
    "hashFiles": "files: [package-lock.json]",
    "item": "matrix: {item: [a, b]}",
    "ds": ".schedule.date",
}


@pytest.mark.parametrize(("expression", "event", "value"), EXPRESSIONS)
def test_translated_expression_has_the_same_value_as_on_github(
    expression: str, event: dict[str, Any], value: str
) -> None:
    entry = f'env: {{A: "{{{{ {translated(expression).text} }}}}"}}'
    assert Fixed(f"with: {{version: '1.2'}}\n{text_of('step', entry)}", **event).step.env["A"] == value


@pytest.mark.parametrize(("expression", "here"), RUNTIME_EXPRESSIONS.items())
def test_translated_runtime_expression_is_not_evaluated_while_planning(expression: str, here: str) -> None:
    needed = "check: {outputs: [go], run: x}, pre-check: {outputs: [go], run: x}"
    env = f'{{A: "{{{{ {translated(expression).text} }}}}"}}'
    task = f"{{needs: [check, pre-check], matrix: {{python: [a]}}, env: {env}, run: x}}"
    assert translated(expression).text == here
    assert Fixed(f"{HEAD}tasks: {{{needed}, t: {task}}}").task.late


@pytest.mark.parametrize(("expression", "advice"), NOTES.items())
def test_a_name_without_an_equivalent_is_not_translated(expression: str, advice: str) -> None:
    text, (note,) = translated(expression).text, translated(expression).notes
    assert text is None and advice in note


def test_every_translatable_expression_name_is_covered_by_a_test_case() -> None:
    patterns = [pattern for pattern, _, _ in foreign_expressions._NAMES]
    names = [*(one for one, _, _ in EXPRESSIONS), *RUNTIME_EXPRESSIONS, *NOTES]
    assert {next(one for one in patterns if re.fullmatch(one, name)) for name in names} == set(patterns)
