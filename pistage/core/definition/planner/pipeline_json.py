"""Planner for pipeline JSON, the dialect with `pipelineTasks` in which each step has its own container.

    {"name": "ci", "pipelineTasks": [
      {"name": "build", "steps": [{"image": "golang", "command": ["go", "build"]}]},
      {"name": "test", "dependencies": ["build"], "steps": [{"image": "golang", "command": ["go", "test"]}]}]}

Settings pass from the file to its tasks, and from each task to its steps.

The only templates are runtime expressions, such as `{{ .needs.build.outputs.version }}`. They are evaluated during the
run, and are therefore called "late" values. `RuntimeNames` lists what those of one task may read.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.declaration import KeyPlacement
from pistage.core.definition.document.fields import (
    boolean_field,
    check_keys,
    command_line_field,
    count_field,
    list_field,
    map_field,
    name_field,
    text_field,
    with_canonical_keys,
    wrong_kind,
)
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.names import normalised_reference
from pistage.core.definition.inputs import inputs_field
from pistage.core.definition.keys.levels import JSON_STEP, JSON_TASK, PIPELINE, PIPELINE_SPELLINGS, SETTINGS_AT
from pistage.core.definition.keys.settings import SharedSettings, read_settings, without
from pistage.core.definition.planner.container_checks import check_containers
from pistage.core.definition.planner.graph import checked_needs
from pistage.core.definition.planner.input_validation import validate_run_inputs
from pistage.core.definition.planner.plan_parts import PlanParts
from pistage.core.definition.planner.reservation import reservation_of
from pistage.core.definition.planner.task_builder import PlanBudget, TaskBuilder
from pistage.core.definition.readers.approvals import approval_field
from pistage.core.definition.readers.artifacts_and_caches import (
    FilesReader,
    names_of_artifacts,
    workspace_in_call,
    workspace_with_files,
)
from pistage.core.definition.readers.captions import caption_field
from pistage.core.definition.readers.concurrency import concurrency_field
from pistage.core.definition.readers.deployments import deploys_field
from pistage.core.definition.readers.env_vars import environment_field, is_variable
from pistage.core.definition.readers.images import check_image
from pistage.core.definition.readers.matrix import MatrixReader, names_in_matrix
from pistage.core.definition.readers.outputs import outputs_field
from pistage.core.definition.readers.plugin_settings import plugin_settings
from pistage.core.definition.readers.retries import check_growth
from pistage.core.definition.readers.schedules import crontab_field
from pistage.core.definition.readers.storage import declared_networks, declared_volumes, directory_field
from pistage.core.definition.repository.reuse import parameter_names, with_reuse
from pistage.core.definition.templates.parameter_checks import check_names
from pistage.core.definition.templates.rendering import LATE_IN_SERVICES, Renderer, with_each_service
from pistage.core.definition.templates.runtime_expressions import RuntimeNames, RuntimeString, names_of_group
from pistage.core.definition.templates.scope import Scope
from pistage.core.plans.approvals import Approval
from pistage.core.plans.env_files import names_env, names_mask_or_summary
from pistage.core.plans.plan import RETRIED_DEFAULT, RegistryAuth, SequenceBlock, Step, Task, When, Workspace
from pistage.core.plans.runtime_expressions import LateValue, Matrix, Output
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, shortened
from pistage.core.values.text import strip_invisible
from pistage.value import Frozen, replace

NAMELESS: Final = "pipeline"
#: The settings that a task in pipeline JSON passes on to its steps. `volumes` and `networks` are not valid keys of a
#: task. If a task has them anyway, they are reported as unknown, but its steps still inherit them.
_TASK_SETTINGS: Final = (
    *SETTINGS_AT[KeyPlacement.JSON_TASK],
    *(key for key in SETTINGS_AT[KeyPlacement.JSON_STEP] if key.name in {"volumes", "networks"}),
)


def plan_pipeline(
    root: MapNode,
    report: DocumentReport,
    given: Scope,
    renderer: Renderer,
    of_caller: PlanBudget | None = None,
    *,
    gets_files: bool = False,
) -> PlanParts | None:
    """Plan a pipeline JSON file. Its only templates are runtime expressions: steps get parameters as variables.

    If another pipeline calls the file, `of_caller` is that pipeline's budget, and the parameters are already validated.
    `gets_files` tells that the calling task passes artifacts to this pipeline, with its key `files`.
    """
    root = with_canonical_keys(report, root, PIPELINE_SPELLINGS)
    pipeline_name = _read_name(root, report)
    check_keys(report, root, PIPELINE)
    inputs = inputs_field(report, root.get("inputs"))
    if not of_caller:
        given = validate_run_inputs(inputs, given, report, renderer)
    check_names(given, report, node=None)  # checks the names of the parameters, which have no position in the file
    file_settings = read_settings(root, report, SETTINGS_AT[KeyPlacement.JSON_PIPELINE])
    nodes = _read_task_nodes(root, report)
    if not nodes:
        return None
    dependencies_as_written = {name: _read_dependencies(node, report) for name, node in nodes.items()}
    needs = checked_needs(dependencies_as_written, report, "task")
    # `may_share` is false while some master runs Pistage's first release, in which steps cannot share parameters.
    budget = of_caller or PlanBudget(may_share=renderer.may_share)
    planner = _TaskPlanner(report, given, renderer, budget, gets_files)
    outputs = {name: outputs_field(report, node.get("outputs")) for name, node in nodes.items()}
    artifacts = {name: names_of_artifacts(node.get("artifacts")) for name, node in nodes.items()}
    tasks = []
    for name, node in nodes.items():
        needed_outputs = {need: outputs[need] for need in needs[name]}
        readable = _readable_names(node, needed_outputs, nodes)
        task = planner.plan_task(name, node, needs[name], file_settings, readable)
        needed_artifacts = {need: artifacts[need] for need in needs[name]}
        task = planner.with_files(task, node, needed_artifacts, readable)
        tasks.append(replace(task, outputs=outputs[name]))
    schedule = crontab_field(root, report)
    return PlanParts(
        tasks=tuple(tasks),
        needs=needs,
        networks=declared_networks(report, root.get("networks")),
        volumes=declared_volumes(report, root.get("volumes")),
        schedules={} if schedule is None else {pipeline_name or "": schedule},
        start_node=_read_start_node(root, report),
        # The caption identifies the run in lists. Without a title, it consists of the run's parameters.
        caption=caption_field(report, title=None, scope=given, renderer=renderer),
        concurrency=concurrency_field(report, root.get("concurrency"), pipeline_name or ""),
    )


def _readable_names(
    task: MapNode, needed_outputs: Mapping[str, tuple[Output, ...]], task_nodes: Mapping[str, MapNode]
) -> RuntimeNames | None:
    """Return what a task's runtime expressions may read. None means nothing, so braces in its strings are literal."""
    needed_matrices = [need for need in needed_outputs if task_nodes[need].get("matrix") is not None]
    names = names_of_group(needed_outputs, needed_matrices, names_in_matrix(task.get("matrix")))
    has_outputs = any(needed_outputs.values())
    # `with_legs` names the needed tasks that have a matrix, and `matrix` names the task's own matrix variables.
    has_matrices = bool(names.with_legs or names.matrix)
    return names if has_outputs or has_matrices else None


def _read_name(root: MapNode, report: DocumentReport) -> str | None:
    """Read the `name` of a JSON pipeline file, or warn and return a default name if the key is absent.

    The key is optional because older files from the original Pistage project lack it. A pipeline with `crontab` or
    `after` must have a name, since those triggers are stored by pipeline name.
    """
    if any(root.get(key) is not None for key in ("name", "crontab", "after")):
        return name_field(report, root.get("name"), root)
    report.warn(root, "no-name", f"there is no 'name': the run is called '{NAMELESS}'", "add 'name: …'")
    return NAMELESS


def _read_task_nodes(root: MapNode, report: DocumentReport) -> dict[str, MapNode]:
    """Return the nodes of the tasks, keyed by name."""
    found: dict[str, MapNode] = {}
    node = root.entries["pipelineTasks"]
    items = list_field(report, node, "pipelineTasks", "a list of tasks")
    is_null = root.get("pipelineTasks") is None
    if not items and (isinstance(node, ListNode) or is_null):  # `list_field` has reported any other kind of value
        report.error(node, "empty", "pipelineTasks is empty", "give it a task with 'name' and 'steps'")
    for item in items:
        mapping = map_field(report, item, "a task")
        if mapping is None:
            continue
        mapping = with_canonical_keys(report, mapping, PIPELINE_SPELLINGS)
        check_keys(report, mapping, JSON_TASK)
        name = name_field(report, mapping.get("name"), mapping)
        if name is None:
            continue
        if name in found:
            report.error(
                mapping.entries["name"], "repeated-name", f"two tasks are called '{shortened(name)}'", "rename one"
            )
        found.setdefault(name, mapping)
    return found


def _read_dependencies(node: MapNode, report: DocumentReport) -> list[ScalarNode]:
    items = list_field(report, node.get("dependencies"), "dependencies", "a list of names of tasks")
    names = []
    for item in items:
        is_text = text_field(report, item, "a dependency") is not None  # reports an error otherwise
        if is_text and isinstance(item, ScalarNode):
            names.append(normalised_reference(item))
    return names


def _read_start_node(root: MapNode, report: DocumentReport) -> ScalarNode | None:
    """Read `startNode`, the name of the task to start at. That task's dependencies are skipped."""
    node = root.get("startNode")
    is_named = text_field(report, node, "startNode") is not None
    return normalised_reference(node) if is_named and isinstance(node, ScalarNode) else None


class _TaskPlanner(Frozen, kw_only=False):
    """Plans the tasks and steps of one pipeline JSON file."""

    report: DocumentReport
    run_parameters: Scope
    renderer: Renderer
    budget: PlanBudget  # how many steps and bytes the plan may still grow by
    gets_files: bool = False

    def plan_task(
        self,
        name: str,
        node: MapNode,
        needs: tuple[str, ...],
        file_settings: SharedSettings,
        readable: RuntimeNames | None,
    ) -> Task:
        """Plan one task of a pipeline JSON file, with its steps."""
        report = self.report
        matrix, late_lists = self._read_matrix(node, readable)
        node = self._with_runtime_expressions(node, ("agent",), readable)
        settings = read_settings(node, report, _TASK_SETTINGS).over(file_settings)
        settings = replace(settings, workspace=self._choose_workspace(node, settings.workspace))
        builder = TaskBuilder(
            self.budget,
            parameter_names=parameter_names(node.get("reuse"), self.run_parameters, report),
            owns_retry=node.get("retry") is not None,
        )
        builder.add_constraints(settings.constraints)
        builder.add_approval(self._read_approval(node, readable), report, node)
        builder.add_environment(deploys_field(report, node.get("deploys")), report, node)
        # `retires` names an environment that the task shuts down.
        builder.add_environment(deploys_field(report, node.get("retires"), "retires"), report, node, is_retirement=True)
        steps_node = node.get("steps")
        items = list_field(report, steps_node, "steps", "a list of steps")
        if not items and (steps_node is None or isinstance(steps_node, ListNode)):
            report.error(steps_node or node, "empty", f"the task '{shortened(name)}' has no steps", "give it 'steps'")
        steps = [self._plan_step(item, settings, builder, readable) for item in items]
        body = SequenceBlock(name=name, children=tuple(step for step in steps if step is not None))
        contexts = tuple(builder.contexts)
        check_growth(report, settings.retry, name, contexts)  # warns if `retry.memory` can raise no memory limit
        parameters = builder.shared_parameters()  # must precede reading `builder.late`, which this may extend
        task = Task(
            name=name,
            body=body,
            contexts=contexts,
            needs=needs,
            services=tuple(builder.services.values()),
            parameters=parameters,
            late=(*late_lists, *builder.late),
            matrix=matrix,
            may_fail=boolean_field(report, node.get("mayFail"), "mayFail"),
            constraints=tuple(builder.constraints),
            resources=reservation_of(body, contexts, builder.services.values()),
            names_env=names_env(body.steps()),
            names_mask_or_summary=names_mask_or_summary(body.steps()),
            **builder.task_fields(settings, body),  # the task's other settings, such as `retry` and `timeout_s`
        )
        check_containers(task, report, node)
        return task

    def with_files(
        self, task: Task, node: MapNode, needed: Mapping[str, frozenset[str]], readable: RuntimeNames | None
    ) -> Task:
        """Read the `artifacts`, `files`, `reports` and `reuse` keys of a task in pipeline JSON, and return the task
        with these settings.
        """
        node = self._with_runtime_expressions(node, ("artifacts", "reports"), readable)
        reader = replace(self._files_reader(), steps=tuple(task.steps()))
        parsed = reader.of_group(node.get("artifacts"), node.get("files"), node.get("reports"), needed)
        late_values = (*task.late, *parsed.late)
        task = replace(task, artifacts=parsed.artifacts, files=parsed.files, reports=parsed.reports, late=late_values)
        names = parameter_names(node.get("reuse"), self.run_parameters, self.report)
        return with_reuse(task, node.get("reuse"), self.report, parameters=names)

    def _choose_workspace(self, node: MapNode, configured: Workspace | None) -> Workspace | None:
        """Decide whether a task's containers share a workspace, which plugins and received or stored files need."""
        workspace = configured
        if self.gets_files:
            workspace = workspace_in_call(workspace, node, self.report)
        has_plugin = any(isinstance(step, MapNode) and step.get("settings") is not None for step in _steps_of(node))
        if has_plugin and not workspace:
            workspace = Workspace.SHARED
        return workspace_with_files(workspace, _files_of(node), self.report)

    def _read_approval(self, node: MapNode, readable: RuntimeNames | None) -> Approval | None:
        def render(message: Node) -> Node | None:
            scope = replace(self.run_parameters, late=readable)
            return message if readable is None else self.renderer.late_texts(message, scope, self.report)

        return approval_field(self.report, node.get("approve"), render)

    def _files_reader(self) -> FilesReader:
        return FilesReader(self.report, self.renderer, self.run_parameters, has_templates=False)

    def _read_matrix(self, node: MapNode, readable: RuntimeNames | None) -> tuple[Matrix | None, tuple[LateValue, ...]]:
        """Return a task's matrix, and the runtime expressions that compute its lists."""
        # A matrix cannot read its own values.
        without_matrix = replace(readable, matrix=frozenset()) if readable else None
        scope = replace(self.run_parameters, late=without_matrix)
        matrix, lists = MatrixReader(self.report, self.renderer, scope).read(node.get("matrix"))
        at_once = count_field(self.report, node.get("maxParallel"), "maxParallel", most=limits.LEGS_MAX, least=1)
        fail_fast = boolean_field(self.report, node.get("failFast"), "failFast")
        if node.get("matrix") is None and (at_once or fail_fast):
            self.report.error(node, "no-effect", "'maxParallel' and 'failFast' require a 'matrix'", "add one")
        if matrix:
            matrix = replace(matrix, max_parallel=at_once, fail_fast=fail_fast)
        return matrix, lists

    def _with_runtime_expressions(self, node: MapNode, keys: Iterable[str], readable: RuntimeNames | None) -> MapNode:
        """Parse the runtime expressions in the values of `keys`, and in the node's services."""
        if readable is None:
            return node
        scope = replace(self.run_parameters, late=readable)
        entries = {
            key: self.renderer.late_texts(node.entries[key], scope, self.report) for key in keys if node.get(key)
        }
        parsed = {key: item for key, item in entries.items() if item}
        node = replace(node, entries={**node.entries, **parsed})
        return with_each_service(
            node, lambda service: self._with_runtime_expressions(service, LATE_IN_SERVICES, readable)
        )

    def _plan_step(
        self, item: Node, task_settings: SharedSettings, builder: TaskBuilder, readable: RuntimeNames | None
    ) -> Step | None:
        """Plan one step. Return None unless it is a mapping with `image`."""
        report = self.report
        mapping = map_field(report, item, "a step")
        if mapping is None:
            return None
        node = with_canonical_keys(report, mapping, PIPELINE_SPELLINGS)
        check_keys(report, node, JSON_STEP)
        node = self._with_runtime_expressions(node, ("environment", "image", "agent", "cache", "settings"), readable)
        step_settings = read_settings(node, report, SETTINGS_AT[KeyPlacement.JSON_STEP])
        settings = step_settings.over(task_settings)
        builder.add_constraints(step_settings.constraints)
        builder.add_services(settings.services, report, node)
        image = self._read_image(node)
        if image is None:
            return None
        step_id = builder.next_id()
        name = name_field(report, node.get("name"), node) if node.get("name") is not None else None
        plugin = plugin_settings(node.get("settings"), report, self.renderer, self.run_parameters, has_templates=False)
        env = {**_read_environment(node, report), **plugin.env}
        # The step's variables override inherited secrets of the same name.
        secrets = without(settings.secrets, env) | dict(plugin.secrets)
        # A step gets all of the run's parameters, or only those that its task lists in `reuse.parameters`. Steps have
        # no `with` here, so the step's scope is the same as the file's.
        step_parameters = builder.exported(self.run_parameters, of_file=self.run_parameters)
        step = Step(
            id=step_id,
            name=name or f"step {step_id}",
            context=builder.new_context(image, settings, _read_auth(node.get("authConfig"), report)),
            entrypoint=command_line_field(report, node.get("entryPoint"), "entryPoint"),
            command=command_line_field(report, node.get("command"), "command"),
            env=env,
            secrets=tuple(secrets.values()),
            parameters=self.renderer.parameters(step_parameters, report, node),
            workdir=directory_field(report, node.get("workingDir"), "workingDir") or "/workspace",
            timeout_s=step_settings.timeout_s,
            when=_read_when(node, report),
            retries=step_settings.tries or 0,
            # Pistage's first release (`may_share` is false) cannot choose which kinds of failure are retried.
            retried=step_settings.retried if builder.budget.may_share else RETRIED_DEFAULT,
            may_fail=boolean_field(report, node.get("mayFail"), "mayFail"),
            cache=self._files_reader().of_step(node.get("cache")),
            is_plugin=node.get("settings") is not None,
            **settings.fields_of(Step),
        )
        step = builder.sharing(step, step.parameters, report, node)  # moves common parameters to the task
        step = self.renderer.hide_secrets(step, step_parameters)  # replaces secret values with references
        step = builder.add_late_values(step, conditions=())  # records the step's runtime expressions on the task
        self.budget.spend_step(step, report, node)
        return step

    def _read_image(self, node: MapNode) -> str | None:
        image = text_field(self.report, node.get("image"), "image")
        if node.get("image") is None:
            self.report.error(node, "no-image", "a step needs an 'image'", "give it 'image': '…'")
        if image is None or isinstance(image, RuntimeString):
            return image
        check_image(strip_invisible(image), self.report, node.entries["image"])
        return strip_invisible(image)


def _steps_of(task: MapNode) -> tuple[Node, ...]:
    steps = task.get("steps")
    return steps.items if isinstance(steps, ListNode) else ()


def _files_of(task: MapNode) -> dict[str, Node | None]:
    return {key: task.get(key) for key in ("artifacts", "files", "reports")}


def _read_when(node: MapNode, report: DocumentReport) -> When:
    """Convert a step's `onSuccess` and `onFailure` to a `When`.

    - `onFailure: true` means that the step always runs.
    - Together with `onSuccess: false`, it means that the step runs only after a failure.
    - `onSuccess: false` alone has no effect, because files from the original Pistage project set it on steps that must
      run.
    """
    is_on_success = boolean_field(report, node.get("onSuccess"), "onSuccess", default=True)
    is_on_failure = boolean_field(report, node.get("onFailure"), "onFailure")
    if is_on_failure:
        return When.ALWAYS if is_on_success else When.FAILURE
    return When.SUCCESS


def _read_environment(node: MapNode, report: DocumentReport) -> dict[str, str]:
    """Merge the variables of `environmentString` and `environment`. The latter takes precedence."""
    found: dict[str, str] = {}
    for item in list_field(report, node.get("environmentString"), "environmentString", "a list of NAME=value"):
        text = text_field(report, item, "an item of environmentString")
        if text is None:
            continue
        name, equals, value = text.partition("=")
        if not equals:
            wrong_kind(report, item, "an item of environmentString", "NAME=value", "put a '=' after the name")
        elif is_variable(report, item, name):
            found[name] = value
    return found | environment_field(report, node.get("environment"), "environment")


def _read_auth(node: Node | None, report: DocumentReport) -> RegistryAuth | None:
    """Read the registry credentials in `authConfig`. Return None, meaning an anonymous pull, if it is absent or empty.

    Diagnostics never quote the values.
    """
    if node is None:
        return None
    if not isinstance(node, MapNode):
        report.error(node, "wrong-kind", "authConfig must be a mapping", "give it username, password and serveraddress")
        return None
    values = {"username": "", "password": "", "serveraddress": ""}
    for key, item in node.entries.items():
        name = key.replace("_", "").lower()
        if name not in values:
            report.slip(
                node,
                "unknown-key",
                "a key of authConfig is not recognized",
                f"the valid keys are {', '.join(values)}",
            )
        elif isinstance(item, ScalarNode):
            values[name] = "" if node.get(key) is None else item.text
        else:
            report.error(node, "wrong-kind", f"authConfig.{name} must be a string", "write it in quotes")
    if not any(values.values()):
        return None
    return RegistryAuth(
        username=values["username"], password=values["password"], server_address=values["serveraddress"]
    )
