"""Expands the tasks of a pipeline file into the steps of a plan, and assigns each step to a container.

A `dep` is replaced by the steps of the action that it names. For example, `[{dep: Setup, image: node}, {run: make}]`
becomes the steps of `Setup`, starting in a container of `node`, and then `make` in the container where `Setup` ended.
Expansion is therefore recursive: `Expander.group` expands a task's steps, and a `dep` expands the action's tasks.

Three parameters recur:

- `use` is the `CallSite` of the file being expanded, with all that its caller passes in. `use.is_root` means that the
  file's tasks become tasks of the run. It is false for an action that a `dep` inlines.
- `group` is a task as it is written in that file.
- `task` builds the task of the run, into which the groups of actions are inlined.

A *context* is a container of the plan. The *exit* of a step is the container that the next step inherits. A *verdict*
is an evaluated `when`, and is *late* if only the run can decide it.

Settings are merged with `a.over(b)`, which lets `a` win. The order is `use.beside` (on the calling `dep` step), the
step's, the group's, `use.own` (the file's), and `use.far` (the caller's task and file).
"""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core.definition.document.declaration import KeyPlacement
from pistage.core.definition.document.fields import check_unused_text
from pistage.core.definition.document.findings import DocumentReport, LintReport
from pistage.core.definition.keys.levels import SETTINGS_AT
from pistage.core.definition.keys.settings import SharedSettings, read_settings
from pistage.core.definition.planner import step_keys
from pistage.core.definition.planner.action_body import body_of
from pistage.core.definition.planner.call_sites import CallSite, has_own_images
from pistage.core.definition.planner.dep_warnings import StorageUsers, check_meaning
from pistage.core.definition.planner.gates import SkippedGates, skips_of_steps
from pistage.core.definition.planner.input_validation import validate_action_inputs
from pistage.core.definition.planner.isolation import ActionUse, Storage
from pistage.core.definition.planner.nesting import check_nested_group
from pistage.core.definition.planner.pipes import with_pipefail
from pistage.core.definition.planner.task_builder import PlanBudget, TaskBuilder
from pistage.core.definition.readers.approvals import approval_field
from pistage.core.definition.readers.artifacts_and_caches import FilesReader, workspace_in_call, workspace_with_files
from pistage.core.definition.readers.conditions import (
    ConditionResult,
    decide_when,
    evaluate_effects,
)
from pistage.core.definition.readers.deployments import deploys_field
from pistage.core.definition.readers.failure_hooks import FailureHooks
from pistage.core.definition.readers.images import (
    NO_CONTAINER,
    UNKNOWN,
    InheritedImages,
    PreviousContainer,
    check_inherits,
    container_left_by,
    inherited_context,
)
from pistage.core.definition.readers.matrix import MatrixReader, names_in_matrix
from pistage.core.definition.readers.scripts import program_of, title_of
from pistage.core.definition.readers.storage import declared_networks, declared_volumes
from pistage.core.definition.readers.tools import check_requirements
from pistage.core.definition.source.library import Library
from pistage.core.definition.source.parsing import Definition, StepSource, TaskSource
from pistage.core.definition.templates.rendering import Renderer, SpecialValues
from pistage.core.definition.templates.runtime_expressions import MATRIX, RuntimeNames, RuntimeString
from pistage.core.definition.templates.scope import Scope, ScopedParameter, ValueSupplier
from pistage.core.definition.templates.secret_values import SecretText
from pistage.core.definition.templates.taint import mark_tainted
from pistage.core.definition.templates.template import has_template
from pistage.core.definition.templates.untrusted_inputs import MESSAGE_INPUTS
from pistage.core.definition.templates.unused_parameters import UsedParameters, used_in
from pistage.core.plans.builds import ENGINE_IMAGE
from pistage.core.plans.languages import SHELL
from pistage.core.plans.plan import (
    RETRIED_DEFAULT,
    FailureClass,
    Network,
    Program,
    SequenceBlock,
    Step,
    Task,
    Volume,
    When,
    Workspace,
)
from pistage.core.plans.plan import Node as PlanNode
from pistage.core.plans.runtime_expressions import LateValue, Matrix
from pistage.core.plans.tools import with_own_variables
from pistage.core.plans.variants import step_name_for
from pistage.core.values.nodes import MapNode, SourcePosition, shortened
from pistage.value import Frozen, Mutable, field, replace

#: Keys that are not valid on a `dep` step, each with a hint on what to do instead.
_NOT_BESIDE_DEP = {
    "cache": "write it in the steps of the action",
    "settings": "pass parameters to the action in 'with'",
}


class StepSurroundings(Frozen, kw_only=False):
    """What the planner needs to know about a step's task in order to expand the step.

    `base` and `images` are the settings and images that the step inherits. `previous` is the previous step's container,
    and `task` is the builder to which the step is added.
    """

    base: SharedSettings
    images: InheritedImages
    previous: PreviousContainer | None
    task: TaskBuilder


class ExpandedTask(Frozen, kw_only=False):
    """The result of expanding a task: its steps, the last step's container, its settings and its evaluated `when`."""

    children: tuple[PlanNode, ...]
    exit: PreviousContainer
    settings: SharedSettings
    verdict: ConditionResult
    image: str | None = None  # default image for the first step


class Expander(Mutable, kw_only=False):
    """Turns the tasks of a pipeline file into the steps of a plan, inlining the actions that they call.

    Along the way, it collects the declared volumes and networks, and the steps that lack a container image.
    """

    library: Library
    renderer: Renderer
    budget: PlanBudget = field(default_factory=PlanBudget)
    volumes: dict[str, Volume] = field(default_factory=dict)
    networks: dict[str, Network] = field(default_factory=dict)
    images_missing: list[str] = field(default_factory=list)
    used: dict[str, UsedParameters] = field(default_factory=dict)  # parameters read by each action encountered
    action_uses: list[ActionUse] = field(default_factory=list)
    actions_with_images: set[str] = field(default_factory=set)  # actions that take no image from a caller
    # For each volume and network, the `CallSite.chain` of the first file that declares it.
    declared_in: dict[Storage, tuple[str, ...]] = field(default_factory=dict)
    storage_users: StorageUsers = field(default_factory=StorageUsers)
    skipped_gates: SkippedGates = field(default_factory=set)

    def check_shared_storage(self, use: CallSite) -> None:
        """Warn about volumes and networks that the actions of the file `use` share by accident."""
        # Sharing is intended if this file declares the volume or network, or if it is external.
        intended = {one for one, chain in self.declared_in.items() if chain == use.chain}
        intended |= {("volume", name) for name, one in self.volumes.items() if one.is_external}
        intended |= {("network", name) for name, one in self.networks.items() if one.is_external}
        self.storage_users.check(intended)

    def settled(self, use: CallSite) -> CallSite:
        """Read the top-level settings of a pipeline file or action, and return a copy of `use` that includes them.

        `use` holds the parsed file and what the file gets from its caller. The volumes and networks that the file
        declares are also recorded for the plan.
        """
        report = use.definition.report
        if not use.definition.settings.entries:
            return use
        node = self.renderer.settings(use.definition.settings, use.scope, report)
        for name, volume in declared_volumes(report, node.get("volumes")).items():
            self.volumes.setdefault(name, volume)
            self.declared_in.setdefault(("volume", name), use.chain)
        for name, network in declared_networks(report, node.get("networks")).items():
            self.networks.setdefault(name, network)
            self.declared_in.setdefault(("network", name), use.chain)
        return replace(use, own=use.asking(read_settings(node, report, SETTINGS_AT[KeyPlacement.DEFINITION])))

    def group(self, use: CallSite, group: TaskSource, task: TaskBuilder) -> ExpandedTask:
        """Expand the task `group` into the steps of the plan, inlining the actions that its steps call.

        `use` holds the parameters and settings of the file that contains the task. Prepare `use` with `settled` first.
        """
        report = use.definition.report
        task.todos += group.todos  # what `pistage import` could not convert; it makes the task fail
        is_called_directly = len(use.chain) == use.call.depth + 1  # by a `dep` in a task of the run
        if task.takes_matrix and is_called_directly:  # the task's only step is this action, which has a matrix
            use, group = self._move_matrix_to_task(use, group, task)
        verdict = decide_when(group.when, use.scope, self.renderer, report, may_be_list=use.is_root)
        use = use.skipped(verdict.skip_reason)
        rendered = self.renderer.settings(group.settings, use.scope, report)
        own = use.asking(read_settings(rendered, report, SETTINGS_AT[KeyPlacement.TASK])).over(use.own)
        if use.is_root:
            own = _with_workspace(own, use, group, task)
            task.settings = own
        elif use.skip_reason is None and own.retry is not None and own.retry.limit == 0:
            task.has_unrepeatable_action = True
        self.storage_users.add(use, own, task)
        check_meaning(use, group, own, task)  # warns if inlining changes an action's retries, timeouts or other keys
        if not use.is_root and use.caller is not None:
            # Report the features that stop working in an inlined action, such as a matrix.
            check_nested_group(group, own, use.far, use.caller, action=use.definition.name, task=task)
            use = replace(use, conditions=_with_condition(use.conditions, verdict))
        if use.skip_reason is None:
            task.add_constraints(own.constraints, use.conditions)
            task.has_docker |= own.fields_of(Task).get("has_docker", False)
        self._ask_for_approval(use, group, task)
        self._add_environments(use, group, task)
        if use.skip_reason is not None and not use.is_filtered:
            self._note_skipped_gates(group, task)
        expanded = self._expand_steps(use, group, task, own.over(use.far), verdict)
        is_one_variant = self.renderer.matrix.parameter is not None
        if group.deploys is not None and use.skip_reason is None and not is_one_variant:
            steps = list(SequenceBlock(children=expanded.children).steps())
            self.skipped_gates.update((task.name, kind) for kind in skips_of_steps(steps, task.late))
        return expanded

    def _move_matrix_to_task(self, use: CallSite, group: TaskSource, task: TaskBuilder) -> tuple[CallSite, TaskSource]:
        """Make an action's matrix the matrix of the run's task, whose only step is that action.

        Return `use` with the matrix's names in its scope, and `group` without its matrix.
        """
        names = RuntimeNames(needs={}, matrix=names_in_matrix(group.matrix))
        task.matrix = matrix_of(group, use.scope, use.definition.report, self.renderer)
        # If the task is being planned for specific matrix values, `bound` adds those as the parameter `matrix`.
        scope = self.renderer.matrix.bound(replace(use.scope, late=names))
        return replace(use, scope=scope), replace(group, matrix=None)

    def _expand_steps(
        self, use: CallSite, group: TaskSource, task: TaskBuilder, settings: SharedSettings, verdict: ConditionResult
    ) -> ExpandedTask:
        """Expand the steps of `group` in order, passing each step's container on to the next step."""
        # The timeout and retries of a task of the run apply to the whole task, so its steps do not inherit them.
        base = replace(settings, timeout_s=None, retry=None) if use.is_root else settings
        first_images = self._first_images_of(use, group)
        images = first_images
        previous = use.entry
        children: list[PlanNode] = []
        for step in group.steps:
            expand = self._expand_command if step.dep is None else self._expand_dep
            node, exit_ = expand(use, step, StepSurroundings(base, images, previous, task))
            if exit_.context != NO_CONTAINER.context:  # a `build` or `publish` step leaves no container
                previous = exit_
                images = InheritedImages()  # later steps inherit that container instead of an image
            if node is not None:
                children.append(node)
        # Without a container, either all steps are `build` or `publish` steps, or no step could be expanded.
        # `UNKNOWN` stands for a container after an error, in a plan that is never used.
        exit_ = previous or (NO_CONTAINER if children else PreviousContainer(context=UNKNOWN))
        return ExpandedTask(tuple(children), exit_, settings, verdict, first_images.fallback)

    def _add_environments(self, use: CallSite, group: TaskSource, task: TaskBuilder) -> None:
        """Record the environments that `group` deploys to or removes (`retires`).

        Those of an action also apply to its caller. In a skipped group, the name is only checked to be a string.
        """
        report = use.definition.report
        for key, name in (("deploys", group.deploys), ("retires", group.retires)):
            if name is not None and use.skip_reason is None:
                rendered = self.renderer.node(name, use.scope, report, SpecialValues.LATE)
                environment = deploys_field(report, rendered, key)
                task.add_environment(environment, *_error_location(use, group), is_retirement=key == "retires")
            else:
                check_unused_text(report, name, key)

    def _note_skipped_gates(self, group: TaskSource, task: TaskBuilder) -> None:
        """Record the approval and the deployment of `group`, which a false condition keeps out of the plan."""
        if approval_field(LintReport().for_document(), group.approve, lambda message: message) is not None:
            self.skipped_gates.add((task.name, "approval"))
        if group.deploys is not None:
            self.skipped_gates.add((task.name, "deployment"))

    def _ask_for_approval(self, use: CallSite, group: TaskSource, task: TaskBuilder) -> None:
        """Make the task being built wait for a manual approval if `group`, the task as written in the file, has an
        `approve` key.

        The `approve` key of a skipped action is validated but has no effect.
        """
        report = use.definition.report
        approval = approval_field(
            report,
            group.approve,
            lambda message: self.renderer.node(message, use.scope, report, SpecialValues.LATE | SpecialValues.TEXT),
        )
        if use.is_root or use.skip_reason is None:
            task.add_approval(approval, *_error_location(use, group))

    def _first_images_of(self, use: CallSite, group: TaskSource) -> InheritedImages:
        """Return the container images that the first step of the task `group` inherits.

        An image set by the step that calls this action takes precedence. Next comes the task's `image`, then the
        file's.
        """
        groups = use.definition.groups
        # If every task has its own image, the file's image is never used. Check it once, with the first task.
        if group.name == groups[0].name and all(one.image is not None for one in groups):
            check_unused_text(use.definition.report, use.definition.image, "image")
        for node in (group.image, use.definition.image):
            if node is not None:
                own = step_keys.read_image(self.renderer, node, use.scope, use)
                return replace(use.images, fallback=own or use.images.fallback)
        return use.images

    # --- steps that run a command ---

    def _expand_command(
        self, use: CallSite, step: StepSource, surroundings: StepSurroundings
    ) -> tuple[PlanNode | None, PreviousContainer]:
        """Return the step of the plan, and its exit."""
        report = use.definition.report
        task = surroundings.task
        verdict = step_keys.read_condition(self.renderer, use, step)
        scope = step_keys.read_scope(self.renderer, use, step, verdict)
        own = step_keys.read_own_settings(self.renderer, step, scope, use)
        self.storage_users.add(use, own, task)
        base = surroundings.base.without_step_fields("tools") if step.is_plugin else surroundings.base
        settings = use.beside.over(own.over(base))
        build, publish, settings = step_keys.read_image_work(self.renderer, step, scope, use, settings)
        own_image = step_keys.read_image(self.renderer, step.node.get("image"), scope, use)
        images = surroundings.images
        image = ENGINE_IMAGE if build else (images.replacement or own_image or images.fallback)
        program = None if step.node.get("script") is None else program_of(step.node, report, self.library.languages)
        context = self._choose_container(use, step, surroundings, image, settings, program=program)
        step_keys.check_own_parameters(self.renderer, step, scope, report)
        if not scope.is_skipped:
            task.add_services(settings.services, report, step.node)
            task.add_constraints(own.constraints, _with_condition(use.conditions, verdict))
        hooks = use.reactions.over(step_keys.read_failure_hooks(self.renderer, step, scope, use))
        exported = task.exported(scope, use.scope) if use.is_root else scope  # the parameters that the command receives
        inherited = task.exported(use.scope, use.scope) if use.is_root else use.scope  # those among them of the file
        planned = Step(
            id=task.next_id(),
            name=_written_name(step, scope, is_program=program is not None),
            context=context,
            script=step_keys.read_script(self.renderer, step, scope, use),
            program=program,
            entrypoint=step_keys.read_arguments(self.renderer, step, "entrypoint", scope, use),
            command=step_keys.read_arguments(self.renderer, step, "command", scope, use),
            env=_env_of(step, own, settings),
            secrets=tuple(settings.secrets.values()),
            parameters=self.renderer.parameters(exported, report, step.node),
            timeout_s=settings.timeout_s,
            when=verdict.when or When.SUCCESS,
            skip_reason=use.skip_reason or verdict.skip_reason,
            is_async=step.is_async or (use.is_root and use.definition.is_async),
            retries=(settings.tries or 0) if hooks.retries is None else hooks.retries,  # `on` overrides `retry`
            retried=self._retried_failures(settings, hooks),
            reentry=hooks.reentry or (),
            failed=hooks.failed or (),
            action=use.title,
            may_fail=step.may_fail,
            cache=FilesReader(report, self.renderer, scope).of_step(step.node.get("cache")),
            is_plugin=step.is_plugin,
            build=build,
            publish=publish,
            shell=step.shell.shell,
            compat=step.shell.compat,
            **settings.fields_of(Step),  # the settings that are copied to the step unchanged, such as `tools`
        )
        planned = self._finish_step(planned, use, step, task, verdict, exported=exported, inherited=inherited)
        return planned, NO_CONTAINER if build or publish else PreviousContainer(context=context)

    def _retried_failures(self, settings: SharedSettings, hooks: FailureHooks) -> tuple[FailureClass, ...]:
        """Return the classes of failure after which a step is retried."""
        has_old_masters = not self.budget.may_share  # they know only the default
        if hooks.retries is not None or has_old_masters:
            return RETRIED_DEFAULT
        return settings.retried

    def _finish_step(
        self,
        planned: Step,
        use: CallSite,
        step: StepSource,
        task: TaskBuilder,
        verdict: ConditionResult,
        *,
        exported: Scope,
        inherited: Scope,
    ) -> Step:
        """Check a newly built step, bring it into the form that the plan stores, and charge it to the plan's budget."""
        report = use.definition.report
        check_requirements(planned, report, step.node)
        planned = with_pipefail(planned, step.node, report)
        planned = planned if planned.name else replace(planned, name=default_name(planned))
        # The parameters that all steps share move from the step to its task, so that the plan holds them only once.
        file_parameters = self.renderer.parameters(inherited, report, step.node)
        planned = task.sharing(planned, file_parameters, report, step.node)
        planned = self.renderer.hide_secrets(planned, exported)
        planned = task.add_late_values(planned, _with_condition(use.conditions, verdict))
        self.budget.spend_step(planned, report, step.node)
        return planned

    def _choose_container(
        self,
        use: CallSite,
        step: StepSource,
        surroundings: StepSurroundings,
        image: str | None,
        settings: SharedSettings,
        *,
        program: Program | None,
    ) -> str:
        """Return the id of the step's container: a new one, or the previous step's if this step has no image."""
        if step.publish is not None:
            return surroundings.task.new_context("", SharedSettings())  # a `publish` step has no image
        report = use.definition.report
        if image is None and step.node.get("settings") is not None and not _has_command(step):
            message = "a step with only 'settings' runs a plugin image, but it has no image"
            report.error(step.node, "no-image", message, "give it an 'image', or a 'run'")
        if image is not None:
            if step.node.get("from") is not None:
                report.error(
                    step.node.keys["from"],
                    "bad-from",
                    "'from' has no effect on a step with an image",
                    "remove one of them",
                )
            return surroundings.task.new_context(image, settings)
        if surroundings.previous is not None:
            check_inherits(step.node, report)
            return inherited_context(surroundings.previous, step.node, report)
        if step.node.get("from") is not None:
            self._refuse_from(step, report)
        # The step has neither an image nor a container to continue in, so it gets a default image.
        if program is not None:
            language = self.library.languages.get(program.language)
            image = "" if language is None else language.image
            return surroundings.task.new_context(image, settings, language=program.language)
        if step.node.get("script") is not None:
            return UNKNOWN  # already reported for the script
        _, at = use.caller or (report, step.node)
        self.images_missing.append(str(at.path))
        return surroundings.task.new_context(self.library.default_image, settings, language=SHELL)

    # --- steps that call an action ---

    def _expand_dep(
        self, use: CallSite, step: StepSource, surroundings: StepSurroundings
    ) -> tuple[PlanNode | None, PreviousContainer]:
        """Return the action's steps as one node of the plan, and their exit. The node is None if loading fails."""
        assert step.dep is not None, "a step without a dep was expanded as one"
        report = use.definition.report
        verdict = step_keys.read_condition(self.renderer, use, step)
        for key, hint in _NOT_BESIDE_DEP.items():
            if step.node.get(key) is not None:
                message = f"'{key}' has no effect on a step with 'dep'"
                report.error(step.node.keys[key], "no-effect", message, hint)
        definition = self.library.definition_of(step.dep, report, use.chain, step.remote)
        callee = self._call_site_of(use, step, surroundings, definition, verdict)
        if definition is None or callee is None:
            return None, PreviousContainer(context=UNKNOWN)
        node, exit_ = self._inline_action(callee, surroundings.task)
        node = replace(
            node,
            name=_name_of(step, use.scope) or definition.name,
            when=verdict.when or callee.when or node.when,
            is_async=step.is_async or definition.is_async or node.is_async,
            may_fail=step.may_fail or node.may_fail,
        )
        return node, exit_

    def _inline_action(self, use: CallSite, task: TaskBuilder) -> tuple[PlanNode, PreviousContainer]:
        """Expand a called action into plan steps.

        Return those steps and the container in which the caller's next step can continue.
        """
        injected = self.renderer.scripts.injected  # the callers' values that became code; expanding adds to it
        count_before = len(injected)
        use = self.settled(use)
        definition = use.definition
        first_step = task.next_number
        groups = {group.name: self.group(use, group, task) for group in definition.groups}
        steps = range(first_step, task.next_number)
        if has_own_images(definition, self.actions_with_images):
            self.actions_with_images.add(use.chain[-1])
            # The action never uses the caller's fallback image, so `given_by_caller` must not count that image.
            use = replace(use, images=replace(use.images, fallback=None))
        # Record what the caller has passed in that could expose the action's secrets, or "" for nothing.
        injected_here = injected[count_before:]
        code = f"shell syntax or an image in '{shortened(injected_here[0].name, 40)}'" if injected_here else ""
        exposure = use.given_by_caller or code
        self.action_uses.append(ActionUse(action=use.chain[-1], task=task.name, steps=steps, given=exposure))
        exit_ = container_left_by({name: group.exit for name, group in groups.items()})
        blocks = {
            name: SequenceBlock(name=name, children=group.children, when=group.verdict.when or When.SUCCESS)
            for name, group in groups.items()
        }
        return body_of(definition, blocks), exit_

    def _call_site_of(
        self,
        use: CallSite,
        step: StepSource,
        surroundings: StepSurroundings,
        definition: Definition | None,
        verdict: ConditionResult,
    ) -> CallSite | None:
        """Render the parameters, settings and image that `step` passes to the action that it calls.

        If the action could not be loaded, `definition` and the result are None. The step's keys are still checked.
        """
        report = use.definition.report
        scope = replace(use.scope, is_skipped=use.scope.is_skipped or verdict.skip_reason is not None)
        assert step.dep is not None, "a step without a dep was expanded as one"
        name = step.dep.text
        binding = self.arguments(use, step, scope, f"with beside dep {name}")
        beside = step_keys.read_own_settings(self.renderer, step, scope, use)
        self.storage_users.add(use, beside, surroundings.task)
        image = surroundings.images.replacement
        if not image:
            image = step_keys.read_image(self.renderer, step.node.get("image"), scope, use)
        hooks = step_keys.read_failure_hooks(self.renderer, step, scope, use)
        if definition is None:
            return None
        inner_scope = self.scope_of_callee(use, step, scope, definition, binding)
        action_verdict = decide_when(definition.when, inner_scope, self.renderer, definition.report)
        skip_reason = use.skip_reason or verdict.skip_reason or action_verdict.skip_reason
        conditions = _with_condition(_with_condition(use.conditions, verdict), action_verdict)
        # With `effects`, an action declares that it changes something outside the task, which rules out `reuse`
        # and automatic retries. Only `reuse` needs a certain answer: otherwise it is safe to assume effects.
        effects = None if skip_reason else definition.node.get("effects")
        effects_report = definition.report if surroundings.task.has_reuse else None
        if evaluate_effects(effects, inner_scope, self.renderer, effects_report):
            surroundings.task.actions_with_effects.append(definition.name)
        surroundings.task.add_constraints(None if skip_reason else beside.constraints, conditions)
        # An action that names its own images does not inherit the `tools` of the caller's task. The images of the
        # actions that it calls in turn do not count here.
        names_own_images = has_own_images(definition, actions_with_images=())
        far = surroundings.base.without_step_fields("tools") if names_own_images else surroundings.base
        return CallSite(
            definition=definition,
            scope=replace(inner_scope, is_skipped=skip_reason is not None),
            far=far,
            chain=(*use.chain, step.dep.text),
            images=InheritedImages(replacement=image, fallback=surroundings.images.fallback),
            beside=use.beside.over(beside),
            reactions=use.reactions.over(hooks),
            entry=self._container_for_action(step, surroundings.previous, report),
            skip_reason=skip_reason,
            is_filtered=use.is_filtered,
            conditions=conditions,
            when=action_verdict.when,
            is_file=self.library.is_file(name),
            caller=use.caller or (report, step.node),
            call=use.call,
        )

    def arguments(self, use: CallSite, step: StepSource, scope: Scope, origin: str) -> dict[str, ScopedParameter]:
        """Render the `with` beside `dep` or `call`.

        The values are marked as binding, which means that no `with` in the callee overrides them. For a `call`,
        `CallPlanner` removes that mark afterwards.
        """
        binding = self.renderer.entries(step.with_, scope, use.definition.report, origin, is_binding=True)
        return self._mark_untrusted(binding, step.with_, use)

    def scope_of_callee(
        self,
        use: CallSite,
        step: StepSource,
        scope: Scope,
        definition: Definition,
        binding: Mapping[str, ScopedParameter],
    ) -> Scope:
        """Validate the result of `arguments` against the inputs of `definition`, and add its defaults."""
        assert step.dep is not None, "a step without a dep was expanded as one"
        report = use.definition.report
        name = step.dep.text
        if step.with_ is not None and definition.inputs is None:
            step_keys.check_unused_parameters(report, step.with_, self._used_by(name, definition), definition.name)
        given = validate_action_inputs(
            definition.inputs,
            Scope(binding, is_root=False, is_skipped=scope.is_skipped),
            self.renderer,
            report,
            name=definition.name,
            with_=step.with_,
            dep=step.dep,
        )
        pin = self.library.pins.get(name)
        if step.with_ is not None and pin is not None and pin.is_predefined:
            self._reject_untrusted_inputs(name, step.with_, given, scope, report)
        given = self.renderer.with_time(definition.node, definition.with_, given)  # adds `.schedule`, if it is read
        origin = f"with of action {definition.name}"
        inputs = definition.node.get("inputs")
        return self.renderer.defaults(definition.with_, given, definition.report, origin, inputs)

    def _mark_untrusted(
        self, binding: Mapping[str, ScopedParameter], with_: MapNode | None, use: CallSite
    ) -> dict[str, ScopedParameter]:
        """Mark the values that a file passes to its callee, for whose scripts they come from outside.

        Only those of the run's own file can expose the callee's secrets. If that file is a registered action that an
        admin has accepted, its values without templates cannot.
        """
        # The step is in the submitted file (`chain` is empty), or in a repository's file that `call` added to the run.
        is_in_own_file = use.is_root and (use.is_file or not use.chain)
        is_accepted = is_in_own_file and with_ is not None and self.library.is_root_accepted()
        written = with_.entries if with_ is not None and is_accepted else {}
        constants = {key for key, item in written.items() if not has_template(item)}
        is_stored = use.definition.report.keeps_running
        marked = {}
        for key, entry in binding.items():
            giver = ValueSupplier.CALLER if is_in_own_file and key not in constants else ValueSupplier.TRUSTED
            # With `q` or `raw` in its `with`, the caller has said how the shell is to read the value.
            is_decided = with_ is not None and self.renderer.has_shell_filter(with_.entries[key])
            # These values are refused in a script whatever their text is.
            has_own_rule = entry.is_free_text or isinstance(entry.value, RuntimeString | SecretText)
            marked[key] = mark_tainted(key, entry, giver, may_be_code=is_decided or has_own_rule, is_stored=is_stored)
        return marked

    def _used_by(self, name: str, action: Definition) -> UsedParameters:
        """Return the parameters that an action reads. Each action is analyzed once."""
        if name not in self.used:
            self.used[name] = used_in(action.node, self.renderer)
        return self.used[name]

    def _reject_untrusted_inputs(
        self, action: str, with_: MapNode, given: Scope, scope: Scope, report: DocumentReport
    ) -> None:
        """Report an error if a step passes free text from the user who started the run to a built-in action.

        The text could otherwise select the code that the action runs. The action inputs in `MESSAGE_INPUTS` are exempt,
        because they are only message text.
        """
        for key, item in with_.entries.items():
            if key not in MESSAGE_INPUTS and key in given.entries and given.entries[key].input_text:
                self.renderer.refuse_input_text(item, scope, report, f"as '{shortened(key, 40)}' of {action}")

    def _container_for_action(
        self, step: StepSource, previous: PreviousContainer | None, report: DocumentReport
    ) -> PreviousContainer | None:
        """Return the container in which the action that `step` calls can continue, taking `from` into account."""
        if step.node.get("from") is None:
            return previous
        if previous is None:
            self._refuse_from(step, report)
            return None
        return PreviousContainer(context=inherited_context(previous, step.node, report))

    def _refuse_from(self, step: StepSource, report: DocumentReport) -> None:
        message = "'from' cannot be used on the first step, because no step precedes it"
        report.error(step.node.keys["from"], "bad-from", message, "remove it")


def matrix_of(
    group: TaskSource, scope: Scope, report: DocumentReport, renderer: Renderer
) -> tuple[Matrix | None, tuple[LateValue, ...]]:
    """Read a task's `matrix` key.

    Return the matrix and, separately, those of its lists that can be evaluated only during the run, such as another
    task's output.

    The matrix is None if the task has none, or after an error.
    """
    # A list cannot refer to the matrix.
    scope = replace(scope, late=replace(scope.late, matrix=frozenset()) if scope.late else None)
    matrix, lists = MatrixReader(report, renderer, scope).read(group.matrix)
    # A matrix that reads the Git context may have no jobs for some commits, which skips the task.
    renderer.skips_by_git |= not scope.is_skipped and renderer.reads_git(group.matrix, scope)
    if matrix is None:
        return None, lists
    return replace(matrix, max_parallel=group.max_parallel, fail_fast=group.fail_fast), lists


def _error_location(use: CallSite, group: TaskSource) -> tuple[DocumentReport, SourcePosition]:
    """Return where to report an error about `group`: at the `dep` step that led to it, or else at the task itself."""
    return use.caller or (use.definition.report, group.node)


def _with_workspace(own: SharedSettings, use: CallSite, group: TaskSource, task: TaskBuilder) -> SharedSettings:
    """Return the settings `own` of a task of the run, completed by the workspace and the checkout that it needs."""
    report = use.definition.report
    gets_files = use.call.files and any(step.publish is None for step in group.steps)
    asked = workspace_in_call(own.workspace, group.node, report) if gets_files else own.workspace
    return replace(own, workspace=_workspace_of(group, asked, task, report), checkout=task.checkout)


def _workspace_of(
    group: TaskSource, asked: Workspace | None, task: TaskBuilder, report: DocumentReport
) -> Workspace | None:
    if task.checkout is not None and asked is Workspace.OWN:
        message = "a checkout needs one workspace for all containers of the task, not 'workspace: own'"
        report.error(group.node, "own-workspace", message, "remove 'workspace: own', or write 'checkout: false'")
    # A plugin works on the files produced by earlier steps.
    has_files = task.checkout is not None or any(step.node.get("settings") is not None for step in group.steps)
    keys_with_files = {"artifacts": group.artifacts, "files": group.files, "reports": group.reports}
    return workspace_with_files(asked or (Workspace.SHARED if has_files else None), keys_with_files, report)


def _env_of(step: StepSource, own: SharedSettings, settings: SharedSettings) -> Mapping[str, str]:
    """Return a step's variables. With `tools`, they also record which ones are set on the step itself."""
    if not settings.fields_of(Step).get("tools"):
        return settings.env
    # A task can have a command instead of `steps`. The `env` next to that command (`env_beside`) counts as the step's.
    beside = step.env_beside.entries if isinstance(step.env_beside, MapNode) else {}
    names = {*own.env, *own.secrets, *beside}
    return with_own_variables(settings.env, names & {*settings.env, *settings.secrets})


def _name_of(step: StepSource, scope: Scope) -> str | None:
    if not step.name:
        return step.name
    matrix_values = None if scope.has_secret(MATRIX) else scope.values.get(MATRIX)
    return step_name_for(step.name, matrix_values)


def _has_command(step: StepSource) -> bool:
    return any(step.node.get(key) is not None for key in ("run", "script", "command", "entrypoint"))


def _with_condition(conditions: tuple[RuntimeString, ...], verdict: ConditionResult) -> tuple[RuntimeString, ...]:
    return conditions if verdict.late is None else (*conditions, verdict.late)


def default_name(step: Step) -> str:
    """Return the name for an unnamed step: the first line of its command or script."""
    if step.build is not None:
        return "Build the image"
    if step.publish is not None:
        return "Publish the image"
    text = " ".join((*(step.entrypoint or ()), *(step.command or ())))
    if step.script is not None or step.program is not None:
        text = step.script or (step.program.text if step.program else "")
    lines = [line.strip() for line in text.splitlines() if line.strip() and not line.startswith("#!")]
    return shortened(lines[0]) if lines else f"step {step.id}"


def _written_name(step: StepSource, scope: Scope, *, is_program: bool) -> str:
    """Return the step's `name`, or else the title of its program, or else ""."""
    name = _name_of(step, scope)
    if not name and is_program:
        name = title_of(step.node)
    return name or ""
