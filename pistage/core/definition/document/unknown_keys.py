"""Explains an unknown key in a pipeline file. The first of these explanations that fits is reported:

1. The key is not supported yet, such as `triggers`.
2. It is valid only at another *level*. A level is a kind of mapping, and `level.what` is its name, such as "a task".
3. It is another CI tool's key, such as `depends_on`. The tables at the end of this module say what to write instead.
4. A colon or a space is missing, as in `{when:false}`.
5. It is a misspelling, such as `neds`.

Every unknown key is an error, except in a file that is already stored; see `DocumentReport.slip`.

`homes` tells where each known key belongs. `home.level` is the first of file, task and step that accepts it. The keys
of case 2 also have `home.only`, which names all such levels, as in "a task or a step".

`level.has_work` is true for files, tasks and steps, and false for smaller mappings such as `retry`. `level.is_pipeline`
marks the second dialect, "pipeline JSON", which has other names for some keys.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from pistage.core.definition.document.declaration import Level
from pistage.core.definition.document.findings import KeyHome
from pistage.core.definition.document.foreign_hints import (
    BY_PATHS,
    ON_MAIN,
    WAIT_FOR_APPROVAL,
    hint_for_action,
    hint_for_condition,
)
from pistage.core.definition.document.key_suggestions import hint_of_valid_keys, normalize_key
from pistage.core.values.nodes import shortened
from pistage.errors import closest_match
from pistage.value import Frozen, replace

#: Keys of features that do not exist yet. They are always errors, since silently ignoring them would be wrong.
UNSUPPORTED_KEYS: Final = frozenset({"triggers"})
#: Keys that define what runs, in both dialects.
WORK: Final = frozenset(
    {"run", "script", "command", "entrypoint", "entryPoint", "dep", "steps", "tasks", "pipelineTasks"}
)
#: Keys that decide whether and when a task or step runs.
GUARDS: Final = frozenset({"when", "needs", "approve", "deploys", "retires", "paths", "changed"})
#: Known keys that are also common names of notes, so that a hint suggests `x-` instead of another level.
_NOTES_AT_OTHER_LEVELS: Final = frozenset({"name", "description", "todo", "language", "file", "from", "call"})

#: Matches a key that YAML joined to its value, as in `{when:false}` and `{needs build}`. The form with a space is
#: limited to `when` and `needs`, since other words may start a free-text note.
_KEY_JOINED_TO_VALUE: Final = r"(?P<colon>\w+):|(?P<blank>when|needs) +\S"
#: The names that pipeline JSON has for the keys of a pipeline file.
_NAMES_IN_JSON: Final[Mapping[str, str]] = {
    "needs": "dependencies",
    "env": "environment",
    "workdir": "workingDir",
    "entrypoint": "entryPoint",
    "run": "command",
    "tasks": "pipelineTasks",
    "schedule": "crontab",
    "may_fail": "mayFail",
}


class UnknownKey(Frozen, kw_only=False):
    """The diagnostic for an unknown key in a pipeline file."""

    code: str
    message: str
    hint: str
    was_never_accepted: bool = False  # it is an error even in a stored file
    is_unexplained: bool = False  # nothing shows what was meant, so the key's value may give a better hint
    called: str = ""  # Pistage's name for the key, if it comes from another tool


class _Advice(Frozen, kw_only=False):
    """What to write instead of another tool's key."""

    equivalent: str  # Pistage's name for the key; "" if there is none
    hint: str


def explain_unknown_key(
    key: str, level: Level, value: str = "", homes: Mapping[str, KeyHome] | None = None
) -> UnknownKey:
    """Explain why `key` is not valid in a file, task or step (`level`), for example because it is misspelled or
    misplaced.

    `value` summarizes the key's value, to allow better hints: the text of a scalar, `[` for a list, or `{` followed by
    the keys of a mapping.
    """
    homes = homes or {}
    if key in UNSUPPORTED_KEYS:
        hint = _ADVICE[normalize_key(key)].hint
        return UnknownKey("not-yet", f"'{key}' is not supported yet", hint, was_never_accepted=True)
    home = homes.get(key)
    if home is not None and home.only:  # a known key that is valid only at other levels
        return _misplaced_key(key, home, level, value)
    if key.lower() in level.keys:  # only its case is wrong
        return _misspelt_key(key, level, value, homes)
    advice = _advice_for(key, level, value)
    if advice is not None and not _lacks_plural_s(key, advice, level):
        return _key_with_advice(key, advice, level, value, homes)
    return _mistyped_punctuation(key, level) or _misspelt_key(key, level, value, homes)


def misspelt_run(keys: Iterable[str]) -> str | None:
    """Return the key that is probably meant to be `run`, among the keys of a mapping that has nothing to run."""
    return next((key for key in keys if closest_match(key, ("run",))), None)


def _key_with_advice(key: str, advice: _Advice, level: Level, value: str, homes: Mapping[str, KeyHome]) -> UnknownKey:
    """Return the diagnostic for another tool's key, with a better hint if its value is a known action or condition."""
    if advice.equivalent == "dep" and (hint := hint_for_action(value)):
        return UnknownKey("unknown-key", f"'{shortened(value)}' is a GitHub action", hint, called="dep")
    if advice.equivalent == "when" and (hint := hint_for_condition(value)):
        advice = replace(advice, hint=hint)
    return _key_of_another_tool(key, advice, level, homes)


def _lacks_plural_s(key: str, advice: _Advice, level: Level) -> bool:
    """Return whether another tool's key is more likely a valid key of `level` without its final "s".

    For example, `task` is another tool's word for `dep`. At a level that accepts `tasks` but not `dep`, it is a typo.
    """
    return f"{key}s" in level.keys and advice.equivalent not in level.keys


def _misplaced_key(key: str, home: KeyHome, level: Level, value: str) -> UnknownKey:
    """Return the diagnostic for a known key that is read only at the levels that `home` names."""
    # A mapping without commands, such as `retry`, may have its own advice for the key.
    own_advice = None if level.has_work else _advice_for(key, level, value)
    if own_advice is not None:
        hint = own_advice.hint
    elif key == "after":
        order = "dependencies" if level.is_pipeline else "needs"
        hint = f"move it there to run after other runs; to order tasks, use '{order}'"
    else:
        hint = "move it there"
    message = f"'{key}' has no effect in {level.what}: it belongs to {home.only}"
    # Releases without `docker` and `wait` have stored files that use these names elsewhere.
    may_be_stored = home.is_minor or key in {"docker", "wait"}
    return UnknownKey("misplaced-key", message, hint, was_never_accepted=not may_be_stored)


def _advice_for(key: str, level: Level, value: str) -> _Advice | None:
    """Look up advice on how to replace a key of another CI tool, or return None.

    Advice for this particular value is preferred, then advice for this kind of mapping (`level`), then general advice
    for the key. Advice for a value only refines the other two: without either of them, the result is None.
    """
    name = normalize_key(key)
    for_any_value = _OWN.get(level.what, {}).get(name)
    if for_any_value is None and level.has_work:
        for_any_value = _ADVICE.get(name)
    if for_any_value is None:
        return None
    for pattern, rows in _BY_VALUE.items():
        # In a mapping without commands, such as `schedule`, only the value false counts.
        applies_here = level.has_work or pattern == _VALUE_FALSE
        if name in rows and applies_here and re.fullmatch(pattern, value):
            return replace(rows[name], hint=rows[name].hint.replace("<value>", shortened(value)))
    return for_any_value


def _mistyped_punctuation(key: str, level: Level) -> UnknownKey | None:
    """Return the diagnostic for a key with a missing colon or space, or for a mistyped `<<`. Otherwise return None."""
    joined = re.match(_KEY_JOINED_TO_VALUE, key)
    head = (joined["colon"] or joined["blank"]) if joined else None
    if head in level.keys:
        message = f"'{shortened(key)}' is read as one key, which is not recognized in {level.what}"
        return UnknownKey("unknown-key", message, f"write '{head}: ', with its colon and a space")
    if key in {"<", "<<<", ">>"}:
        return UnknownKey("unknown-key", f"the key '{key}' is not recognized in {level.what}", "did you mean '<<'?")
    return None


def _misspelt_key(key: str, level: Level, value: str, homes: Mapping[str, KeyHome]) -> UnknownKey:
    """Return the diagnostic for an unknown key, by the first explanation that fits.

    The key may be a hidden key as in GitLab (`.build`), a harmless key of another tool, or a misspelling: of a key of
    this level, of another level, or of another tool.
    """
    unrecognized = f"the key '{shortened(key)}' is not recognized in {level.what}"
    if key.startswith("."):
        hint = f"call it 'x-{shortened(key[1:])}', give it an anchor, and merge it with <<: *NAME"
        return UnknownKey("unknown-key", unrecognized, hint)
    note = _NOTES.get(normalize_key(key))
    if level.has_work and note is not None:
        return UnknownKey("unknown-key", unrecognized, f"remove it; {note}", is_unexplained=True)

    near = closest_match(key, sorted(level.keys))
    if near is not None:
        return UnknownKey("unknown-key", unrecognized, f"did you mean '{near}'?")

    keys_of_other_levels = [name for name, home in homes.items() if home.only]
    near = closest_match(key, keys_of_other_levels)
    if near is not None:
        hint = f"did you mean '{near}'? it belongs to {homes[near].only}"
        return UnknownKey("unknown-key", unrecognized, hint)

    near = closest_match(key, _LONG_FOREIGN_NAMES) if level.has_work else None
    advice = _advice_for(near, level, value) if near else None
    if advice is not None:
        return _key_of_another_tool(key, advice, level, homes)
    return _unexplained_key(key, level, value, homes)


def _is_mapping_with(key: str, value: str) -> bool:
    """Return whether the summary `value` (see `explain_unknown_key`) describes a mapping that has `key`."""
    return value.startswith("{") and key in value[1:].split()


def _unexplained_key(key: str, level: Level, value: str, homes: Mapping[str, KeyHome]) -> UnknownKey:
    """Return the diagnostic for an unknown key that no other explanation fits."""
    unrecognized = f"the key '{shortened(key)}' is not recognized in {level.what}"
    home = homes.get(key, KeyHome())
    may_be_note = home.is_minor or key in _NOTES_AT_OTHER_LEVELS
    if home.level and not may_be_note:
        hint = "it belongs at another level: correct its indentation, or move it"
        return UnknownKey("misplaced-key", f"'{key}' has no effect in {level.what}", hint)
    if key == "publish" and level.has_work and _is_mapping_with("tags", value):
        return UnknownKey("misplaced-key", f"'publish' has no effect in {level.what}", "make it a step of its own")
    # An exact match of any key in `WORK` or `GUARDS` counts, but a near match counts only for these four. Near matches
    # of the others are often the author's own keys: `path` resembles `paths`, and `dept` resembles `dep`.
    near = key if key in WORK | GUARDS else closest_match(key, ("approve", "deploys", "retires", "needs"))
    if near:
        return UnknownKey("unknown-key", unrecognized, f"did you mean '{near}'? it belongs at another level")
    return UnknownKey("unknown-key", unrecognized, hint_of_valid_keys(key, level), is_unexplained=True)


def _key_of_another_tool(key: str, advice: _Advice, level: Level, homes: Mapping[str, KeyHome]) -> UnknownKey:
    """Return the diagnostic for a key that has another name in Pistage, or no equivalent."""
    if level.is_pipeline:
        advice = _advice_for_json(advice, level)
    equivalent = advice.equivalent
    hint = advice.hint
    where = _level_of_equivalent(equivalent, level, homes)
    code = "unknown-key"
    if where is None:
        message = f"'{shortened(key)}' is not recognized in {level.what}"
    elif equivalent == key and where == level.what:  # `tasks` in a single-step file
        message = f"'{key}' cannot be combined with a top-level command"
        hint = "move the command into a task"
    elif equivalent == key:
        code = "misplaced-key"
        message = f"'{key}' has no effect in {level.what}: it belongs to {where}"
    else:
        message = f"'{shortened(key)}' is called '{equivalent}' here"
        if where != level.what:
            message = f"{message}, and belongs to {where}"
    return UnknownKey(code, message, hint, called=equivalent)


def _level_of_equivalent(equivalent: str, level: Level, homes: Mapping[str, KeyHome]) -> str | None:
    """Return the level at which the author can write the key `equivalent`, such as "a task", or None for nowhere."""
    if equivalent in level.keys:
        return level.what
    if level.is_pipeline:  # other levels are not suggested in pipeline JSON
        return None
    return homes.get(equivalent, KeyHome()).level


def _advice_for_json(advice: _Advice, level: Level) -> _Advice:
    """Adapt advice, which is written for files with `tasks`, to a level of pipeline JSON."""
    equivalent = _NAMES_IN_JSON.get(advice.equivalent, advice.equivalent)
    hint = advice.hint
    if not equivalent:  # no key is equivalent in either dialect
        hint = f"in a file with 'tasks': {hint}"
    elif equivalent not in level.keys:
        hint = f"a pipeline file with 'tasks' supports it: {hint}"
    elif equivalent != advice.equivalent:  # pipeline JSON has its own name for the key
        hint = f'write "{equivalent}"' + (', as in ["sh", "-c", "make"]' if equivalent == "command" else "")
    return _Advice(equivalent, hint)


# --- tables of advice ---


def _rows(*rows: tuple[str, str, str]) -> Mapping[str, _Advice]:
    """Index advice by normalized name. A row has Pistage's key, other tools' names separated by spaces, and a hint."""
    return {
        normalize_key(name): _Advice(equivalent, hint) for equivalent, names, hint in rows for name in names.split()
    }


#: The hint for the trigger keys of other tools.
TRIGGERS_HINT: Final = (
    "to run on pushes, write on: {push: main} at the top of a file in .pistage/; use 'schedule' for times,"
    " 'after' to follow other pipelines, and pistage webhook add for other events"
)
_LOCKS: Final = "resource_group concurrency_group lock mutex synchronization"
_NEEDS: Final = "needs depends_on depends deps dependencies requires run_after wait_for upstream"
_MAY_FAIL: Final = "continue_on_error continue_on allow_failure allow_failures soft_fail failure"
_SHARDS: Final = "for several jobs, write matrix: {shard: [1, 2, 3, 4]} in the task, and read $PISTAGE_MATRIX_SHARD"
#: Each row has a Pistage key, its names in other tools, and a hint. The key is "" unless it means the same at every
#: level. The tools are GitHub, GitLab, Woodpecker, Drone, Argo, Tekton, Compose, Airflow, Dagu, Buildkite, CircleCI and
#: Azure. Purely informational keys (`id`, `version`) are omitted.
_FOREIGN_KEYS: Final = (
    ("when", "when if condition rules only branches filters enabled run_if only_if", f"for example, write {ON_MAIN}"),
    ("paths", "paths changes if_changed", "write paths: [src, '!**/*.md'] in a task, or in 'on' for the whole file"),
    ("", "paths_ignore", "write paths: ['**', '!docs/**'] in a task, or in 'on' for the whole file"),
    ("", "branch", f"for a condition write {ON_MAIN}; a parameter belongs in 'with'"),
    ("", "event", "for a condition write when: .git.event == 'tag'; a parameter belongs in 'with'"),
    ("", "profiles", "there are no profiles; test a parameter: when: .profile | default('') == 'debug'"),
    (
        "",
        "precondition preconditions",
        "a condition cannot run a command; test an earlier task's output: when: .needs.check.outputs.go == 'yes'",
    ),
    ("", "unless except skip skip_if disabled suspend paused", "write what must be true: when: .git.branch != 'main'"),
    ("", "always finally on_exit after_script", "put the commands in a last step with when: always"),
    ("", "on_failure on_error", "put the commands in a last step with when: failure"),
    ("", "on_success", "put the commands in a last step; a step runs only if the earlier ones succeeded"),
    ("", "before_script install", "put the commands in a first step"),
    ("", "handler_on trigger_rule", "write when: failure, or when: always, on a step or a task"),
    ("needs", _NEEDS, "write needs: [build], with the names of tasks; the steps of a task run in order"),
    ("", "stage stages", "there are no stages; in each task, list the tasks of the previous stage: needs: [build]"),
    (
        "agent",
        "runs_on runner host hosts node node_selector pool worker_selector agents affinity run_on machine constraint",
        "'image' selects the container; to select machines by label, for example, write agent: gpu=true",
    ),
    ("", "os arch platform", "'image' selects the distribution; to select machines, write agent: arch=arm64"),
    ("", "executor vm_image", "steps run in containers: for example, write image: ubuntu:24.04"),
    ("", "tolerations", "there is no equivalent: agents have no taints"),
    ("agent", "tags labels", "for an agent with a label write agent: gpu=true; custom keys start with 'x-'"),
    ("tasks", "jobs tasks pipelines", "write tasks: {build: […]}, with the steps of each task"),
    ("", "workflows", "each file is one workflow; order its tasks with needs: [build]"),
    ("steps", "steps", "write tasks: {main: […]}, with the steps in it"),
    ("", "extends", "to reuse keys of this file write <<: *NAME; to reuse steps of another file write dep: NAME"),
    ("", "include", "files are not merged; a step can call another file in .pistage/: dep: ./build.yaml"),
    ("", "orbs", "orbs cannot be used; write their commands in 'run', or see pistage action ls"),
    (
        "dep",
        "uses template task task_ref",
        "register it as an action with pistage action put, and write dep: NAME; pistage action ls lists the"
        " available actions",
    ),
    *((key, key, f"write it as a step: - {key}: …") for key in ("dep", "run", "command", "entrypoint")),
    ("run", "commands cmds cmd", "write run: with a command, or with a list of lines"),
    ("run", "bash", "write run: with the script, and shell: bash"),
    ("shell", "shell", "write shell: bash"),
    ("with", "params parameters arguments", "write with: {name: value}"),
    ("settings", "settings", "write it in the step whose image reads PLUGIN_ variables; parameters belong in 'with'"),
    ("env", "environment", "write env: {NAME: value}; for a deployment environment use 'deploys'"),
    ("env", "env variables vars", "write env: {NAME: value}"),
    ("", "env_file dotenv", "there is no equivalent; load the file in the script: run: set -a; . ./.env; make"),
    ("image", "image container docker", "for example, write image: alpine"),
    ("workdir", "workdir working_directory working_dir directory dir cwd", "for example, write workdir: web"),
    (
        "timeout",
        "timeout_minutes timeout_in_minutes timeout_sec timeout_seconds max_time execution_timeout"
        " active_deadline_seconds",
        "for example, write timeout: 10m",
    ),
    ("retry", "retries retry_policy retry_strategy", "for example, write retry: 2"),
    ("", "attempts", "'retry' does not count the first attempt: for three attempts write retry: 2"),
    ("", "restart", "a step that succeeds is never restarted; to repeat one that fails, write retry: 2"),
    ("", "retry_delay", "for example, write retry: {limit: 2, backoff: {initial: 1m, factor: 1}}"),
    ("", "cpu cpus resource_class", "for example, write resources: {cpus: 2}"),
    ("", "memory mem_limit", "for example, write resources: {memory: 1g}"),
    ("", "gpus", "for example, write resources: {gpus: 1}"),
    ("async", "detach background", "write async: true"),
    ("concurrency", "max_active_runs concurrency_limit", "for example, write concurrency: 1"),
    ("", _LOCKS, "write concurrency: {group: db} in a task or at the top; for deployments, 'deploys'"),
    ("", "concurrency_policy", "write schedule: {cron: '30 2 * * *', overlap: skip}; or overlap: cancel-old"),
    ("schedule", "cron crontab schedules schedule_interval", "for example, write schedule: '30 2 * * *'"),
    ("", "repeat_policy", "there is no equivalent; loop in the script, or repeat the whole run with 'schedule'"),
    ("", "start_in", "in the task, write wait: 10m"),
    ("", "start_date", "a schedule is active from its creation; for earlier dates use pistage schedule backfill"),
    ("", "timezone", "write schedule: {cron: '30 2 * * *', timezone: Europe/Berlin}"),
    ("", "run_once", "write schedule: {cron: '30 2 * * *', once: true}"),
    ("", "start_node", "specify it when you start the run: pistage run FILE --from TASK"),
    ("", "catchup", "to run every missed time, write schedule: {cron: '30 2 * * *', catch_up: all}"),
    ("", "depends_on_past", "there is no equivalent: a scheduled run starts even if the previous one failed"),
    ("", "on trigger triggers events workflow", TRIGGERS_HINT),
    ("may_fail", _MAY_FAIL, "write may_fail: true, on a step or a task"),
    ("matrix", "matrix strategy", "in a task, write matrix: {python: ['3.12', '3.13']}"),
    ("", "parallel parallelism", _SHARDS),
    ("", "with_items with_param", "in the task, write matrix: {item: [a, b]}, and read $PISTAGE_MATRIX_ITEM"),
    (
        "cache",
        "cache caches save_cache restore_cache",
        "in a step, write cache: {paths: [/root/.npm], key: node22, files: [package-lock.json]}",
    ),
    (
        "artifacts",
        "artifacts artifact store_artifacts persist_to_workspace",
        "in the task that creates the files, write artifacts: {report: report.html}",
    ),
    ("files", "files attach_workspace", "in the task that needs the artifact, write files: {dist/: build.dist}"),
    ("reports", "reports store_test_results", "in the task that runs the tests, write reports: {junit: junit.xml}"),
    ("outputs", "outputs output", "in the task, write outputs: [version], and create $PISTAGE_OUTPUTS/version"),
    (
        "secrets",
        "secrets secret credentials",
        "store the secret with pistage secret set NAME, and write secrets: {VARIABLE: NAME}",
    ),
    ("notify", "notifications", "write notify: ops, after pistage notification add ops URL"),
    ("", "mail_on email email_on_failure", "add a last step with dep: Send Mail and when: failure"),
    ("approve", "approval approvals manual block", WAIT_FOR_APPROVAL),
)
_ADVICE: Final = _rows(*_FOREIGN_KEYS)
#: Keys of other tools that have no equivalent key, each with a hint.
_NOTES: Final[Mapping[str, str]] = {
    normalize_key(name): why
    for names, why in (
        ("id", "pass values to other tasks with 'outputs'"),
        ("permissions", "steps get no automatic token; request one with 'provider_token', or pass one with 'secrets'"),
        ("privileged", "steps cannot run in privileged mode; for Docker, write docker: true in the task"),
        ("interruptible", "concurrency: {overflow: cancel-old} lets a new run cancel the previous one"),
        ("defaults default", "top-level keys such as 'env' and 'image' apply to all steps"),
        ("stdout stderr log_dir", "pistage logs shows the logs of steps"),
        ("hist_retention_days log_retention_days", "pistage retention set controls how long logs are retained"),
        ("version kind", "custom keys start with 'x-'"),
        ("type", "instead of type: approval, write approve: true"),
        ("display_name", "use 'name' to name a step"),
    )
    for name in names.split()
}
_FOREIGN_NAMES: Final = tuple(name for _, names, _ in _FOREIGN_KEYS for name in names.split())
#: Names that are also recognized when misspelled. A key that resembles a short name is more likely the author's own.
#: `commands` is left out too, because `comments` would count as its misspelling.
_LONG_FOREIGN_NAMES: Final = tuple(
    name for name in _FOREIGN_NAMES if len(normalize_key(name)) > 6 and name != "commands"
)

_CONDITIONS: Final = "when if condition only except branch branches"
_ONLY_IF: Final = f"put the condition in 'when' of the pipeline, a task or a step: {ON_MAIN}"
_VALUE_FALSE: Final = "(?i)false"
#: Advice that depends on the value, keyed by a pattern for it. The first match wins. The patterns match the value's
#: summary (see `explain_unknown_key`): `\{changes` matches a mapping whose only key is `changes`, and `\[` any list.
_BY_VALUE: Final[Mapping[str, Mapping[str, _Advice]]] = {
    r"\d+(\.\d+)?": _rows(
        ("timeout", "timeout_minutes timeout_in_minutes", "write timeout: <value>m"),
        ("timeout", "timeout_sec timeout_seconds active_deadline_seconds", "write timeout: <value>s"),
    ),
    "(?i)true": _rows(("", "skip disabled", "write when: false"), ("", "enabled", "remove it: that is the default")),
    _VALUE_FALSE: _rows(
        ("when", "enabled", "write when: false"),
        (
            "",
            f"{_MAY_FAIL} skip disabled suspend paused detach background manual approval catchup cancel_in_progress",
            "remove it: that is the default",
        ),
    ),
    r"ubuntu-[\w.]+": _rows(("", "runs_on", "steps run in containers: for example, write image: ubuntu:24.04")),
    r"[A-Za-z][\w/-]*|\{name( url)?": _rows(("deploys", "environment", "in the task, write deploys: production")),
    r"\{changes": _rows(("paths", "only", BY_PATHS)),
    r"\{.*|\d.*": _rows(
        ("", "wait_for", "use a task's 'needs' or 'wait', or a step: run: until test -e FILE; do sleep 5; done")
    ),
    r"\{exit_codes|\[": _rows(
        ("", "allow_failure soft_fail", "'may_fail' allows every exit code; to allow one: run: make || test $? = 3"),
        ("", "parallel", "make each item a task: tasks run in parallel unless 'needs' orders them"),
    ),
}
#: Advice that applies to one level only, keyed by `Level.what`.
_OWN: Final[Mapping[str, Mapping[str, _Advice]]] = {
    "a pipeline file": _rows(
        ("", "depends_on run_after upstream", "to follow another pipeline write after: Build; 'needs' orders tasks"),
        ("", "tags labels", "to keep it as a note, start its name with 'x-'; to select agents, write agent: gpu=true"),
        ("", "parallelism", "the tasks of a run cannot be limited; 'max_parallel' limits the jobs of a matrix"),
        ("", "suspend paused", "write schedule: {cron: '30 2 * * *', enabled: false}"),
        ("", "manual", "to start it by hand write on: {manual: true}; to wait for a user, 'approve' in a task"),
    ),
    "a task": _rows(
        ("", "trigger", "a task cannot start a pipeline; in the other pipeline, write after: Build"),
        ("", "detach background", "write async: true in one of its 'steps'; a server belongs in 'services'"),
    ),
    "on": _rows(
        ("", "push pull_request merge_request release tag schedule workflow_dispatch workflow_call", TRIGGERS_HINT)
    ),
    "a schedule": _rows(
        ("timezone", "tz zone", "for example, write timezone: Europe/Berlin"),
        ("", "paused disabled suspend suspended active", "write enabled: false to pause it"),
        ("overlap", "concurrency concurrency_policy prohibit_overlap", "write overlap: skip, queue or cancel-old"),
        ("with", "params parameters arguments inputs variables", "write with: {name: value}"),
        (
            "",
            "start_date end_date expires_at",
            "a schedule is active from its creation until pistage schedule pause or rm",
        ),
        ("", _CONDITIONS, _ONLY_IF),
    ),
    "after": _rows(
        ("state", "status conclusion result on when types", "write state: succeeded, failed or ended"),
        ("branch", "branches only", "for example, write branch: [main]"),
        ("", "if condition except", _ONLY_IF),
    ),
    "an approval": _rows(
        ("by", "approvers reviewers users submitter", "for example, write by: [ada, role:admin]"),
        ("by", "teams allowed_teams", "for example, write by: [group:ops]"),
        ("message", "prompt text description instructions", "for example, write message: Deploy it?"),
        ("inputs", "fields parameters input with", "for example, write inputs: {ticket: {required: true}}"),
    ),
    "checkout": _rows(("depth", "fetch_depth", "for example, write depth: 0, for all commits")),
    "concurrency": _rows(("overflow", "cancel_in_progress", "write overflow: cancel-old")),
    "retry": _rows(
        ("limit", "max count times max_retries", "for example, write limit: 2"),
        ("", "attempts max_attempts", "'limit' does not count the first attempt: for three attempts write limit: 2"),
        ("on", "when retry_policy", "for example, write on: [failure, lost]"),
        ("", "exit_codes", "there is no equivalent: a failure is retried whatever its exit code"),
        ("backoff", "interval interval_sec delay", "for example, write backoff: {initial: 1m, factor: 1}"),
    ),
    "resources": _rows(("", "limits requests", "for example, write resources: {cpus: 2, memory: 1g}")),
    "an artifact": _rows(("keep", "expire_in expires retention_days", "for example, write keep: 7d")),
    "a cache": _rows(
        ("", "restore_keys", "to restore the newest cache with the key if none matches 'files', write fallback: true")
    ),
    "a service": _rows(
        ("health", "healthcheck health_check", "for example, write health: pg_isready -h 127.0.0.1"),
        ("", "options", "for example, write health: {command: pg_isready -h 127.0.0.1, interval: 10s}, shm_size: 1g"),
        ("", "expose", "the steps reach it by its name, at any port, and on localhost at its 'ports'"),
        ("", "depends_on", "all services start before the first step, which waits for those with 'health'"),
    ),
}
