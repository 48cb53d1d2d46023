"""Every key of a definition, a task and a step, in both dialects. See docs/internals/architecture.md to add one.

The keys that a level takes, the hints for misspelt and misplaced keys, the JSON Schema and the tables of the manual are
made from `KEYS`. Keys with a reader are read in this order. The keys inside a key are declared beside its reader.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.declaration import KeySpec, Where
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
    text,
    texts,
    word,
    words,
)
from pistage.core.definition.readers.afters import afters_schema
from pistage.core.definition.readers.agent_labels import constraints_field
from pistage.core.definition.readers.approvals import approve_schema
from pistage.core.definition.readers.environment import environment_field, variables_schema
from pistage.core.definition.readers.kept_files import CACHE, REPORTS, artifact_schema
from pistage.core.definition.readers.matrix import matrix_schema
from pistage.core.definition.readers.notices import notify_field, notify_schema
from pistage.core.definition.readers.reactions import ON
from pistage.core.definition.readers.resources import resources_field
from pistage.core.definition.readers.retries import retry_field
from pistage.core.definition.readers.schedules import schedules_schema
from pistage.core.definition.readers.scripts import STDIN
from pistage.core.definition.readers.secrets import id_tokens_field, id_tokens_schema, secrets_field, secrets_schema
from pistage.core.definition.readers.services import services_field
from pistage.core.definition.readers.storage import (
    attachments_field,
    declared_schema,
    directory_field,
    mount_schema,
    mounts_field,
    mounts_schema,
    network_schema,
    queue_field,
)
from pistage.core.definition.repository.checkouts import checkout_schema
from pistage.core.definition.repository.events import events_schema
from pistage.core.definition.repository.filters import patterns_schema
from pistage.core.plans.plan import OnPartition, Plan, Step, Task, Workspace
from pistage.value import replace

#: The same place in both dialects.
ROOTS: Final = Where.DEFINITION | Where.JSON_PIPELINE
TASKS: Final = Where.TASK | Where.JSON_TASK
STEPS: Final = Where.STEP | Where.JSON_STEP
#: All places of one dialect, and of both.
PISTAGES: Final = Where.DEFINITION | Where.TASK | Where.STEP
JSON: Final = Where.JSON_PIPELINE | Where.JSON_TASK | Where.JSON_STEP
EVERYWHERE: Final = PISTAGES | JSON

WHOLE_DEFINITION: Final = "the whole definition"
_SCRIPT_STEP: Final = "a step of the dialect with 'run' and 'tasks', or a definition that is one"
_IMAGE: Final = text(r"^\s*[^\s/-]\S*\s*$")

_OF_STRUCTURE: Final = (
    KeySpec(
        "name", "The name, which others use in `dep`.", name(), ROOTS, more="`pistage run` calls a definition by it."
    ),
    KeySpec("name", "The name.", name(), STEPS | Where.JSON_TASK),
    KeySpec("description", "A text for people.", {}, PISTAGES | Where.JSON_PIPELINE),
    KeySpec(
        "tasks",
        "The tasks, by name. They run in parallel unless `needs` orders them.",
        map_of({}, least=1),  # `json_schema` fills in that of a group, which is made of this table
        Where.DEFINITION,
    ),
    KeySpec("uses", "The older name of `tasks`. A file cannot have both.", map_of({}, least=1), Where.DEFINITION),
    KeySpec("steps", "Its steps, in order.", list_of(refer("step"), least=1), Where.TASK),
    KeySpec("needs", "Groups that must end before this one starts.", any_of(text(), list_of(text())), Where.TASK),
    KeySpec(
        "when",
        "success, failure, always, or a condition such as .branch == 'main'.",
        word() | {"pattern": r"\S", "examples": ["failure", "always"]},
        PISTAGES,
        more="See [conditions](#conditions).",
    ),
    KeySpec(
        "may_fail",
        "Whether a failure is only shown, and does not fail the run.",
        boolean(),
        TASKS | STEPS,
        json_name="mayFail",
    ),
    KeySpec(
        "async", "Whether the next step does not wait, when this is used as an action.", boolean(), Where.DEFINITION
    ),
    KeySpec("async", "Whether the next step does not wait for this one.", boolean(), Where.STEP),
    KeySpec(
        "inputs",
        "Declared parameters, with types and limits.",
        map_of(refer("input")),
        ROOTS,
        more="See [inputs](#inputs).",
        home=WHOLE_DEFINITION,
    ),
    KeySpec(
        "with",
        "Parameters, `{{ .name }}` in any text; one without a value must be given.",
        {"type": "object"},
        Where.DEFINITION,
    ),
    KeySpec("with", "Parameters of the action, or of this step.", {"type": "object"}, Where.STEP),
    KeySpec("image", "The image for first steps without one.", _IMAGE, Where.DEFINITION),
    KeySpec("image", "The image for its first step, if that has none.", _IMAGE, Where.TASK),
    KeySpec(
        "image",
        "Starts a new container. Without an image the step runs in the container of the step before it.",
        _IMAGE,
        Where.STEP,
        more="See [images](../guides/pipelines.md).",
    ),
)

_OF_TASKS: Final = (
    KeySpec(
        "outputs",
        "Values that steps write to files in $PISTAGE_OUTPUTS: names, or declarations as of inputs.",
        any_of(list_of(text()), map_of(refer("input"))),
        TASKS,
        more="See [values for later tasks](../guides/parameters.md).",
    ),
    KeySpec(
        "matrix",
        "Lists of values by name: the group runs once for each combination, less `exclude`, plus `include`.",
        matrix_schema(),
        TASKS,
        more="See [legs](../guides/matrix.md).",
    ),
    KeySpec(
        "max_parallel",
        "How many legs of the matrix run at one time.",
        count(limits.LEGS_MAX, 1),
        TASKS,
        json_name="maxParallel",
    ),
    KeySpec("fail_fast", "Whether the first leg that fails ends the others.", boolean(), TASKS, json_name="failFast"),
    KeySpec(
        "artifacts",
        "Files to keep, by name: paths below /workspace, or a mapping.",
        map_of(artifact_schema()),
        TASKS,
        more="See [files that are kept](../guides/artifacts.md).",
    ),
    KeySpec(
        "files",
        "Artifacts of groups that it needs, each as GROUP.ARTIFACT, by the directory for them.",
        map_of(text(r"\.")),
        TASKS,
    ),
    KeySpec("reports", "Reports of tests and of coverage.", mapping(REPORTS), TASKS),
    KeySpec(
        "approve",
        "Wait for a person before it runs: true, or {by, self, message, timeout, inputs}.",
        approve_schema(),
        TASKS,
        more="See [approvals](../guides/approvals.md).",
        home="a group or a task",
    ),
)

_OF_STEPS: Final = (
    KeySpec("run", "A shell script, or its lines.", texts(), Where.STEP),
    KeySpec(
        "command",
        "The command, for an image without a shell.",
        words(),
        Where.STEP,
        more="Instead of `run`: a list of words, or a text that is split as a shell would.",
    ),
    KeySpec(
        "entrypoint", "The entrypoint, instead of the image's.", words(), Where.STEP, more="Written like `command`."
    ),
    KeySpec(
        "script",
        "Code for the interpreter of its language. Templates are not rendered.",
        text(),
        Where.STEP,
        more="See [scripts](../guides/scripts.md).",
        home=_SCRIPT_STEP,
    ),
    KeySpec("language", "The language of the script.", text(), Where.STEP),
    KeySpec("file", "The script's file name, whose ending determines the language.", text(), Where.STEP),
    KeySpec("args", "Arguments of the script.", list_of(absent_or(word())), Where.STEP),
    KeySpec(
        "stdin",
        "Standard input of the script: a text, or {base64: …}.",
        any_of({"type": "string"}, mapping(STDIN)),
        Where.STEP,
    ),
    KeySpec(
        "requirements",
        "Packages for pip or npm.",
        list_of(text(), most=limits.SCRIPT_REQUIREMENTS_MAX),
        Where.STEP,
        more="Beside `script`.",
        home=_SCRIPT_STEP,
    ),
    KeySpec(
        "dep",
        "An action, by name, or a file of the same commit: ./build.yaml.",
        text(),
        Where.STEP,
        more="See [actions](../guides/reuse.md).",
    ),
    KeySpec(
        "from",
        "The group of the preceding `dep` in whose container this step runs.",
        text(),
        Where.STEP,
        more="`main` unless set.",
    ),
    KeySpec(
        "on",
        "Retries in the same container, and scripts around them.",
        mapping(ON),
        Where.STEP,
        more="See [retries](../guides/control-flow.md).",
    ),
    KeySpec(
        "cache",
        "Files that later runs begin with.",
        mapping(CACHE, "paths", "key"),
        STEPS,
        more="See [caches](../guides/caching.md#caches).",
    ),
    KeySpec(
        "settings",
        "What an image reads from PLUGIN_ variables, by name.",
        {"type": "object"},
        STEPS,
        more="See [plugins](../guides/reuse.md).",
    ),
)

_RETRY: Final = KeySpec(
    "retry",
    "Retries: a number, or a mapping that says what is retried, and when.",
    refer("retry"),
    ROOTS | TASKS,
    read=lambda report, node, _: retry_field(report, node),
)
#: Their templates are rendered, and the nearest value wins.
_SETTINGS: Final = (
    KeySpec("resources", "Resources of the containers.", refer("resources"), EVERYWHERE, read=resources_field),
    KeySpec(
        "env",
        "Environment variables.",
        variables_schema(),
        PISTAGES,
        read=environment_field,
        more="Not those that begin with `PISTAGE_`.",
    ),
    KeySpec(
        "secrets",
        "Secrets by the variables that steps get: names, or {name: …, as: file}.",
        secrets_schema(),
        EVERYWHERE,
        read=lambda report, node, _: secrets_field(report, node),
        more="See [secrets](../guides/secrets.md).",
    ),
    KeySpec(
        "id_tokens",
        "Signed tokens that say who the step is, by the variables that steps get: {audience: …}.",
        id_tokens_schema(),
        EVERYWHERE,
        read=lambda report, node, _: id_tokens_field(report, node),
        more="See [identity tokens](../guides/identity-tokens.md).",
    ),
    KeySpec(
        "workdir",
        "The working directory, an absolute path.",
        path(),
        PISTAGES,
        read=directory_field,
        sets=(Step, "workdir"),
        more="`/workspace` unless set.",
    ),
    KeySpec(
        "user",
        "The user for the steps: a name or a number, optionally with a group.",
        word(),
        EVERYWHERE,
        read=user_field,
        sets=(Step, "user"),
        more="The image's unless set.",
    ),
    KeySpec(
        "timeout",
        "The maximum duration: 90s, 10m, 1h30m; 1h for tasks by default.",
        duration(),
        EVERYWHERE,
        read=duration_field,
        more="Of a step, from the start of its command, or of a whole task; 7d at most.",
    ),
    KeySpec(
        "queue_timeout",
        "How long a task may wait for an agent.",
        duration(),
        ROOTS | TASKS,
        read=duration_field,
        sets=(Task, "queue_timeout_s"),
        more="Without end unless set.",
        spellings=("queueTimeout",),
        reaches_in=False,
    ),
    KeySpec(
        "cleanup_timeout",
        "How long steps with `when: always` may take after a cancel or a timeout; 5m by default.",
        duration(),
        ROOTS | TASKS,
        read=duration_field,
        sets=(Task, "cleanup_s"),
        more="See [clean-up](../guides/control-flow.md).",
        spellings=("cleanupTimeout",),
        reaches_in=False,
    ),
    KeySpec(
        "on_partition",
        "What an agent does with the task when it has no contact to a master.",
        choice(OnPartition, may_render=True),
        ROOTS | TASKS,
        read=partial(choice_field, choices=OnPartition),
        sets=(Task, "on_partition"),
        more="`kill`, unless set, or `continue`.",
        spellings=("onPartition",),
        reaches_in=False,
    ),
    KeySpec(
        "workspace",
        "`shared`: /workspace is the same directory in all containers of the task.",
        choice(Workspace, may_render=True),
        ROOTS | TASKS,
        read=partial(choice_field, choices=Workspace),
        more="Unless set, `own`: [each has its own](../guides/pipelines.md).",
        is_minor=True,
    ),
    _RETRY,
    replace(
        _RETRY,
        places=STEPS,
        read=lambda report, node, _: retry_field(report, node, in_place=True),
        more="It repeats the step in its container.",
    ),
    KeySpec(
        "agent",
        "Labels that the agent must have: gpu=true, zone in [a, b], !spot.",
        refer("agent"),
        EVERYWHERE,
        read=lambda report, node, _: constraints_field(report, node),
        more="See [labels](../concepts/scheduling.md#choose-the-agent).",
    ),
    KeySpec(
        "volumes",
        "Volumes of the run, and mounts for the steps.",
        declared_schema("volumes", mount_schema()),
        Where.DEFINITION,
        read=lambda report, node, _: mounts_field(report, node, declares=True),
    ),
    KeySpec(
        "volumes",
        "Mounted volumes and directories: name:/path, /host/path:/path:ro.",
        mounts_schema(),
        Where.TASK | STEPS,
        read=lambda report, node, _: mounts_field(report, node),
        more="`:ro` makes either read-only.",
    ),
    KeySpec(
        "networks",
        "Networks of the run, and those for the steps to join.",
        declared_schema("networks", network_schema()),
        Where.DEFINITION,
        read=lambda report, node, _: attachments_field(report, node, declares=True),
    ),
    KeySpec(
        "networks",
        "Networks that the containers join.",
        list_of(any_of(text(), network_schema())),
        Where.TASK | STEPS,
        read=lambda report, node, _: attachments_field(report, node),
        more="They are made for the run and removed after it.",
    ),
    KeySpec(
        "services",
        "Sidecar containers, by their host names.",
        refer("services"),
        EVERYWHERE,
        read=lambda report, node, _: services_field(report, node),
        more="See [services](../guides/pipelines.md).",
    ),
)

#: They have an effect only in the run of a commit, and none in what is used by a `dep`.
_OF_REPOSITORIES: Final = (
    KeySpec(
        "on",
        "The events of its repository that start it.",
        events_schema(),
        Where.DEFINITION,
        more="See [events](../guides/triggers.md#events-of-a-repository).",
    ),
    KeySpec(
        "paths",
        "Files that the task reads; it is skipped if it last passed with the same. `!` excludes.",
        patterns_schema(),
        Where.TASK,
        more="See [Checks](../concepts/checks.md#skip-unchanged-tasks-with-paths).",
    ),
    KeySpec(
        "checkout",
        "What /workspace has of the commit when a task begins; false for nothing.",
        checkout_schema(),
        Where.DEFINITION | Where.TASK,
        more="See [files of a repository](../guides/pipelines.md).",
        home="a definition or a group",
        is_minor=True,
    ),
)

#: In an action that is used by a `dep` they have no effect.
_OF_RUNS: Final = (
    KeySpec(
        "priority",
        "0 to 1000; runs with a higher priority go first.",
        count(limits.PRIORITY_MAX),
        ROOTS,
        read=partial(count_field, most=limits.PRIORITY_MAX),
        sets=(Plan, "priority"),
        more="See [scheduling](../concepts/scheduling.md).",
        is_minor=True,
    ),
    KeySpec(
        "queue",
        "The queue in which runs wait; `default` unless set.",
        name(),
        ROOTS,
        read=queue_field,
        sets=(Plan, "queue"),
        is_minor=True,
    ),
    KeySpec("concurrency", "How many runs may run at one time.", refer("concurrency"), ROOTS, home=WHOLE_DEFINITION),
    KeySpec(
        "schedule",
        "When it is run automatically: a crontab, a mapping, or a list of them.",
        schedules_schema(),
        Where.DEFINITION,
        more="See [schedules](../guides/schedules.md#schedules).",
        home=WHOLE_DEFINITION,
    ),
    KeySpec(
        "after",
        "Pipelines after whose runs this one is run.",
        afters_schema(),
        ROOTS,
        more="See [triggers](../guides/triggers.md#after-other-runs).",
        home=WHOLE_DEFINITION,
    ),
    KeySpec(
        "notify",
        "Receivers of notices about the end of runs, and about approvals.",
        notify_schema(),
        ROOTS,
        read=lambda report, node, _: notify_field(report, node),
        sets=(Plan, "notify"),
        more="See [notices](../guides/notifications.md).",
    ),
)

_OF_JSON: Final = (
    KeySpec(
        "pipelineTasks",
        "Tasks; each waits for its dependencies.",
        list_of(refer("task"), least=1),
        Where.JSON_PIPELINE,
        spellings=("pipeline",),
    ),
    KeySpec(
        "startNode",
        "The task to start at; tasks that it needs are skipped.",
        text(),
        Where.JSON_PIPELINE,
        spellings=("start_node",),
    ),
    KeySpec("crontab", "When it is run automatically.", text(), Where.JSON_PIPELINE),
    KeySpec(
        "timezone",
        "The time zone of the crontab; UTC by default.",
        text(),
        Where.JSON_PIPELINE,
        spellings=("timeZone", "time_zone"),
    ),
    KeySpec(
        "runOnce",
        "Whether the crontab makes one run only.",
        boolean(),
        Where.JSON_PIPELINE,
        more="The schedule is paused then. Without `crontab` it is a run by hand.",
        spellings=("run_once",),
    ),
    KeySpec("volumes", "Volumes of the run.", declared_schema("volumes", mount_schema()), Where.JSON_PIPELINE),
    KeySpec("networks", "Networks of the run.", declared_schema("networks", network_schema()), Where.JSON_PIPELINE),
    KeySpec("dependencies", "Tasks that must end before this one starts.", list_of(text()), Where.JSON_TASK),
    KeySpec(
        "steps",
        "Its steps, in order, each in a container of its own.",
        list_of(refer("task-step"), least=1),
        Where.JSON_TASK,
    ),
    KeySpec("image", "The image of its container.", _IMAGE, Where.JSON_STEP),
    KeySpec(
        "entryPoint",
        "The entrypoint, instead of the image's.",
        words(),
        Where.JSON_STEP,
        spellings=("entry_point", "entrypoint"),
    ),
    KeySpec("command", "The command, instead of the image's.", words(), Where.JSON_STEP, more="No shell reads it."),
    KeySpec(
        "workingDir",
        "The working directory; /workspace by default.",
        path(),
        Where.JSON_STEP,
        spellings=("working_dir", "workdir"),
    ),
    KeySpec("environment", "Environment variables.", variables_schema(), Where.JSON_STEP, spellings=("env",)),
    KeySpec(
        "environmentString",
        "Environment variables as NAME=value.",
        list_of(text("=")),
        Where.JSON_STEP,
        spellings=("environment_string",),
    ),
    KeySpec("onSuccess", "Whether it runs after success.", boolean(), Where.JSON_STEP, spellings=("on_success",)),
    KeySpec(
        "onFailure",
        "Whether it runs after a failure.",
        boolean(),
        Where.JSON_STEP,
        more="With `onSuccess: false` it runs only then.",
        spellings=("on_failure",),
    ),
    KeySpec(
        "authConfig",
        "Credentials to pull the image: username, password and serveraddress.",
        map_of(absent_or(word())),
        Where.JSON_STEP,
        more="In place of the login that [`pistage registry login`](../guides/secrets.md#logins-of-registries) keeps.",
        spellings=("auth_config",),
    ),
)

#: Keys that the original project writes into exported pipelines; `finishedPipeliens` is its spelling.
IGNORED: Final = tuple(
    KeySpec(one, "Has no effect.", {}, places)
    for names, places in (
        ("id _id _class", JSON),
        ("isAvailable runningPipelines finishedPipeliens finished", Where.JSON_PIPELINE),
        ("nextPipelines", Where.JSON_TASK),
        ("alias", Where.JSON_TASK | Where.JSON_STEP),
    )
    for one in names.split()
)

KEYS: Final = (*_OF_STRUCTURE, *_OF_TASKS, *_OF_STEPS, *_SETTINGS, *_OF_REPOSITORIES, *_OF_RUNS, *_OF_JSON, *IGNORED)
