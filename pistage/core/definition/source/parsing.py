"""Parser that turns a pipeline file with `run` or `tasks` into tasks and steps, whose templates are not yet rendered.

A file is either a single step, or has a mapping of tasks. A task has one of five forms:

    tasks:
      lint: [{run: ruff check}]             # a list of steps
      build: {steps: [{run: make}]}         # a mapping with `steps`
      test: {run: make test}                # a mapping with the command of its only step
      deploy: {call: ./deploy.yaml}         # a call of another pipeline
      pause: {wait: …}                      # a task that only waits

`keys.levels` defines which keys each form allows. Its names, and `Definition.groups`, call a task a "group".

`node.get(key)` is None if the key is absent or null, whereas `node.entries` has null values. `report.slip` reports a
probable mistake, which is an error in a new file but only a warning in a stored one.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from pistage.core import limits
from pistage.core.definition.document.fields import (
    boolean_field,
    check_keys,
    count_field,
    describe_node,
    list_field,
    map_field,
    name_field,
    strings_field,
    text_field,
    wrong_kind,
)
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.foreign_hints import hint_for_step
from pistage.core.definition.document.names import HINT, normalised_reference, problem_of_name, with_plain_spaces
from pistage.core.definition.document.tasks_key import TASKS_KEYS, tasks_key_of
from pistage.core.definition.document.unknown_keys import TRIGGERS_HINT, explain_unknown_key, misspelt_run
from pistage.core.definition.inputs import Inputs, inputs_field
from pistage.core.definition.keys.levels import (
    COMMANDS,
    DEFINITION,
    GROUP,
    HOMES,
    LEAF,
    SETTINGS,
    SHORT_GROUP,
    STEP,
    WITH_CALL,
)
from pistage.core.definition.readers.builds import NOT_WITH_BUILD
from pistage.core.definition.readers.outputs import outputs_field
from pistage.core.definition.readers.scripts import check_script
from pistage.core.definition.readers.shells import ShellSetting, read_shell_setting
from pistage.core.definition.repository.changes import ChangeCondition, changed_field
from pistage.core.definition.repository.events import Events, events_field, parts_of_on
from pistage.core.definition.repository.files import names_a_file, normalize_file_dep, path_of
from pistage.core.definition.repository.filter_warnings import check_events, check_paths
from pistage.core.definition.repository.filters import NameFilter, task_paths_field
from pistage.core.definition.repository.remote_files import RemoteFile, remote_file_field
from pistage.core.definition.source.shell_warnings import check_shell_text
from pistage.core.definition.source.task_caches import with_cache_of_task
from pistage.core.definition.source.waits import wait_before_steps
from pistage.core.plans.runtime_expressions import Output
from pistage.core.values.nodes import (
    ListNode,
    MapNode,
    Node,
    ScalarNode,
    SourcePosition,
    is_null,
    shortened,
    walk_nodes,
)
from pistage.core.wording import TODO
from pistage.value import Frozen, field, replace

_NO_SETTINGS = MapNode(entries={}, keys={})
#: In a single-step file, these keys apply to the implicit task rather than to the step.
_IMPLICIT_TASK_KEYS = ("artifacts", "reports", "approve", "deploys", "retires", "reuse")
#: In a single-step file, these keys apply to the file, as they do in a file with tasks.
_FILE_KEYS = DEFINITION.keys - {*TASKS_KEYS, "image", "description"}
#: In a single-step file, these keys belong to the file or its implicit task. All others belong to the step.
_NON_STEP_KEYS = _FILE_KEYS | {*_IMPLICIT_TASK_KEYS}

#: The steps whose container a pipeline cannot configure, with the reason.
_WITHOUT_CONTAINER = {
    "build": "the Dockerfile selects the base image, and 'build' has its own 'cache'",
    "publish": "the step has no container, and 'publish' has its own 'image'",
}


class StepSource(Frozen):
    """A step as written in a pipeline file, before its templates are rendered."""

    node: MapNode
    name: str | None
    dep: ScalarNode | None
    with_: MapNode | None
    on: MapNode | None  # its failure hooks, which are scripts to run after it fails
    is_async: bool
    settings: MapNode  # the keys in `SETTINGS`, such as `env`; unrelated to the key `settings` of a plugin
    remote: RemoteFile | None = None  # set if `dep` is the name of a file of another repository
    may_fail: bool = False
    shell: ShellSetting = field(default_factory=ShellSetting)  # merged with the shell of its task and its file
    # If a task or file has this step's command directly, instead of `steps`: the `env` written next to that command.
    env_beside: Node | None = None

    @property
    def is_plugin(self) -> bool:
        return self.node.get("settings") is not None

    @property
    def build(self) -> Node | None:
        """Return the value of `build`, or None unless it is the step's command key with the highest precedence."""
        return self.node.get("build") if _command_keys(self.node)[:1] == ["build"] else None

    @property
    def publish(self) -> Node | None:
        """Return the value of `publish`, or None unless it is the only command key. All others take precedence."""
        return self.node.get("publish") if _command_keys(self.node) == ["publish"] else None


class TaskSource(Frozen):
    """A task as written in a pipeline file, before its templates are rendered."""

    name: str
    node: SourcePosition
    steps: tuple[StepSource, ...]
    needs: tuple[ScalarNode, ...] = ()
    when: Node | None = None
    image: Node | None = None
    settings: MapNode = _NO_SETTINGS
    outputs: tuple[Output, ...] = ()
    matrix: Node | None = None
    # Whether its only step calls an action with a matrix; None if not yet known.
    has_matrix_of_action: bool | None = False
    max_parallel: int | None = None
    fail_fast: bool = False
    may_fail: bool = False
    artifacts: Node | None = None
    files: Node | None = None
    reports: Node | None = None
    approve: Node | None = None
    wait: Node | None = None
    deploys: Node | None = None
    retires: Node | None = None  # an environment that the task shuts down
    reuse: Node | None = None
    concurrency: Node | None = None
    split: Node | None = None
    paths: NameFilter | None = None
    changed: ChangeCondition | None = None
    checkout: Node | None = None
    call: StepSource | None = None  # `call` and `with`, in the form of a step with `dep`
    exported_artifacts: frozenset[str] | None = None  # of a call, once the planner has found its pipeline
    todos: tuple[str, ...] = ()  # the messages of the `todo` keys that replace its steps


class Definition(Frozen):
    """A parsed pipeline file. The same file can be registered as an action or run as a pipeline."""

    name: str
    node: MapNode
    report: DocumentReport
    groups: tuple[TaskSource, ...]
    inputs: Inputs | None
    with_: MapNode | None
    is_async: bool
    image: Node | None
    when: Node | None
    settings: MapNode
    node_count: int
    events: Events | None = None
    invalid_tasks: tuple[str, ...] = ()  # the tasks that are missing from `groups` because of their errors


class _Placeholder(NamedTuple):
    """An item of `steps` that has a `todo` instead of a command."""

    message: str


def parse_pistages(
    root: MapNode,
    report: DocumentReport,
    *,
    default_name: str | None = None,
    file: str = "",
    remote: RemoteFile | None = None,
) -> Definition | None:
    """Parse the root mapping of a pipeline file. Return None after an error that leaves nothing to plan.

    `file` is the file's path in its repository. File paths in `dep` are relative to it. `remote` is set if that is
    not the run's repository and commit.
    """
    name = default_name
    if root.get("name") is not None or name is None:
        name = name_field(report, root.entries.get("name"), root)
    tasks_key = tasks_key_of(root)  # the key that holds the tasks; a single-step file has none
    check_keys(report, root, DEFINITION if tasks_key else LEAF)
    is_async = boolean_field(report, root.get("async"), "async")
    with_ = map_field(report, root.get("with"), "with")
    # `has_time` allows an input's default to be the time of a schedule, as in `{{ .schedule.date }}`.
    inputs = inputs_field(report, root.get("inputs"), with_, has_time=True)
    triggers, failure_hooks = parts_of_on(root)  # `on` holds the file's triggers, and its only step's failure hooks
    events = events_field(report, triggers)
    check_events(report, triggers, events)
    _report_todos(root, report, has_work=True)  # a top-level `todo` is only a warning
    tasks = _parse_tasks(root, tasks_key, report) if tasks_key else _parse_single_step_file(root, failure_hooks, report)
    shell = read_shell_setting(root, report)
    tasks = tuple(replace(task, steps=_with_shell(task.steps, shell, report)) for task in tasks)
    if name is None or not tasks:
        return None
    return Definition(
        name=name,
        node=root,
        report=report,
        groups=tuple(_with_normalized_paths(task, file, remote) for task in tasks) if file else tasks,
        inputs=inputs,
        with_=with_,
        is_async=is_async,
        image=root.get("image") if tasks_key else None,
        when=root.get("when"),
        settings=_settings_in(root),
        node_count=sum(1 for _ in walk_nodes(root)),
        events=events,
        invalid_tasks=_invalid_tasks(root.get(tasks_key), tasks) if tasks_key else (),
    )


def unparsed_json(name: str, root: MapNode, report: DocumentReport) -> Definition:
    """Wrap a called pipeline JSON file. The result has no tasks, because that dialect has its own planner."""
    return Definition(
        name=name,
        node=root,
        report=report,
        groups=(),
        inputs=inputs_field(report, root.get("inputs")),
        with_=None,
        is_async=False,
        image=None,
        when=None,
        settings=_NO_SETTINGS,
        node_count=sum(1 for _ in walk_nodes(root)),
    )


def _report_todos(node: MapNode, report: DocumentReport, *, has_work: bool) -> tuple[str, ...]:
    """Report any `todo` key in `node`, and return its messages if the node is only a placeholder for unfinished work.

    A `todo` marks what `pistage import` could not convert. If the node also has a command or steps (`has_work`), it is
    only a warning. A placeholder is an error, except that with `defers_todos` its task fails during the run instead.
    """
    todo = node.entries.get("todo")
    if todo is None:
        return ()
    items = todo.items if isinstance(todo, ListNode) and todo.items else (todo,)
    messages = []
    add_finding = report.warn if has_work or report.lint_report.defers_todos else report.error
    for one in items:
        text = shortened(one.text, 400) if isinstance(one, ScalarNode) else ""
        messages.append(f"{TODO}{text or 'something is left to do here'}")
        add_finding(one, "todo", messages[-1], "make the change, then remove this 'todo'")
    return () if has_work else tuple(messages)


def _with_shell(steps: tuple[StepSource, ...], outer: ShellSetting, report: DocumentReport) -> tuple[StepSource, ...]:
    """Give each `run` step the shell settings from an `outer` level of the file, unless the step has its own.

    Then check each script for common mistakes.
    """
    merged = tuple(replace(step, shell=step.shell.over(outer)) if step.node.get("run") else step for step in steps)
    for step in merged:
        run = step.node.get("run")
        lines = strings_field(report, run, "run")
        if run is not None and lines is not None:
            check_shell_text(run, lines, report, has_shell=step.shell != ShellSetting())
    return merged


def _with_normalized_paths(task: TaskSource, file: str, remote: RemoteFile | None) -> TaskSource:
    """Normalize each `dep` or `call` that is a path relative to `file`, so that a file always has the same name."""

    def normalized(step: StepSource) -> StepSource:
        if step.dep is None or step.remote or not names_a_file(step.dep.text):
            return step
        text = normalize_file_dep(step.dep.text, file)
        # In a file of another repository, a path refers to that repository too.
        sibling = replace(remote, path=path_of(text)) if remote else None
        return replace(step, dep=replace(step.dep, text=sibling.name if sibling else text), remote=sibling)

    steps = tuple(map(normalized, task.steps))
    return replace(task, steps=steps, call=normalized(task.call) if task.call else None)


def _parse_single_step_file(
    root: MapNode, failure_hooks: Node | None, report: DocumentReport
) -> tuple[TaskSource, ...]:
    """Parse a pipeline file that consists of a single top-level step into one task named `main`.

    Settings such as `env` are not copied to the task, and remain settings of the file.
    """
    body = root.without(*_NON_STEP_KEYS)
    if failure_hooks is not None:
        body = replace(body, entries={**body.entries, "on": failure_hooks})
    step = _parse_step(body, report)
    if step is None:
        return ()
    step = replace(step, env_beside=root.get("env"))
    of_task: dict[str, Any] = {key: root.get(key) for key in _IMPLICIT_TASK_KEYS}
    return (TaskSource(name="main", node=root, steps=(step,), **of_task),)


def _parse_tasks(root: MapNode, key: str, report: DocumentReport) -> tuple[TaskSource, ...]:
    node = root.entries[key]
    if is_null(node):
        report.error(root.keys[key], "empty", f"{key} is empty", "add a task, such as 'main:' with a list of steps")
        return ()
    tasks_node = map_field(report, node, key, "a mapping of tasks")
    if tasks_node is None:
        return ()
    if not tasks_node.entries:
        report.error(tasks_node, "empty", f"{key} is empty", "add a task, such as 'main:' with a list of steps")
    parsed = [_parse_task(name, tasks_node, report) for name in tasks_node.entries]
    tasks = [task for task in parsed if task is not None]
    first_by_name = {task.name: task for task in reversed(tasks)}
    for task in tasks:
        if first_by_name[task.name] is not task:  # the keys differ only in their kind of space
            report.error(task.node, "repeated-name", f"two tasks are called '{task.name}'", "rename one of them")
    return tuple(tasks)


def _invalid_tasks(tasks_node: Node | None, tasks: tuple[TaskSource, ...]) -> tuple[str, ...]:
    parsed = {task.name for task in tasks}
    written = map(with_plain_spaces, tasks_node.entries) if isinstance(tasks_node, MapNode) else ()
    return tuple(name for name in written if name not in parsed)


def _parse_task(name: str, tasks_node: MapNode, report: DocumentReport) -> TaskSource | None:
    """Parse the task `name`, in whichever form it is written. Return None after an error that invalidates it."""
    if problem := problem_of_name(name):
        report.error(tasks_node.keys[name], "bad-name", f"the name of a task {problem}", HINT)
    node = tasks_node.entries[name]
    match node:
        case ListNode():
            # The whole task is its list of steps, so it has no keys of its own.
            return _task_from_step_list(name, steps=node, position=node, report=report, task_keys=_NO_SETTINGS)
        case MapNode() if node.get("call") and not any(node.get(key) for key in ("steps", *COMMANDS)):
            return _task_from_call(name, node, report)
        case MapNode():
            if node.get("call") is not None:
                _report_ignored_call(node, report)
            return _task_from_mapping(name, node, tasks_node.keys[name], report)
        case _:
            hint = "give it a list of steps: '- run: …' or '- dep: …'"
            if node.text == "":
                report.error(tasks_node.keys[name], "empty", f"the task '{name}' is empty", hint)
            else:
                message = f"a task must be a list of steps or a mapping with 'steps', not {describe_node(node)}"
                report.error(node, "wrong-kind", message, hint)
            return None


def _report_ignored_call(node: MapNode, report: DocumentReport) -> None:
    """Report the key `call` in a task that also has steps or a command."""
    message = "'call' has no effect in a task with steps"
    hint = "give the call a task of its own"
    report.slip(node.keys["call"], "misplaced-key", message, hint)


def _task_from_call(name: str, node: MapNode, report: DocumentReport) -> TaskSource | None:
    """Parse a task with `call`.

    Keys outside `SHORT_GROUP` are reported as unknown. Those in it that `WITH_CALL` lacks get a more specific error.
    """
    check_keys(report, node, SHORT_GROUP)
    _report_todos(node, report, has_work=True)
    ineffective = [key for key in node.entries if key in SHORT_GROUP.keys - WITH_CALL and node.get(key) is not None]
    for key in ineffective:
        hint = "write it in the called pipeline, and pass values in 'with'; or in a task that this one needs"
        report.error(node.keys[key], "no-effect", f"'{key}' has no effect in a task with 'call'", hint)
    callee = node.entries["call"]
    remote = None
    if isinstance(callee, MapNode):
        if (remote := remote_file_field(report, callee)) is None:
            return None
        # From here on, the remote file is treated like a name that was written at the key `repository`.
        callee = replace(callee.keys["repository"], text=remote.name)
    if text_field(report, callee, "call") is None or not isinstance(callee, ScalarNode):
        return None
    dep = normalised_reference(callee)
    with_ = map_field(report, node.get("with"), "with")
    call = StepSource(node=node, name=None, dep=dep, with_=with_, on=None, is_async=False, settings=_NO_SETTINGS)
    task = _build_task(name, (), node, report, task_keys=node.without(*ineffective))
    return replace(task, call=replace(call, remote=remote))


def _task_from_mapping(name: str, node: MapNode, at: SourcePosition, report: DocumentReport) -> TaskSource | None:
    """Parse a task written as a mapping, which has either `steps` or the command of its only step."""
    has_work = any(node.get(key) is not None for key in ("steps", *COMMANDS))
    if todos := _report_todos(node, report, has_work=has_work):
        return replace(_build_task(name, (), node, report, task_keys=node), todos=todos)
    has_steps_key = "steps" in node.entries
    if not has_steps_key and _command_keys(node):
        return _task_from_command(name, node, report)
    if not has_steps_key and node.get("wait") is not None:  # a task that only waits
        check_keys(report, node, GROUP)
        return _build_task(name, (), node, report, task_keys=node)
    # A task with a misspelled `run` was meant to have a command, so check it against the keys of that form.
    check_keys(report, node, SHORT_GROUP if not has_steps_key and misspelt_run(node.keys) else GROUP)
    if node.get("steps") is None:
        hint = "write 'run: …' with a command, or 'steps:' with a list"
        report.error(at, "no-steps", f"the task '{name}' has no 'steps'", hint)
        return None
    return _task_from_step_list(name, node.entries["steps"], node, report, task_keys=node)


def _task_from_command(name: str, node: MapNode, report: DocumentReport) -> TaskSource | None:
    """Parse a task that has the command of its only step directly, such as `test: {run: make test}`."""
    check_keys(report, node, SHORT_GROUP)
    keys_of_task = GROUP.keys - {"image", "cache"}  # these two go to the only step
    step = _parse_step(node.without(*keys_of_task), report)
    if step is None:
        return None
    step = replace(step, env_beside=node.get("env"))
    return _build_task(name, (step,), node, report, task_keys=node)


def _task_from_step_list(
    name: str, steps: Node, position: SourcePosition, report: DocumentReport, task_keys: MapNode
) -> TaskSource | None:
    """Parse a task that has a list of `steps`."""
    items = list_field(report, steps, f"the task '{name}'", "a list of steps")
    if not items:
        if isinstance(steps, ListNode):
            report.error(steps, "empty", f"the task '{name}' is empty", "give it a step: '- run: …' or '- dep: …'")
        return None
    parsed = [_parse_list_item(item, report) for item in items]
    valid_steps = [one for one in parsed if isinstance(one, StepSource)]
    todo_messages = tuple(one.message for one in parsed if isinstance(one, _Placeholder))
    if valid_steps and task_keys.get("cache") is not None:  # the task's cache moves to its first step
        first_with_cache = with_cache_of_task(task_keys, [step.node for step in valid_steps], report)
        valid_steps[0] = replace(valid_steps[0], node=first_with_cache)
    task = _build_task(name, tuple(valid_steps), position, report, task_keys)
    return replace(task, todos=todo_messages)


def _build_task(
    name: str, steps: tuple[StepSource, ...], position: SourcePosition, report: DocumentReport, task_keys: MapNode
) -> TaskSource:
    """Build a task from its parsed `steps` and its other keys."""
    needs = [need for need in _read_needs(task_keys, report) if text_field(report, need, "needs") is not None]
    shell = read_shell_setting(task_keys, report)
    return TaskSource(
        name=with_plain_spaces(name),
        node=position,
        steps=tuple(replace(step, shell=step.shell.over(shell)) if step.node.get("run") else step for step in steps),
        needs=tuple(normalised_reference(need) for need in needs if isinstance(need, ScalarNode)),
        when=task_keys.get("when"),
        image=task_keys.get("image") if "steps" in task_keys.entries else None,  # otherwise it belongs to the only step
        settings=_settings_in(task_keys),
        outputs=outputs_field(report, task_keys.get("outputs")),
        matrix=task_keys.get("matrix"),
        max_parallel=count_field(report, task_keys.get("max_parallel"), "max_parallel", most=limits.LEGS_MAX, least=1),
        fail_fast=boolean_field(report, task_keys.get("fail_fast"), "fail_fast"),
        may_fail=boolean_field(report, task_keys.get("may_fail"), "may_fail"),
        artifacts=task_keys.get("artifacts"),
        files=task_keys.get("files"),
        reports=task_keys.get("reports"),
        approve=task_keys.get("approve"),
        wait=wait_before_steps(task_keys, report) if steps else task_keys.get("wait"),
        deploys=task_keys.get("deploys"),
        retires=task_keys.get("retires"),
        reuse=task_keys.get("reuse"),
        concurrency=task_keys.get("concurrency"),
        paths=check_paths(report, task_keys.get("paths"), task_paths_field(report, task_keys.get("paths"))),
        split=task_keys.get("split"),
        changed=_read_changed(task_keys.get("changed"), report),
        checkout=task_keys.get("checkout"),
    )


def _read_changed(node: Node | None, report: DocumentReport) -> ChangeCondition | None:
    if (changed := changed_field(report, node)) is not None:
        check_paths(report, node.get("files") if isinstance(node, MapNode) else node, changed.files, "changed")
    return changed


def _read_needs(task_keys: MapNode, report: DocumentReport) -> tuple[Node, ...]:
    node = task_keys.get("needs")
    return (node,) if isinstance(node, ScalarNode) else list_field(report, node, "needs", "a list of tasks")


def _parse_list_item(node: Node, report: DocumentReport) -> StepSource | _Placeholder | None:
    """Parse an item of `steps`. Return None after an error."""
    if not isinstance(node, MapNode):
        hint = hint_for_step(node.text) if isinstance(node, ScalarNode) and node.text else None
        report.error(
            node, "wrong-kind", f"a step must be a mapping with 'run' or 'dep', not {describe_node(node)}", hint
        )
        return None
    check_keys(report, node, STEP)
    if todos := _report_todos(node, report, has_work=any(node.get(key) is not None for key in COMMANDS)):
        return _Placeholder(todos[0])
    _check_keys_that_need_run(node, report)
    return _parse_step(node, report)


def _check_keys_that_need_run(node: MapNode, report: DocumentReport) -> None:
    """Report `shell` or `compat` in a step that has no `run`."""
    keys_of_run = [key for key in ("shell", "compat") if node.get(key)]
    if keys_of_run and node.get("run") is None:
        key = keys_of_run[0]
        report.slip(
            node.keys[key], "no-effect", f"'{key}' applies only to 'run', which this step does not have", "remove it"
        )


def _parse_step(node: MapNode, report: DocumentReport) -> StepSource | None:
    """Parse one step. This checks only the types of its values; their content is checked after rendering."""
    dep = node.get("dep")
    name = name_field(report, node.get("name"), node) if node.get("name") is not None else None
    has_valid_texts = _check_image_and_run(node, report)
    has_valid_command = _check_command(node, report)
    if dep is not None and text_field(report, dep, "dep") is None:
        return None
    step = StepSource(
        node=node,
        name=name,
        dep=normalised_reference(dep) if isinstance(dep, ScalarNode) else None,
        with_=map_field(report, node.get("with"), "with"),
        on=_read_failure_hooks(node.get("on"), report),
        is_async=boolean_field(report, node.get("async"), "async"),
        settings=_settings_in(node),
        may_fail=boolean_field(report, node.get("may_fail"), "may_fail"),
        shell=read_shell_setting(node, report) if node.get("run") else ShellSetting(),
    )
    return step if has_valid_texts and has_valid_command else None


def _read_failure_hooks(node: Node | None, report: DocumentReport) -> MapNode | None:
    if node is None or isinstance(node, MapNode):
        return node
    wrong_kind(report, node, "on", "a mapping with 'retry', 'reentry' or 'failed'", TRIGGERS_HINT)
    return None


def _check_image_and_run(node: MapNode, report: DocumentReport) -> bool:
    """Check the types of a step's `image` and `run`. Return whether both are valid or absent."""
    image = node.get("image")
    run = node.get("run")
    is_image_fine = image is None or text_field(report, image, "image") is not None
    lines = None if run is None else strings_field(report, run, "run")
    return is_image_fine and (run is None or lines is not None)


def _command_keys(node: MapNode) -> list[str]:
    """Return the keys that say what a step runs, such as `dep` or `run`, by precedence. The first one takes effect."""
    return [key for key in COMMANDS if node.get(key) is not None]


def _check_build(node: MapNode, report: DocumentReport) -> None:
    """Report the keys of a step that conflict with `build` or `publish`."""
    command_keys = _command_keys(node)
    if not command_keys:
        return
    first, *others = command_keys
    for key in others:
        if key in _WITHOUT_CONTAINER:
            _report_ignored_build(node, key, first, report)
    if first not in _WITHOUT_CONTAINER:
        return
    for key in NOT_WITH_BUILD:
        if node.get(key) is not None:
            hint = f"remove it; {_WITHOUT_CONTAINER[first]}"
            report.error(node.keys[key], "no-effect", f"'{key}' has no effect in a step with '{first}'", hint)


def _report_ignored_build(node: MapNode, key: str, command_key: str, report: DocumentReport) -> None:
    """Report that `key`, which is `build` or `publish`, has no effect because the step also has `command_key`."""
    value = node.entries[key]
    message = f"'{key}' has no effect in a step with '{command_key}'"
    # If the command follows a `build` or `publish` mapping, its line probably lacks the dash that starts a new
    # step, so the diagnostic points to that line.
    lacks_dash = isinstance(value, MapNode) and node.keys[command_key].line > node.keys[key].line
    hint = "give each its own step, starting with '- '"
    report.slip(node.keys[command_key if lacks_dash else key], "misplaced-key", message, hint)


def _check_command(node: MapNode, report: DocumentReport) -> bool:
    """Check that a step says what to run, and in only one way. Return whether the step can be planned."""
    _check_build(node, report)
    command_keys = _command_keys(node)
    if not command_keys:
        _report_missing_command(node, report)
        return False
    # These are `dep`, `run`, `script`, `command` and `entrypoint`. A plugin, `build` or `publish` needs none of them.
    present = [key for key in command_keys if key not in {"settings", *_WITHOUT_CONTAINER}]
    return _check_conflicting_commands(node, present, report) and check_script(node, report)


def _report_missing_command(node: MapNode, report: DocumentReport) -> None:
    """Report a step without a command, unless it has one under another CI tool's key, which is already an error."""
    unknown = [key for key in node.keys if key not in STEP.keys and node.get(key) is not None]
    # `called` is the Pistage key that corresponds to another tool's key. `check_keys` has reported such a key as a
    # slip. Where slips are forgiven, that was only a warning, so the error below is still needed.
    pistage_equivalents = (explain_unknown_key(key, STEP, homes=HOMES).called for key in unknown)
    is_already_reported = not report.keeps_running and any(name in COMMANDS for name in pistage_equivalents)
    if not is_already_reported:
        report.error(
            node, "no-run", "a step needs 'run' or 'dep'", "write 'run: …' with a command, or 'dep: …' with an action"
        )


def _check_conflicting_commands(node: MapNode, present: list[str], report: DocumentReport) -> bool:
    """Report a step whose command keys, `present`, exclude each other. Return whether the step can still be planned."""
    if "dep" in present and len(present) > 1:
        others = " and ".join(f"'{key}'" for key in present[1:])
        message = f"a step with 'dep' does not run its {others}"
        hint = f"start a new step with '- ', or remove {others}"
        report.slip(node.keys[present[1]], "dep-wins", message, hint, effect="")  # the message states the effect
    elif "run" in present and len(present) > 1:
        report.error(
            node.keys[present[1]],
            "run-and-command",
            f"a step has both 'run' and '{present[1]}'",
            "'run' is a shell script; for an image without a shell use only 'command'",
        )
        return False
    elif "script" in present and len(present) > 1:
        report.error(
            node.keys[present[1]],
            "script-and-command",
            f"a step has both 'script' and '{present[1]}'",
            "'script' is code for its language's interpreter; remove one of them",
        )
        return False
    return True


def _settings_in(node: MapNode) -> MapNode:
    """Return `node` with only the keys that are in `SETTINGS`."""
    return node.without(*(node.entries.keys() - SETTINGS))
