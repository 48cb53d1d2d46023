"""The table of all keys of a pipeline file, task and step, in both dialects: the YAML syntax and pipeline JSON.

The valid keys of each level, the hints for misspelled and misplaced keys, the JSON Schema and the manual's tables are
derived from `KEYS`. Keys with a reader are read in this order. Nested keys are declared next to their parent's reader.
To add a key, see docs/internals/architecture.md.

A `KeySpec` starts with the key's name, its help, its JSON Schema and the levels at which it is valid. It may also have:

- `read`: the reader, a function that parses the value. Without one, the planner reads the key itself.
- `sets`: the class and field that receive the reader's result. By default, it goes to `SharedSettings`.
- `reaches_in=False`: the key cannot change what a step's commands do. A caller can therefore set it without costing an
  action its bound secrets.
- `home`: where the key belongs, for the message about a misplaced key. With `is_minor`, a stored file keeps running.
- `json_name` and `spellings`: the key's name in pipeline JSON, and other accepted names.
- `more`, `default`, `default_text` and `example`: documentation only. `more` follows the help in the manual.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.declaration import KeyPlacement, KeySpec, level_of
from pistage.core.definition.document.fields import choice_field, count_field, duration_field, user_field
from pistage.core.definition.document.schemas import (
    absent_or,
    any_of,
    boolean,
    choice,
    count,
    duration,
    list_of,
    map_of,
    mapping,
    name,
    path,
    refer,
    size,
    text,
    texts,
    word,
    words,
)
from pistage.core.definition.readers.afters import afters_schema
from pistage.core.definition.readers.agent_labels import constraints_field
from pistage.core.definition.readers.approvals import approve_schema
from pistage.core.definition.readers.artifacts_and_caches import CACHE, REPORTS, artifact_schema
from pistage.core.definition.readers.builds import build_schema, docker_field, publish_schema
from pistage.core.definition.readers.concurrency import TASK_CONCURRENCY, concurrency_schema
from pistage.core.definition.readers.env_vars import environment_field, variables_schema
from pistage.core.definition.readers.failure_hooks import ON
from pistage.core.definition.readers.matrix import matrix_schema
from pistage.core.definition.readers.notices import notify_field, notify_schema
from pistage.core.definition.readers.provider_tokens import provider_token_field, provider_token_schema
from pistage.core.definition.readers.resources import resources_field, shm_size_field
from pistage.core.definition.readers.retries import retry_field
from pistage.core.definition.readers.schedules import schedules_schema
from pistage.core.definition.readers.scripts import STDIN
from pistage.core.definition.readers.secrets import id_tokens_field, id_tokens_schema, secrets_field, secrets_schema
from pistage.core.definition.readers.services import services_field
from pistage.core.definition.readers.storage import (
    attachments_field,
    declared_schema,
    mount_schema,
    mounts_field,
    mounts_schema,
    network_schema,
    queue_field,
    workdir_field,
)
from pistage.core.definition.readers.tools import TOOLS_SCHEMA, tools_field
from pistage.core.definition.readers.waits import wait_schema
from pistage.core.definition.repository.changes import changed_schema
from pistage.core.definition.repository.checkouts import checkout_schema
from pistage.core.definition.repository.events import events_schema
from pistage.core.definition.repository.filters import patterns_schema
from pistage.core.definition.repository.remote_files import REMOTE_FILE
from pistage.core.definition.repository.reuse import reuse_schema
from pistage.core.definition.repository.splits import split_schema
from pistage.core.plans.plan import Compat, OnPartition, Plan, Step, Task, Workspace
from pistage.core.runtimes import PullPolicy
from pistage.value import replace

#: The file, task and step levels, each covering both the YAML syntax and pipeline JSON.
ROOTS: Final = KeyPlacement.DEFINITION | KeyPlacement.JSON_PIPELINE
TASKS: Final = KeyPlacement.TASK | KeyPlacement.JSON_TASK
STEPS: Final = KeyPlacement.STEP | KeyPlacement.JSON_STEP
#: All levels of Pistage's own YAML syntax (`PISTAGES`), all levels of pipeline JSON, and both together.
PISTAGES: Final = KeyPlacement.DEFINITION | KeyPlacement.TASK | KeyPlacement.STEP
JSON: Final = KeyPlacement.JSON_PIPELINE | KeyPlacement.JSON_TASK | KeyPlacement.JSON_STEP
EVERYWHERE: Final = PISTAGES | JSON

WHOLE_DEFINITION: Final = "the whole pipeline"
_SCRIPT_STEP: Final = "a step of a file with 'run' or 'tasks'"
_REQUIRED: Final = "none; the key is required"
#: A pattern for the keys of `authConfig` that ignores case and underscores, so that `server_address` and
#: `serverAddress` both match. It expands to `_*[uU]_*[sS]_*[eE]_*…`.
_AUTH_KEYS: Final = "|".join(
    "_*" + "".join(f"[{char}{char.upper()}]_*" for char in name) for name in ("username", "password", "serveraddress")
)
#: An image name: one word that does not start with `/` or `-`, with optional whitespace around it.
_IMAGE: Final = text(r"^\s*[^\s/-]\S*\s*$")

_OF_STRUCTURE: Final = (
    KeySpec(
        "name",
        "The name of the pipeline.",
        name(),
        ROOTS,
        more="`dep` and `pistage run` use it to find a registered action.",
        default_text="the file name without its extension in a repository; elsewhere the key is required",
        example="Build",
    ),
    KeySpec(
        "name",
        "The name shown in logs and the console.",
        name(),
        STEPS | KeyPlacement.JSON_TASK,
        default_text="derived from the step's command",
        example="unit tests",
    ),
    KeySpec(
        "description",
        "A description for readers.",
        {},
        PISTAGES | KeyPlacement.JSON_PIPELINE,
        example="Builds and tests the server.",
    ),
    KeySpec(
        "todo",
        "Work that is left to do. In place of a command or `steps`, it fails its task and blocks its dependents.",
        texts(),
        PISTAGES,
        more="[`pistage import`](../guides/migration.md) writes it for what it cannot convert.",
        example="Port the signing step.",
    ),
    KeySpec(
        "tasks",
        "The tasks, by name. They run in parallel unless `needs` orders them.",
        map_of({}, least=1),
        KeyPlacement.DEFINITION,
        example={"test": {"run": "make test"}, "pack": {"needs": "test", "run": "make dist"}},
    ),
    KeySpec(
        "uses",
        "The older name of `tasks`. A file cannot have both.",
        map_of({}, least=1),
        KeyPlacement.DEFINITION,
        example={"test": {"run": "make test"}},
    ),
    KeySpec(
        "steps",
        "The steps, in order.",
        list_of(refer("step"), least=1),
        KeyPlacement.TASK,
        example=[{"run": "make"}, {"run": "make test"}],
    ),
    KeySpec(
        "call",
        "Add the tasks of another pipeline to the run: an action, `./lib/test.yaml`, or another repository's file.",
        any_of(text(), mapping(REMOTE_FILE, "repository", "file", "ref")),
        KeyPlacement.TASK,
        more="`with` sets its parameters. See [calling a pipeline](../guides/calls.md).",
        example="./build.yaml",
    ),
    KeySpec(
        "needs",
        "Dependencies: tasks that must finish before this task starts.",
        any_of(text(), list_of(text())),
        KeyPlacement.TASK,
        example=["build"],
    ),
    KeySpec(
        "when",
        "When to run: `success`, `failure`, `always`, or a condition such as `.branch == 'main'`.",
        any_of(word() | {"pattern": r"\S", "examples": ["failure", "always"]}, list_of(word(), least=2, most=2)),
        PISTAGES,
        more="A task or step can have both, as in `[always, .branch == 'main']`."
        " See [conditions](pipeline-syntax.md#conditions).",
        default="success",
        example="always",
    ),
    KeySpec(
        "may_fail",
        "Continue on error: a failure is shown, but does not fail the run.",
        boolean(),
        TASKS | STEPS,
        json_name="mayFail",
        default=False,
        example=True,
    ),
    KeySpec(
        "async",
        "Run in the background when this pipeline is called as an action.",
        boolean(),
        KeyPlacement.DEFINITION,
        default=False,
        example=True,
    ),
    KeySpec(
        "effects",
        "Whether this action changes something outside its task: `true`, `false`, or a condition.",
        word(),
        KeyPlacement.DEFINITION,
        more="Its callers cannot have [`reuse`](result-reuse.md#tasks-that-cannot-be-reused), and get no default "
        "[retry](../guides/control-flow.md#retry-failed-tasks-and-steps) once a step has begun.",
        home=WHOLE_DEFINITION,
        is_minor=True,
        default=False,
        example=True,
    ),
    KeySpec("async", "Run the step in the background.", boolean(), KeyPlacement.STEP, default=False, example=True),
    KeySpec(
        "inputs",
        "Parameters with types and constraints.",
        map_of(refer("input")),
        ROOTS,
        more="See [inputs](pipeline-syntax.md#inputs).",
        home=WHOLE_DEFINITION,
        example={"target": {"options": ["staging", "production"], "default": "staging"}},
    ),
    KeySpec(
        "with",
        "Parameters and their defaults. A parameter without a value is required.",
        {"type": "object"},
        KeyPlacement.DEFINITION,
        example={"region": "eu"},
    ),
    KeySpec(
        "with",
        "Parameters for the called action or this step.",
        {"type": "object"},
        KeyPlacement.STEP,
        example={"region": "eu"},
    ),
    KeySpec(
        "image",
        "The default image for the first step of each task.",
        _IMAGE,
        KeyPlacement.DEFINITION,
        default_text="the masters' `default_image`",
        example="python:3.13",
    ),
    KeySpec(
        "image",
        "The default image for the task's first step.",
        _IMAGE,
        KeyPlacement.TASK,
        default_text="the pipeline's `image`",
        example="python:3.13",
    ),
    KeySpec(
        "image",
        "The image for a new container.",
        _IMAGE,
        KeyPlacement.STEP,
        more="See [images](../guides/pipelines.md#choose-a-container-image).",
        default_text="the previous step's container",
        example="node:22",
    ),
)

_OF_TASKS: Final = (
    KeySpec(
        "outputs",
        "Values for later tasks, which steps write to files in `$PISTAGE_OUTPUTS`.",
        any_of(list_of(text()), map_of(refer("input"))),
        TASKS,
        more="See [outputs](../guides/parameters.md#pass-variables-between-tasks-job-outputs).",
        example=["version"],
    ),
    KeySpec(
        "matrix",
        "Named lists of values. The task runs once for each combination.",
        matrix_schema(),
        TASKS,
        more="See [matrix builds](../guides/matrix.md).",
        example={"python": ["3.12", "3.13"], "db": ["postgres", "mysql"]},
    ),
    KeySpec(
        "split",
        "Divide test files among several jobs by their durations. Each job reads its files from `$PISTAGE_SPLIT`.",
        split_schema(),
        KeyPlacement.TASK,
        more="See [test splitting](../guides/test-splitting.md).",
        home="a task",
        example={"files": "tests/**/test_*.py", "jobs": 4},
    ),
    KeySpec(
        "max_parallel",
        "The maximum number of concurrent matrix jobs.",
        count(limits.LEGS_MAX, 1),
        TASKS,
        json_name="maxParallel",
        default_text="unlimited",
        example=2,
    ),
    KeySpec(
        "fail_fast",
        "Stop the other matrix jobs when one fails.",
        boolean(),
        TASKS,
        json_name="failFast",
        default=False,
        example=True,
    ),
    KeySpec(
        "artifacts",
        "Files in `/workspace` to upload, by artifact name.",
        map_of(artifact_schema()),
        TASKS,
        more="See [artifacts](../guides/artifacts.md).",
        example={"site": "public/"},
    ),
    KeySpec(
        "files",
        "Artifacts to download, as `DIRECTORY: TASK.ARTIFACT`. A list of `TASK.ARTIFACT` keeps the original paths.",
        any_of(map_of(text(r"\.")), list_of(text(r"\."))),
        TASKS,
        example={"site/": "build.site"},
    ),
    KeySpec(
        "cache",
        "Files to restore before the first step and save after the last. All steps must share one container.",
        mapping(level_of(CACHE.what, *(key for key in CACHE.declared if key.name != "save")), "paths", "key"),
        KeyPlacement.TASK,
        more="See [caching](../guides/caching.md#cache-what-several-steps-write).",
        example={"paths": ["~/.npm/_cacache"], "key": "npm", "files": ["package-lock.json"], "fallback": True},
    ),
    KeySpec("reports", "Test reports and coverage files.", mapping(REPORTS), TASKS, example={"junit": "junit.xml"}),
    KeySpec(
        "approve",
        "Require a manual approval: `true`, or a mapping.",
        approve_schema(),
        TASKS,
        more="See [approvals](../guides/approvals.md).",
        home="a task",
        default=False,
        example=True,
    ),
    KeySpec(
        "wait",
        "Wait without an agent: for a duration, for other runs, until a time, or until the task's probe succeeds.",
        wait_schema(),
        KeyPlacement.TASK,
        more="See [waits](waits.md).",
        home="a task",
        example="10m",
    ),
    KeySpec(
        "deploys",
        "The environment that the task deploys to: one deployment at a time, and never an older one.",
        text(),
        TASKS,
        more="See [deployments](../guides/deployments.md).",
        home="a task",
        example="production",
    ),
    KeySpec(
        "retires",
        "The `review/…` environment that the task removes. The task follows the rules of a deployment.",
        text(),
        TASKS,
        more="See [previews](../guides/previews.md).",
        home="a task",
        example="review/{{ .git.pull_request.number }}",
    ),
    KeySpec(
        "concurrency",
        "A limit on concurrent tasks across runs: a number, a group, or a mapping.",
        concurrency_schema(TASK_CONCURRENCY),
        KeyPlacement.TASK,
        more="See [task limits](../concepts/scheduling.md#limit-a-task-across-runs).",
        home="the whole pipeline, or a task under 'tasks'",
        default_text="unlimited",
        example={"group": "warehouse", "limit": 2},
    ),
    KeySpec(
        "reuse",
        "Reuse an earlier result if no input has changed: `true`, or a mapping.",
        reuse_schema(),
        TASKS,
        more="See [result reuse](../guides/result-reuse.md).",
        home="a task",
        default=False,
        example=True,
    ),
)

_OF_STEPS: Final = (
    KeySpec(
        "run",
        "A script for `/bin/sh -e` or the `shell`, as a string or a list of lines.",
        texts(),
        KeyPlacement.STEP,
        example="make test",
    ),
    KeySpec(
        "shell",
        "The shell for `run`, such as `bash`.",
        text(),
        PISTAGES,
        more="See [shells](../guides/pipelines.md#choose-a-shell).",
        default_text="`/bin/sh -e`",
        example="bash",
    ),
    KeySpec(
        "compat",
        "Give `run` the variables and the default shell of another CI system: `github` or `gitlab`.",
        choice(Compat),
        PISTAGES,
        more="See [compatibility](../guides/migration.md#the-compat-key).",
        example="github",
    ),
    KeySpec(
        "command",
        "The command, for an image without a shell.",
        words(),
        KeyPlacement.STEP,
        more="Use it instead of `run`. It takes a list, or a string that is split into words.",
        example=["/server", "--check"],
    ),
    KeySpec(
        "entrypoint",
        "Overrides the image's entrypoint.",
        words(),
        KeyPlacement.STEP,
        more="It has the same syntax as `command`.",
        default_text="the image's entrypoint",
        example=["/bin/sh", "-c"],
    ),
    KeySpec(
        "script",
        "Code in Python, Node.js, Bash or another language. Templates are not rendered.",
        text(),
        KeyPlacement.STEP,
        more="See [scripts](../guides/scripts.md).",
        home=_SCRIPT_STEP,
        example="#!/usr/bin/env python3\nprint(6 * 7)\n",
    ),
    KeySpec(
        "language",
        "The language of the script.",
        text(),
        KeyPlacement.STEP,
        default_text="derived from `file` or the script's `#!` line",
        example="python",
    ),
    KeySpec(
        "file",
        "The script's file name, which sets the default language and step name.",
        text(),
        KeyPlacement.STEP,
        example="report.py",
    ),
    KeySpec("args", "Arguments of the script.", list_of(absent_or(word())), KeyPlacement.STEP, example=["--verbose"]),
    KeySpec(
        "stdin",
        "Standard input of the script: a string, or a mapping for binary data.",
        any_of({"type": "string"}, mapping(STDIN)),
        KeyPlacement.STEP,
        example="one two three",
    ),
    KeySpec(
        "requirements",
        "Packages to install with pip or npm.",
        list_of(text(), most=limits.SCRIPT_REQUIREMENTS_MAX),
        KeyPlacement.STEP,
        more="Requires `script`.",
        home=_SCRIPT_STEP,
        example=["requests==2.32.3"],
    ),
    KeySpec(
        "build",
        "Build an image from a Dockerfile: `true`, or a mapping.",
        build_schema(),
        KeyPlacement.STEP,
        more="See [images](../guides/images.md).",
        is_minor=True,
        example={"tags": "registry.example.com/shop:1.4", "push": True},
    ),
    KeySpec(
        "publish",
        "Give a built image its tags in a registry, without building it again.",
        publish_schema(),
        KeyPlacement.STEP,
        more="See [images](../guides/images.md) and [registries](../guides/registries.md).",
        is_minor=True,
        example={"image": "registry.example.com/shop:1.4", "tags": "registry.example.com/shop:stable"},
    ),
    KeySpec(
        "dep",
        "Call an action by name, or a file of the same commit such as `./build.yaml`.",
        text(),
        KeyPlacement.STEP,
        more="See [actions](../guides/actions.md).",
        example="./build.yaml",
    ),
    KeySpec(
        "from",
        "The task of the preceding action whose container this step uses.",
        text(),
        KeyPlacement.STEP,
        default="main",
        example="compile",
    ),
    KeySpec(
        "on",
        "Retries of the step, with scripts to run between tries and after the last failure.",
        mapping(ON),
        KeyPlacement.STEP,
        more="See [retries](../guides/control-flow.md#retry-failed-tasks-and-steps).",
        example={"retry": 2, "failed": "cat server.log"},
    ),
    KeySpec(
        "cache",
        "Files to restore before the step and save after it.",
        mapping(CACHE, "paths", "key"),
        STEPS,
        more="See [caching](../guides/caching.md).",
        example={"paths": ["~/.npm/_cacache"], "key": "npm", "files": ["package-lock.json"], "fallback": True},
    ),
    KeySpec(
        "settings",
        "Plugin settings, passed as `PLUGIN_` variables.",
        {"type": "object"},
        STEPS,
        more="See [plugins](../guides/actions.md#use-drone-and-woodpecker-plugins).",
        example={"repo": "shop/prices"},
    ),
)

_RETRY: Final = KeySpec(
    "retry",
    "The number of retries, or a mapping.",
    refer("retry"),
    ROOTS | TASKS,
    read=lambda report, node, _: retry_field(report, node),
    default_text="one retry after a failure (none in a file with `on`), and three after a lost agent or a failed pull",
    more="Once a step has begun, a task with effects or with `retry: 0` gets no default retry. "
    "See [retries](../guides/control-flow.md#retry-failed-tasks-and-steps).",
    example=2,
)
#: Inherited settings. Their templates are rendered, and the innermost value wins.
_SETTINGS: Final = (
    KeySpec(
        "resources",
        "The CPUs, memory and GPUs of the containers.",
        refer("resources"),
        EVERYWHERE,
        read=resources_field,
        default_text="no reservation and no limit",
        example={"cpus": 2, "memory": "4Gi"},
    ),
    KeySpec(
        "pull",
        "When images are pulled: `always`, `missing` or `never`.",
        choice(PullPolicy, may_render=True),
        EVERYWHERE,
        read=partial(choice_field, choices=PullPolicy),
        more="See [pull policy](../guides/pipelines.md#image-tags-and-pull-policy).",
        is_minor=True,
        default_text="the agent's `pull` setting",
        example="always",
    ),
    KeySpec(
        "shm_size",
        "The size of `/dev/shm` in the containers.",
        size(),
        EVERYWHERE,
        read=shm_size_field,
        more="It counts against `memory`, or else is reserved like it.",
        spellings=("shmSize",),
        is_minor=True,
        default_text="64 MiB",
        example="1Gi",
    ),
    KeySpec(
        "env",
        "Environment variables.",
        variables_schema(),
        PISTAGES,
        read=environment_field,
        more="The prefix `PISTAGE_` is reserved.",
        example={"LOG_LEVEL": "debug"},
    ),
    KeySpec(
        "secrets",
        "Secrets as environment variables: `VARIABLE: name`, or a mapping.",
        secrets_schema(),
        EVERYWHERE,
        read=lambda report, node, _: secrets_field(report, node),
        more="See [secrets](../guides/secrets.md).",
        example={"TOKEN": "upload-token"},
    ),
    KeySpec(
        "id_tokens",
        "OIDC identity tokens, by environment variable.",
        id_tokens_schema(),
        EVERYWHERE,
        read=lambda report, node, _: id_tokens_field(report, node),
        more="See [identity tokens](../guides/identity-tokens.md).",
        example={"AWS_TOKEN": {"audience": "sts.amazonaws.com"}},
    ),
    KeySpec(
        "provider_token",
        "A short-lived token for the API of the repository's Git provider: `true`, or a mapping.",
        provider_token_schema(),
        PISTAGES,
        read=lambda report, node, _: provider_token_field(report, node),
        more="See [provider tokens](../guides/provider-tokens.md).",
        default=False,
        example=True,
    ),
    KeySpec(
        "workdir",
        "The working directory: an absolute path, or one relative to `/workspace`.",
        text(),
        PISTAGES,
        read=workdir_field,
        sets=(Step, "workdir"),
        default="/workspace",
        example="server",
    ),
    KeySpec(
        "tools",
        "Toolchains and programs from conda-forge for the steps' PATH, as names with versions.",
        TOOLS_SCHEMA,
        PISTAGES,
        read=tools_field,
        sets=(Step, "tools"),
        more="It replaces an inherited `tools`. See [tools](../guides/tools.md).",
        example={"node": 22, "jq": "*"},
    ),
    KeySpec(
        "user",
        "The user for the steps: a name or a number, optionally with a group.",
        word(),
        EVERYWHERE,
        read=user_field,
        sets=(Step, "user"),
        default_text="the image's user",
        example="1000:1000",
    ),
    KeySpec(
        "timeout",
        "The maximum duration.",
        duration(),
        EVERYWHERE,
        read=duration_field,
        more="A pipeline's `timeout` applies to each task. A step's timeout starts with its command. Maximum: `7d`.",
        default_text="`1h` for a task, plus its steps' timeouts if they add up to more; a step has no limit of its own",
        example="1h30m",
    ),
    KeySpec(
        "run_timeout",
        "The maximum duration of a whole run, from when its first task gets an agent.",
        duration(),
        KeyPlacement.DEFINITION,
        read=duration_field,
        sets=(Plan, "run_timeout_s"),
        more="The run is then cancelled, cleans up, and ends as `failed`. Maximum: `7d`.",
        home=WHOLE_DEFINITION,
        default_text="unlimited",
        example="2h",
    ),
    KeySpec(
        "queue_timeout",
        "How long a task may wait for an agent.",
        duration(),
        ROOTS | TASKS,
        read=duration_field,
        sets=(Task, "queue_timeout_s"),
        spellings=("queueTimeout",),
        reaches_in=False,
        default_text="unlimited",
        example="10m",
    ),
    KeySpec(
        "cleanup_timeout",
        "The time for `when: always` steps after a cancellation or timeout.",
        duration(),
        ROOTS | TASKS,
        read=duration_field,
        sets=(Task, "cleanup_s"),
        more="If their timeouts add up to more than the default, they are added to it. "
        "See [cleanup](../guides/control-flow.md#always-run-a-cleanup-step).",
        spellings=("cleanupTimeout",),
        reaches_in=False,
        default="5m",
        example="15m",
    ),
    KeySpec(
        "on_partition",
        "What happens to the task when its agent loses contact with the masters.",
        choice(OnPartition, may_render=True),
        ROOTS | TASKS,
        read=partial(choice_field, choices=OnPartition),
        sets=(Task, "on_partition"),
        spellings=("onPartition",),
        reaches_in=False,
        default="kill",
        example="continue",
    ),
    KeySpec(
        "workspace",
        "Whether the task's containers share `/workspace`: `shared` or `own`.",
        choice(Workspace, may_render=True),
        ROOTS | TASKS,
        read=partial(choice_field, choices=Workspace),
        more="See [workspaces](../guides/pipelines.md#share-a-workspace-between-containers).",
        is_minor=True,
        default_text="`shared` in a task with a checkout, artifacts, reports or plugins, otherwise `own`",
        example="shared",
    ),
    KeySpec(
        "docker",
        "Give each attempt a private Docker engine, for Testcontainers or Compose.",
        boolean(),
        KeyPlacement.DEFINITION | KeyPlacement.TASK,
        read=docker_field,
        sets=(Task, "has_docker"),
        more="See [services](../guides/services.md).",
        default=False,
        example=True,
    ),
    _RETRY,
    replace(
        _RETRY,
        places=STEPS,
        read=lambda report, node, _: retry_field(report, node, in_place=True),
        more="The step is retried in the same container. `backoff` and `memory` apply only to tasks.",
        default=0,
        default_text="",
    ),
    KeySpec(
        "agent",
        "Required agent labels, such as `gpu=true`, `zone in [a, b]` or `!spot`.",
        refer("agent"),
        EVERYWHERE,
        read=lambda report, node, _: constraints_field(report, node),
        more="See [labels](../concepts/scheduling.md#select-agents-by-label).",
        default_text="any agent",
        example=["gpu=true"],
    ),
    KeySpec(
        "volumes",
        "Volume declarations, and mounts for all steps.",
        declared_schema("volumes", mount_schema()),
        KeyPlacement.DEFINITION,
        read=lambda report, node, _: mounts_field(report, node, declares=True),
        example=[{"name": "data"}],
    ),
    KeySpec(
        "volumes",
        "Volumes and host directories to mount: `name:/path` or `/host/path:/path`.",
        mounts_schema(),
        KeyPlacement.TASK | STEPS,
        read=lambda report, node, _: mounts_field(report, node),
        more="Append `:ro` for a read-only mount.",
        example=["data:/data:ro"],
    ),
    KeySpec(
        "networks",
        "Network declarations, and networks that all steps join.",
        declared_schema("networks", network_schema()),
        KeyPlacement.DEFINITION,
        read=lambda report, node, _: attachments_field(report, node, declares=True),
        example=[{"name": "backend"}],
    ),
    KeySpec(
        "networks",
        "Networks that the containers join.",
        list_of(any_of(text(), network_schema())),
        KeyPlacement.TASK | STEPS,
        read=lambda report, node, _: attachments_field(report, node),
        more="Pistage creates them for the run and removes them afterwards.",
        example=["backend"],
    ),
    KeySpec(
        "services",
        "Sidecar containers, by host name.",
        refer("services"),
        EVERYWHERE,
        read=lambda report, node, _: services_field(report, node),
        more="See [services](../guides/services.md).",
        example={"cache": {"image": "redis:7", "health": "redis-cli ping"}},
    ),
)

#: These keys apply only to the run of a commit, and have no effect in a file called with `dep`.
_OF_REPOSITORIES: Final = (
    KeySpec(
        "on",
        "The repository events that trigger the pipeline.",
        events_schema(),
        KeyPlacement.DEFINITION,
        more="See [events](../guides/triggers.md#push-tag-and-pull-request-events).",
        example={"push": ["main", "release/*"], "pull_request": True},
    ),
    KeySpec(
        "paths",
        "Skip the task if these files are unchanged since it last passed. `!` excludes files.",
        patterns_schema(),
        KeyPlacement.TASK,
        more="See [path filters](../concepts/path-filters.md).",
        example=["server", "!**/*.md"],
    ),
    KeySpec(
        "changed",
        "Run the task only if the push or pull request changes these files, whatever earlier runs did.",
        changed_schema(),
        KeyPlacement.TASK,
        more="See [path filters](../concepts/path-filters.md#changed-files).",
        example=["migrations"],
    ),
    KeySpec(
        "checkout",
        "Checkout options, or `false` for no checkout.",
        checkout_schema(),
        KeyPlacement.DEFINITION | KeyPlacement.TASK,
        more="See [checkout](../guides/checkout.md).",
        home="a pipeline or a task",
        is_minor=True,
        default_text="the run's commit, without history, submodules or LFS files",
        example={"depth": 0},
    ),
)

#: These keys have no effect in an action called with `dep`.
_OF_RUNS: Final = (
    KeySpec(
        "title",
        "The title of each run.",
        word(),
        KeyPlacement.DEFINITION,
        more="See [run titles](../guides/parameters.md#tell-runs-apart).",
        home=WHOLE_DEFINITION,
        is_minor=True,
        example="Deploy {{ .version }}",
    ),
    KeySpec(
        "priority",
        "The priority, from 0 to 1000. Runs with a higher priority start first.",
        count(limits.PRIORITY_MAX),
        ROOTS,
        read=partial(count_field, most=limits.PRIORITY_MAX),
        sets=(Plan, "priority"),
        more="See [scheduling](../concepts/scheduling.md).",
        is_minor=True,
        default=0,
        example=100,
    ),
    KeySpec(
        "queue",
        "The queue in which runs wait.",
        name(),
        ROOTS,
        read=queue_field,
        sets=(Plan, "queue"),
        is_minor=True,
        default="default",
        example="nightly",
    ),
    KeySpec(
        "concurrency",
        "The maximum number of concurrent runs, or a mapping.",
        refer("concurrency"),
        ROOTS,
        home=WHOLE_DEFINITION,
        default_text="unlimited",
        example=1,
    ),
    KeySpec(
        "schedule",
        "When to start scheduled runs: a cron expression, a mapping, or a list of these.",
        schedules_schema(),
        KeyPlacement.DEFINITION,
        more="See [schedules](../guides/schedules.md).",
        home=WHOLE_DEFINITION,
        example="30 2 * * *",
    ),
    KeySpec(
        "after",
        "Upstream pipelines whose runs trigger this pipeline. With a list, a run of any one of them is enough.",
        afters_schema(),
        ROOTS,
        more="Files in `.pistage/` cannot have it."
        " See [triggers](../guides/triggers.md#start-a-downstream-pipeline-after-another).",
        home=WHOLE_DEFINITION,
        example="Build",
    ),
    KeySpec(
        "notify",
        "Where to send notifications about finished runs and approvals.",
        notify_schema(),
        ROOTS,
        read=lambda report, node, _: notify_field(report, node),
        sets=(Plan, "notify"),
        more="See [notifications](../guides/notifications.md).",
        example="ops",
    ),
)

_OF_JSON: Final = (
    KeySpec(
        "pipelineTasks",
        "The list of tasks.",
        list_of(refer("task"), least=1),
        KeyPlacement.JSON_PIPELINE,
        spellings=("pipeline",),
        default_text=_REQUIRED,
        example=[{"name": "test", "steps": [{"image": "alpine"}]}],
    ),
    KeySpec(
        "startNode",
        "The task to start at. Its dependencies are skipped.",
        text(),
        KeyPlacement.JSON_PIPELINE,
        spellings=("start_node",),
        example="test",
    ),
    KeySpec(
        "crontab", "A cron expression for scheduled runs.", text(), KeyPlacement.JSON_PIPELINE, example="30 2 * * *"
    ),
    KeySpec(
        "timezone",
        "The time zone of `crontab`.",
        text(),
        KeyPlacement.JSON_PIPELINE,
        spellings=("timeZone", "time_zone"),
        default="UTC",
        example="Europe/Berlin",
    ),
    KeySpec(
        "runOnce",
        "Start only one scheduled run.",
        boolean(),
        KeyPlacement.JSON_PIPELINE,
        more="The schedule is then paused. Without `crontab`, this is a manual run.",
        spellings=("run_once",),
        default=False,
        example=True,
    ),
    KeySpec(
        "volumes",
        "Volumes of the run.",
        declared_schema("volumes", mount_schema()),
        KeyPlacement.JSON_PIPELINE,
        example=[{"name": "data"}],
    ),
    KeySpec(
        "networks",
        "Networks of the run.",
        declared_schema("networks", network_schema()),
        KeyPlacement.JSON_PIPELINE,
        example=[{"name": "backend"}],
    ),
    KeySpec(
        "dependencies",
        "Tasks that must finish before this task starts.",
        list_of(text()),
        KeyPlacement.JSON_TASK,
        example=["build"],
    ),
    KeySpec(
        "steps",
        "The steps, in order. Each runs in its own container.",
        list_of(refer("task-step"), least=1),
        KeyPlacement.JSON_TASK,
        default_text=_REQUIRED,
        example=[{"image": "alpine", "command": ["date"]}],
    ),
    KeySpec(
        "image", "The container image.", _IMAGE, KeyPlacement.JSON_STEP, default_text=_REQUIRED, example="python:3.13"
    ),
    KeySpec(
        "entryPoint",
        "Overrides the image's entrypoint.",
        words(),
        KeyPlacement.JSON_STEP,
        spellings=("entry_point", "entrypoint"),
        default_text="the image's entrypoint",
        example=["/bin/sh", "-c"],
    ),
    KeySpec(
        "command",
        "Overrides the image's command.",
        words(),
        KeyPlacement.JSON_STEP,
        more="It does not run in a shell.",
        default_text="the image's command",
        example=["make", "test"],
    ),
    KeySpec(
        "workingDir",
        "The working directory.",
        path(),
        KeyPlacement.JSON_STEP,
        spellings=("working_dir", "workdir"),
        default="/workspace",
        example="/src",
    ),
    KeySpec(
        "environment",
        "Environment variables.",
        variables_schema(),
        KeyPlacement.JSON_STEP,
        spellings=("env",),
        example={"LOG_LEVEL": "debug"},
    ),
    KeySpec(
        "environmentString",
        "Environment variables as NAME=value.",
        list_of(text("=")),
        KeyPlacement.JSON_STEP,
        spellings=("environment_string",),
        example=["LOG_LEVEL=debug"],
    ),
    KeySpec(
        "onSuccess",
        "Whether the step runs if earlier steps succeeded.",
        boolean(),
        KeyPlacement.JSON_STEP,
        spellings=("on_success",),
        default=True,
        example=False,
    ),
    KeySpec(
        "onFailure",
        "Whether the step runs if an earlier step failed.",
        boolean(),
        KeyPlacement.JSON_STEP,
        more="Add `onSuccess: false` to run only after a failure.",
        spellings=("on_failure",),
        default=False,
        example=True,
    ),
    KeySpec(
        "authConfig",
        "Credentials to pull the image: username, password and serveraddress.",
        map_of(absent_or(word()), names=_AUTH_KEYS),
        KeyPlacement.JSON_STEP,
        more="They override [`pistage registry login`](../guides/registries.md).",
        spellings=("auth_config",),
        example={"username": "ci", "password": "example", "serveraddress": "registry.example.com"},
    ),
)

#: Keys without effect that the original Pistage project writes into exported pipelines. The typo in `finishedPipeliens`
#: is theirs.
IGNORED: Final = tuple(
    KeySpec(one, "Has no effect.", {}, places, has_effect=False)
    for names, places in (
        ("id _id _class", JSON),
        ("isAvailable runningPipelines finishedPipeliens finished", KeyPlacement.JSON_PIPELINE),
        ("nextPipelines", KeyPlacement.JSON_TASK),
        ("alias", KeyPlacement.JSON_TASK | KeyPlacement.JSON_STEP),
    )
    for one in names.split()
)

KEYS: Final = (*_OF_STRUCTURE, *_OF_TASKS, *_OF_STEPS, *_SETTINGS, *_OF_REPOSITORIES, *_OF_RUNS, *_OF_JSON, *IGNORED)
