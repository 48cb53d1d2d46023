"""Builder for a task's containers, step ids and services, and the budget that limits the size of a plan.

Some templates can be evaluated only during the run, such as those that read another task's outputs. The renderer
returns them as `RuntimeString`. The builder stores each as a plain string, and adds a `LateValue` to the task that says
where the result belongs. For example, such a template in the variable `VERSION` of step 2 adds

    LateValue(kind=LateKind.ENV, at="2", name="VERSION", text=…)

The owner (`at`) of a late value is the id of a step, container, service or conditional constraint, or "" for the task.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from pistage.core import limits
from pistage.core.bounded_cache import compile_regex
from pistage.core.definition.document.findings import DocumentReport, StopError
from pistage.core.definition.keys.settings import SharedSettings
from pistage.core.definition.readers.agent_labels import RuntimeConstraint
from pistage.core.definition.readers.artifacts_and_caches import runtime_patterns
from pistage.core.definition.templates.runtime_expressions import RuntimeString
from pistage.core.definition.templates.scope import Scope
from pistage.core.demand import constraint_text
from pistage.core.plans.approvals import Approval
from pistage.core.plans.artifacts_and_caches import Cache
from pistage.core.plans.env_vars import bytes_of, omitted_parameters, oversized_arguments, variable_of
from pistage.core.plans.git import Checkout
from pistage.core.plans.plan import (
    Block,
    Constraint,
    Context,
    FailureClass,
    Parameter,
    RegistryAuth,
    Retry,
    Service,
    Step,
    Task,
    When,
    Workspace,
)
from pistage.core.plans.registries import digest_in
from pistage.core.plans.runtime_expressions import LateKind, LateText, LateValue, Matrix
from pistage.core.plans.service_steps import service_step
from pistage.core.plans.shared_parameters import SharedParameters, size_of
from pistage.core.values.nodes import SourcePosition, shortened
from pistage.value import Mutable, field, replace

_STEP_BYTES = 50  # the least that a step adds to the JSON of a plan, excluding its strings
_Constraints = tuple[Constraint | RuntimeConstraint, ...]
_TOO_LONG_HINT = "pass it in a file"
_TOO_LARGE_HINT = "split the work into several runs"
_WHOLE_TASK = ""  # the owner of a late value that belongs to the task itself


class _ConditionalConstraints(NamedTuple):
    """A step's requirements on agent labels, and the `when` conditions that decide during the run whether it runs."""

    constraints: _Constraints
    conditions: tuple[RuntimeString, ...]


class ArgumentSizeChecker(Mutable, kw_only=False):
    """Checks that the command arguments and environment variables of steps are short enough to pass to a process.

    It caches the size of each set of parameters, because many steps share the same set.
    """

    # Sizes by the `id` of a tuple of parameters. The tuple is kept too, so that its id cannot be reused.
    _measured: dict[int, tuple[tuple[Parameter, ...], int]] = field(default_factory=dict)

    def check(self, step: Step, report: DocumentReport, at: SourcePosition) -> None:
        """Report the command arguments and environment variables of `step` that are too long to pass to a process.

        An oversized parameter is an error only if the step reads its variable.
        """
        texts = (*step.env.values(), *(step.entrypoint or ()), *(step.command or ()), step.script or "")
        names_bytes = sum(bytes_of(f"{name}=") for name in step.env)
        total_bytes = self._bytes_in(step.parameters) + names_bytes + sum(map(bytes_of, texts))
        # If everything together is within the limit for one argument, no single argument or variable can exceed it.
        if total_bytes <= limits.WORD_BYTES_MAX or step.skip_reason:
            return
        for excess in oversized_arguments(step):
            report.error(at, "argument-too-long", excess, _TOO_LONG_HINT)
        searched = (*texts, *_hook_scripts(step), step.program.text if step.program else "")
        for parameter in omitted_parameters(step):  # too large to be put into the step's environment
            variable = variable_of(parameter.name)
            if any(_mentions(text, variable) for text in searched):
                name = shortened(parameter.name, 40)
                size = bytes_of(parameter.value)
                report.error(
                    at,
                    "argument-too-long",
                    f"the parameter '{name}' has {size} bytes: too long for {variable}, which the step reads",
                    f"{_TOO_LONG_HINT}, or put {{{{ .{name} | q }}}} into 'run'",
                )

    def _bytes_in(self, parameters: tuple[Parameter, ...]) -> int:
        key = id(parameters)
        if key not in self._measured:
            size = sum(bytes_of(f"{variable_of(each.name)}={each.value}") for each in parameters)
            self._measured[key] = (parameters, size)
        _, size = self._measured[key]
        return size


class PlanBudget(Mutable, kw_only=False):
    """The number of steps and bytes that may still be added to a plan.

    The planner reduces both as it inlines actions, so that a small file cannot produce a huge plan.
    """

    steps: int = limits.PLAN_STEPS_MAX
    bytes: int = limits.PLAN_BYTES_MAX
    may_share: bool = True  # every master supports storing the steps' shared parameters in the task
    arguments: ArgumentSizeChecker = field(default_factory=ArgumentSizeChecker)

    def spend_step(self, step: Step, report: DocumentReport, at: SourcePosition) -> None:
        """Count `step` and its size in bytes against the size limits of the plan.

        Report an error and raise StopError if the plan now has too many steps or bytes.
        """
        self.steps -= 1
        self.bytes -= _estimated_bytes(step)
        if self.steps < 0:
            report.error(at, "plan-too-large", f"the plan has more than {limits.PLAN_STEPS_MAX} steps", _TOO_LARGE_HINT)
            raise StopError
        if self.bytes < 0:
            report.error(
                at, "plan-too-large", f"the plan is larger than {limits.PLAN_BYTES_MAX} bytes", _TOO_LARGE_HINT
            )
            raise StopError


class TaskBuilder(Mutable, kw_only=False):
    """Collects the containers, services, constraints and runtime expressions of a task while its steps are expanded."""

    budget: PlanBudget
    name: str = ""
    outputs: frozenset[str] = frozenset()  # names of the outputs that the task declares
    artifacts: frozenset[str] = frozenset()
    has_reports: bool = False
    has_reuse: bool = False
    parameter_names: frozenset[str] | None = None  # from `reuse.parameters`
    has_docker: bool = False  # the task or one of its actions has `docker: true`
    actions_with_effects: list[str] = field(default_factory=list)  # they change something outside the task
    is_of_file_with_effects: bool = False  # the task's own file, or a file that calls it, has `effects`
    has_unrepeatable_action: bool = False  # an action that the task uses with `dep` has `retry: 0`
    owns_retry: bool = False  # `retry` is written for this task, and not as a default for all tasks of its file
    todos: list[str] = field(default_factory=list)  # the `todo` notes of the task and of the files that it calls
    checkout: Checkout | None = None
    retry: Retry = field(default_factory=Retry)  # the default, if the task's settings have no `retry`
    settings: SharedSettings = field(default_factory=SharedSettings)  # the task's own
    written_keys: frozenset[str] = frozenset()  # the YAML keys that the task and the top level of its file have
    written_groups: frozenset[str] = frozenset()  # the groups of their `concurrency`, as they are written
    takes_matrix: bool = False  # the matrix comes from the action that is the task's only step
    matrix: tuple[Matrix | None, tuple[LateValue, ...]] = (None, ())  # the matrix and its runtime lists
    contexts: list[Context] = field(default_factory=list)  # the containers in which steps run
    services: dict[str, Service] = field(default_factory=dict)
    constraints: dict[Constraint, None] = field(default_factory=dict)
    shared: SharedParameters = field(default_factory=SharedParameters)  # parameters stored once for all steps
    late: list[LateValue] = field(default_factory=list)
    _approval: Approval | None = None
    _environment: str | None = None  # from `deploys` or `retires`
    _is_retirement: bool = False  # the task has `retires`: it removes the environment `_environment`
    _step_count: int = 0
    # The part of the file's scope that `reuse.parameters` names. It is built only once, so that all steps get the same
    # object: `shared` recognizes common parameters by identity, and does not compare their contents.
    _inherited_scope: Scope | None = None
    _conditional_constraints: list[_ConditionalConstraints] = field(default_factory=list)

    @property
    def next_number(self) -> int:
        """Return the id that the next step added to this task will get, as an integer, without allocating it."""
        return self._step_count + 1

    @property
    def has_effects(self) -> bool:
        """Return whether the task deploys, needs an approval or runs an action that declares `effects`."""
        is_guarded = self._environment is not None or self._approval is not None
        return is_guarded or self.is_of_file_with_effects or bool(self.actions_with_effects)

    def retried_once_begun(self, settings: SharedSettings) -> tuple[FailureClass, ...] | None:
        """Return the only failures that may repeat the task's steps, or None if all of its retries may."""
        retry = settings.retry
        if retry is not None and retry.limit == 0:
            return ()
        if not self.has_effects and not self.has_unrepeatable_action:
            return None
        return retry.causes if retry is not None and self.owns_retry else ()

    def next_id(self) -> str:
        """Allocate the id of the next step: "1", "2", … in file order."""
        self._step_count += 1
        return str(self._step_count)

    def exported(self, scope: Scope, of_file: Scope) -> Scope:
        """Return the part of a step's `scope`, the values that its templates can read, that becomes its parameters.

        That is the whole scope, unless the task has `reuse.parameters`. Then the step inherits only the named entries
        of the root file's scope, `of_file`. Values that `with` passes to the step or to an action are always kept.
        """
        if (names := self.parameter_names) is None:
            return scope
        if self._inherited_scope is None:
            self._inherited_scope = replace(
                of_file, entries={name: one for name, one in of_file.entries.items() if name in names}
            )
        # An inherited entry is the very same object as the file's, so identity tells the step's own entries apart.
        own = {name: one for name, one in scope.entries.items() if one is not of_file.entries.get(name)}
        return self._inherited_scope.with_entries(own)

    def sharing(self, step: Step, around: tuple[Parameter, ...], report: DocumentReport, at: SourcePosition) -> Step:
        """Return `step` without the parameters that all steps of its task share, and store those on the task.

        The plan then holds only one copy of the shared parameters. `around` is the part of the step's parameters that
        it inherits, and so may share. This also reports arguments and variables that are too long for a process.
        """
        self.budget.arguments.check(step, report, at)
        if not self.budget.may_share:
            return step
        size_before = self.shared.size
        step = self.shared.kept(step, around)  # if `around` is the shared set, the step keeps only its own parameters
        self.budget.bytes -= self.shared.size - size_before
        # The message to the agent gives each step its own copy again. `spread_bytes` is the size of all those copies.
        if self.shared.spread_bytes > limits.PARAMETERS_SPREAD_BYTES_MAX:
            message = f"the steps of this task are given {self.shared.spread_bytes // limits.MIB} MiB of parameters"
            report.error(
                at, "plan-too-large", message, "give fewer parameters, or have the steps read them from a file"
            )
            raise StopError
        return step

    def task_fields(self, settings: SharedSettings, body: Block) -> dict[str, Any]:
        """Return the constructor arguments for `Task` that come from the task's settings, such as `retry` and
        `timeout_s`.
        """
        cleanup_s = _time_limit_s(limits.CLEANUP_S, _cleanup_timeouts_s(body))
        fields = {"cleanup_s": cleanup_s} | settings.fields_of(Task)
        # The first release has one fixed timeout for all cleanups, and does not know `cleanup_s`. It is also the only
        # release that cannot share parameters, so `may_share` tells whether a master still runs it.
        has_master_of_first_release = not self.budget.may_share
        if has_master_of_first_release:
            fields.pop("cleanup_s", None)
        return fields | {
            "retry": settings.retry.task if settings.retry else self.retry,
            "retried_once_begun": self.retried_once_begun(settings),
            "timeout_s": settings.timeout_s or _time_limit_s(limits.TASK_TIMEOUT_DEFAULT_S, _step_timeouts_s(body)),
            "shares_workspace": settings.workspace is Workspace.SHARED,
            "approval": self._approval,
            "deploys": self._environment,
            "is_retirement": self._is_retirement,
            "checks_tags": self._environment is not None and self._follows_tags(body),
            "checkout": self.checkout,
            "has_docker": self.has_docker,
        }

    def _follows_tags(self, body: Block) -> bool:
        """Return whether the task may use an image by its tag, without a pull policy."""
        if self.has_docker or any(step.build for step in body.steps()):
            return True
        containers: list[Context | Service] = [*self.contexts, *self.services.values()]
        return any(one.image and one.pull is None and not digest_in(one.image) for one in containers)

    def new_context(
        self, image: str, settings: SharedSettings, auth: RegistryAuth | None = None, *, language: str | None = None
    ) -> str:
        """Add a container with this image and these settings to the task being built, and return the container's id,
        such as `c1`.
        """
        context = Context(
            id=f"c{len(self.contexts) + 1}",
            image=str(image),
            language=language,
            auth=auth,
            resources=settings.resources,
            networks=settings.networks,
            mounts=settings.mounts,
            shm_bytes=settings.shm_bytes or 0,
            pull=settings.pull,
        )
        self.contexts.append(context)
        if isinstance(image, RuntimeString):
            self.late.append(LateValue(kind=LateKind.IMAGE, at=context.id, text=image.late))
        return context.id

    def add_late_values(self, step: Step, conditions: Iterable[RuntimeString]) -> Step:
        """Record on the task which templates of `step` must be evaluated during the run, such as those that read other
        tasks' outputs.

        Return the step with those templates as plain strings.
        """
        self.late += [LateValue(kind=LateKind.WHEN, at=step.id, text=condition.late) for condition in conditions]
        self.late += _late_values_in(LateKind.ENV, step.id, step.env)
        env = {name: str(value) for name, value in step.env.items()}
        cache = None if step.cache is None else self._defer_cache_templates(step.cache, step.id)
        return replace(step, env=env, parameters=self._defer_parameter_templates(step.parameters, step.id), cache=cache)

    def _defer_cache_templates(self, cache: Cache, owner: str) -> Cache:
        if isinstance(cache.key, RuntimeString):
            self.late.append(LateValue(kind=LateKind.CACHE, at=owner, text=cache.key.late))
        self.late += runtime_patterns((*cache.paths, *cache.files), owner).values()
        paths = tuple(map(str, cache.paths))
        files = tuple(map(str, cache.files))
        return replace(cache, key=str(cache.key), paths=paths, files=files)

    def shared_parameters(self) -> tuple[Parameter, ...]:
        """Return the parameters that all steps of the task share, so that the plan stores only one copy.

        Call this method only once, after all steps are built.
        """
        return self._defer_parameter_templates(self.shared.parameters, _WHOLE_TASK)

    def _defer_parameter_templates(self, parameters: tuple[Parameter, ...], owner: str) -> tuple[Parameter, ...]:
        late = list(_late_values_in(LateKind.PARAMETER, owner, {one.name: one.value for one in parameters}))
        self.late += late
        return tuple(replace(one, value=str(one.value)) for one in parameters) if late else parameters

    def add_constraints(self, constraints: _Constraints | None, conditions: tuple[RuntimeString, ...] = ()) -> None:
        """Add a step's requirements on agent labels to the task being built.

        All steps of a task run on one agent, so that agent must meet the requirements of every step. `conditions` holds
        the step's `when` conditions that can be evaluated only during the run. If there are any, the requirements are
        set aside for `settle_constraints`.
        """
        if constraints and conditions:
            self._conditional_constraints.append(_ConditionalConstraints(constraints, conditions))
            return
        for one in constraints or ():
            if isinstance(one, Constraint):
                self.constraints[one] = None
            else:
                value = _late_constraint(one)
                if value not in self.late:
                    self.late.append(value)

    def settle_constraints(self) -> None:
        """Add to the task the agent label requirements of steps whose `when` is decided during the run.

        Call this method once, after all steps are built. Each requirement normally applies only if its step will run.

        If the task has volumes or networks, the requirements apply unconditionally. Another task that shares the
        volumes or networks may select the agent before the conditions are known.
        """
        containers: list[Context | Service] = [*self.contexts, *self.services.values()]
        mounts = (mount for one in containers for mount in one.mounts)
        has_volumes = any(mount.kind == "volume" for mount in mounts)
        has_networks = any(one.networks for one in self.contexts)
        for number, (constraints, conditions) in enumerate(self._conditional_constraints, 1):
            if has_volumes or has_networks:
                self.add_constraints(constraints)
                continue
            owner = f"a{number}"  # an id that ties the constraints to their conditions
            self.late += [LateValue(kind=LateKind.WHEN, at=owner, text=condition.late) for condition in conditions]
            self.late += [_late_constraint(one, owner) for one in constraints]

    def add_approval(self, approval: Approval | None, report: DocumentReport, at: SourcePosition) -> None:
        """Make the task being built wait for a manual approval, required by the task itself or by an action that it
        calls.

        Report an error if the task already has a different approval.
        """
        if approval is None or approval == self._approval:
            return
        if self._approval is not None:
            message = "this action requires an approval, but its task already has a different one"
            report.error(at, "two-approvals", message, "give each a task of its own, or remove the task's 'approve'")
            return
        self._approval = replace(approval, message=str(approval.message))
        if isinstance(approval.message, RuntimeString):
            self.late.append(LateValue(kind=LateKind.MESSAGE, text=approval.message.late))

    def add_environment(
        self, name: str | None, report: DocumentReport, at: SourcePosition, *, is_retirement: bool = False
    ) -> None:
        """Mark the task being built as a deployment to the environment `name`, or as its removal ("retirement").

        Report an error if it already deploys to another one.

        The name comes from the `deploys` or `retires` key of the task, or of an action that the task calls.
        """
        if name is None:
            return
        if self._environment is not None and self._is_retirement != is_retirement:
            report.error(at, "bad-deployment", "a task cannot have both 'deploys' and 'retires'", "write two tasks")
        elif self._environment not in {None, name}:
            message = f"this action deploys to '{shortened(name)}', but its task deploys to another environment"
            report.error(at, "bad-deployment", message, "give each environment a task of its own")
        self._environment = self._environment or name
        self._is_retirement = is_retirement

    def add_services(self, services: tuple[Service, ...], report: DocumentReport, at: SourcePosition) -> None:
        """Add the services of a step. Several steps may declare an identical service."""
        for service in services:
            if service.name not in self.services:
                self._add_service(service, service_id=service_step(len(self.services)))
            elif self.services[service.name] != service:
                report.error(
                    at,
                    "service-conflict",
                    f"two steps of one task declare different services named '{service.name}'",
                    "rename one of them",
                )

    def _add_service(self, service: Service, service_id: str) -> None:
        if isinstance(service.image, RuntimeString):
            self.late.append(LateValue(kind=LateKind.IMAGE, at=service_id, name="", text=service.image.late))
        self.late += _late_values_in(LateKind.ENV, service_id, service.env)
        env = {name: str(value) for name, value in service.env.items()}
        self.services[service.name] = replace(service, image=str(service.image), env=env)


def _estimated_bytes(step: Step) -> int:
    """Estimate how much a step adds to the JSON of a plan."""
    texts = [step.name, step.script or "", *_hook_scripts(step), *(step.command or ()), *(step.entrypoint or ())]
    texts += (name + version for name, version in step.tools)
    if step.program:
        texts += (step.program.text, step.program.stdin, *step.program.args)
    if step.cache:
        texts += (step.cache.key, *step.cache.paths, *step.cache.files)
    if step.as_build:
        texts += (value.name + value.text for value in step.as_build.values)
    if step.publish:
        texts.append(step.publish.image.text)
    return _STEP_BYTES + sum(map(len, texts)) + _env_size(step.env) + size_of(step.parameters)


def _hook_scripts(step: Step) -> tuple[str, ...]:
    """Return the scripts of a step's `on`: those that run before each retry, and after the last failure."""
    return (*step.reentry, *step.failed)


def _mentions(text: str, variable: str) -> bool:
    """Return whether `text` contains the name `variable`, other than as the start of a longer name."""
    if variable not in text:  # avoids compiling the expression
        return False
    return compile_regex(rf"{variable}(?![A-Za-z0-9_])").search(text) is not None


def _env_size(env: Mapping[str, str]) -> int:
    """Estimate the size of variables in a plan. In JSON, each also takes four quotes, a colon and a comma."""
    return sum(len(name) + len(value) + 6 for name, value in env.items())


def _late_values_in(kind: LateKind, owner: str, texts: Mapping[str, str]) -> Iterator[LateValue]:
    for name, text in texts.items():
        if isinstance(text, RuntimeString):
            yield LateValue(kind=kind, at=owner, name=name, text=text.late)


def _late_constraint(constraint: Constraint | RuntimeConstraint, owner: str = _WHOLE_TASK) -> LateValue:
    if isinstance(constraint, Constraint):
        return LateValue(kind=LateKind.AGENT, at=owner, text=LateText(template=constraint_text(constraint)))
    return LateValue(kind=LateKind.AGENT, at=owner, name=constraint.label, text=constraint.late)


def _cleanup_timeouts_s(node: Block | Step) -> float:
    """Add up the timeouts of the cleanup steps, which have `when: always` or are in a block that has it."""
    if node.when is When.ALWAYS:
        return _step_timeouts_s(node)
    if isinstance(node, Block):
        return sum(_cleanup_timeouts_s(child) for child in node.children)
    return 0


def _step_timeouts_s(node: Block | Step) -> float:
    """Add up the timeouts of the steps that can run, including their retries after a timeout."""
    if isinstance(node, Block):
        return sum(_step_timeouts_s(child) for child in node.children)
    if node.skip_reason is not None:
        return 0
    is_retried_after_timeout = FailureClass.TIMEOUT in node.retried  # `retried` lists the failures that cause a retry
    executions_max = (1 + node.retries) if is_retried_after_timeout else 1
    return executions_max * (node.timeout_s or 0)


def _time_limit_s(default_s: float, steps_s: float) -> float:
    """Return a task's default time limit, extended by its steps' timeouts if it would cut them short."""
    if steps_s <= default_s:
        return default_s
    # `steps_s` covers only the steps that have a timeout, so the default is added for all other work.
    return min(default_s + steps_s, float(limits.TASK_TIMEOUT_MAX_S))
