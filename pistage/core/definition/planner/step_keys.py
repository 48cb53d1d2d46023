"""Renders and reads the keys that are written on one step, for `expansion`.

Each function reports its findings to the file that contains the step, which `use` describes. `scope` has the parameters
that the step's templates can read.
"""

from __future__ import annotations

from typing import NamedTuple

from pistage.core.definition.document.declaration import KeyPlacement
from pistage.core.definition.document.fields import command_line_field, strings_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.misplaced_work import is_guard
from pistage.core.definition.keys.levels import SETTINGS_AT
from pistage.core.definition.keys.settings import SharedSettings, read_settings
from pistage.core.definition.planner.call_sites import CallSite
from pistage.core.definition.readers.builds import BuildReader
from pistage.core.definition.readers.conditions import ConditionResult, decide_when
from pistage.core.definition.readers.failure_hooks import FailureHooks, parse_failure_hooks
from pistage.core.definition.readers.images import image_field
from pistage.core.definition.readers.plugin_settings import plugin_settings
from pistage.core.definition.source.parsing import StepSource
from pistage.core.definition.source.shell_warnings import check_command
from pistage.core.definition.templates.parameter_checks import check_names
from pistage.core.definition.templates.rendering import Renderer, SpecialValues
from pistage.core.definition.templates.scope import Scope
from pistage.core.definition.templates.unused_parameters import UsedParameters, report_unused, used_in
from pistage.core.plans.builds import Build, Publication
from pistage.core.values.nodes import MapNode, Node, ScalarNode, shortened, walk_nodes
from pistage.core.values.text import with_newlines
from pistage.value import replace


class ImageWork(NamedTuple):
    """A step's `build` and `publish`, and the settings that remain for the step."""

    build: Build | None
    publish: Publication | None
    settings: SharedSettings


def read_condition(renderer: Renderer, use: CallSite, step: StepSource) -> ConditionResult:
    """Evaluate the step's `when`, as far as that is possible before the run."""
    return decide_when(step.node.get("when"), use.scope, renderer, use.definition.report, may_be_list=True)


def read_scope(renderer: Renderer, use: CallSite, step: StepSource, verdict: ConditionResult) -> Scope:
    """Return the file's parameters, extended by the step's own `with`."""
    scope = replace(use.scope, is_skipped=use.scope.is_skipped or verdict.skip_reason is not None)
    origin = "with of the step" if use.is_root else f"with of a step of action {use.definition.name}"
    return scope.with_entries(renderer.entries(step.with_, scope, use.definition.report, origin))


def read_own_settings(renderer: Renderer, step: StepSource, scope: Scope, use: CallSite) -> SharedSettings:
    """Return the settings that are written on the step itself, including a plugin's `settings`."""
    report = use.definition.report
    node = renderer.settings(step.settings, scope, report)
    own = read_settings(node, report, SETTINGS_AT[KeyPlacement.STEP])
    if step.dep is None and step.node.get("settings") is not None:
        plugin = plugin_settings(step.node.get("settings"), report, renderer, scope)
        own = own.with_variables(plugin.env, plugin.secrets)
    return use.asking(own)


def read_failure_hooks(renderer: Renderer, step: StepSource, scope: Scope, use: CallSite) -> FailureHooks:
    """Read the step's `on` key."""
    report = use.definition.report
    if step.on is None:
        return FailureHooks()
    renderer.refuse_free_text(step.on, scope, report)
    return parse_failure_hooks(renderer.map(step.on, scope, report), report)


def read_image(renderer: Renderer, node: Node | None, scope: Scope, use: CallSite) -> str | None:
    """Render and validate the `image` of a step, task or file. Return None if there is none."""
    report = use.definition.report
    if node is None:
        return None
    renderer.scripts.check_image(node, scope, report)
    return image_field(report, renderer.node(node, scope, report, SpecialValues.LATE))


def read_script(renderer: Renderer, step: StepSource, scope: Scope, use: CallSite) -> str | None:
    """Render the step's `run`. Return None if there is none."""
    node = step.node.get("run")
    if node is None:
        return None
    lines = strings_field(use.definition.report, renderer.code(node, scope, use.definition.report), "run")
    return with_newlines("\n".join(lines or ()))


def read_arguments(
    renderer: Renderer, step: StepSource, key: str, scope: Scope, use: CallSite
) -> tuple[str, ...] | None:
    """Render the step's `entrypoint` or `command` as a list of arguments. Return None if `key` is not set."""
    node = step.node.get(key)
    if node is None:
        return None
    entrypoint_words: list[str] = []  # what precedes `command` on the command line, for the injection check
    if key == "command":
        check_command(node, use.definition.report)
        entrypoint = step.node.get("entrypoint")
        if entrypoint is not None:
            entrypoint_words = [one.text for one in walk_nodes(entrypoint) if isinstance(one, ScalarNode)]
    rendered = renderer.code(node, scope, use.definition.report, are_words=True, after=entrypoint_words)
    return command_line_field(use.definition.report, rendered, key)


def read_image_work(
    renderer: Renderer, step: StepSource, scope: Scope, use: CallSite, settings: SharedSettings
) -> ImageWork:
    """Read the step's `build` or `publish`, if any, and return it with the settings that apply to the step.

    The container of a build can reach the container engine that builds the image, so it must run nothing that a
    pipeline chooses. Such a step therefore gets no failure scripts, user, tools, mounts or networks.
    """
    if step.build is None and step.publish is None:
        return ImageWork(None, None, settings)
    report = use.definition.report
    reader = BuildReader(report, renderer, scope)
    build = None if step.build is None else replace(reader.read(step.build), pull=settings.pull)
    publish = None if step.publish is None else reader.read_publication(step.publish)
    hooks = use.reactions.over(read_failure_hooks(renderer, step, scope, use))
    if hooks.reentry or hooks.failed:
        message = "a step with 'build' or 'publish' cannot run the scripts of 'reentry' or 'failed'"
        report.error(step.node, "no-effect", message, "add a step with when: failure")
    secrets = use.asking(SharedSettings(secrets=reader.secrets)).secrets
    settings = settings.without_step_fields("user", "tools")
    settings = replace(settings.with_variables(reader.env, secrets), mounts=(), networks=())
    return ImageWork(build, publish, settings)


def check_own_parameters(renderer: Renderer, step: StepSource, scope: Scope, report: DocumentReport) -> None:
    """Report invalid and misspelled names in the `with` of a step that runs a command."""
    if step.with_ is not None:
        check_names(scope, report, step.with_)
        check_unused_parameters(report, step.with_, used_in(step.node.without("with"), renderer))


def check_unused_parameters(report: DocumentReport, with_: MapNode, used: UsedParameters, action: str = "") -> None:
    """Report the parameters in a step's `with` key that are never used.

    If the step calls the action `action`, every unused parameter is reported. Otherwise only probable typos of a
    used name are reported, because the step's command may read variables that the pipeline file never mentions.
    """
    for name, near in used.unused(with_.entries):  # `near` is a used name that resembles `name`, if there is one
        if near is not None or action:
            whose = f" in the action '{shortened(action, 40)}'" if action else " in the step"
            # A "slip" is a probable mistake, which is an error in a newly submitted file. A "guard" is a key that
            # restricts when something runs, such as `when` or `approve`. It has no such effect inside `with`.
            is_slip = near or is_guard(report, name, with_.entries[name])
            report_unused(with_.keys[name], name, near, report.slip if is_slip else report.warn, whose)
