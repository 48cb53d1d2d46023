"""The `lint`, `plan` and `schema` commands, which check a pipeline file before it runs. None needs a server.

`lint` and `plan` can simulate a Git event, which an `EventChoice` describes. The user either names it with `--event`
(and `is_draft` and `labels`), or takes the event of an earlier run with `--like RUN`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
lazy import json

import click

from pistage.cli import completion, pipeline_files
from pistage.cli.arguments import options
from pistage.cli.arguments.wildcards import expand_wildcards
from pistage.cli.local.home import LocalDataDir
from pistage.cli.local.tree_paths import require_tree_root, tree_of
from pistage.cli.screen import findings, stdio, terminal
from pistage.cli.simulated_events import EventChoice, choose_event, event_options
from pistage.core.values.parameters import read_parameters
from pistage.errors import PistageError
from pistage.files import read_text
lazy from pistage.cli.cluster_actions import approver_warnings, with_cluster_actions
lazy from pistage.cli.connection import call_cluster
lazy from pistage.cli.local.embedded import DEFAULT_IMAGE
lazy from pistage.cli.local.working_tree import body_of, for_file, read_tree, reason_to_leave_out
lazy from pistage.cli.screen.plan_lines import plan_lines
lazy from pistage.cli.working_tree_runs import chosen_files, shown_path
lazy from pistage.core import codec
lazy from pistage.core.definition import Finding, Lint, build_plan, lint_pipeline, suggest_action
lazy from pistage.core.definition.keys.json_schema import definition_schema
lazy from pistage.core.definition.planner.event_checks import event_warnings
lazy from pistage.core.definition.planner.local_runs import skip_steps_without_secrets
lazy from pistage.core.definition.planner.tree_deployments import skip_deployments
lazy from pistage.core.plans.plan import Plan
lazy from pistage.core.plans.shared_parameters import plan_for_display
lazy from pistage.errors import Code
lazy from pistage.importers.diagnostics import check_import
lazy from pistage.value import replace

if TYPE_CHECKING:
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config
    from pistage.core.definition import Actions
    from pistage.core.repositories.commits import Commit

_INVALID_EXIT_CODE = 2
_DATA_FORMATS: Final = frozenset({"json", "yaml"})
_WITHOUT_IMAGE = "it runs in the masters' default_image or, if none is set, on an agent without containers"
_DIRECTORY = click.Path(file_okay=False, exists=True, path_type=Path)


@click.command(
    "lint",
    help="""Check pipeline files without a server. FILE `-` reads stdin. Default: the files in .pistage/ of the Git
    working tree.

    Exits with 2 for errors, and with 0 if there are only warnings. If the syntax had to be repaired, the repaired text
    is printed. Actions are looked up in --actions, or else in the configured cluster or a running `pistage dev`. An
    unknown action is a warning, and so is an approver that this cluster does not know.

    A file in .pistage/ is also planned for each event in its `on`. What an event would reject is a warning, and so is
    a condition that is false for all of them.
    """,
)
@click.argument("files", nargs=-1, metavar="[FILE]...", callback=expand_wildcards)
@click.option("--actions", type=_DIRECTORY, metavar="DIR", help="Directory with the actions that the files use.")
@event_options
@stdio.format_option("table", "json", "yaml", "name")
@options.client_options
def lint_verb(
    *,
    files: tuple[str, ...],
    actions: Path | None,
    fmt: str,
    config: Config[ClientConfig],
    event: str | None = None,
    like: str | None = None,
    is_draft: bool = False,
    labels: tuple[str, ...] = (),
) -> int:
    files = files or _files_of_tree()
    is_in_tree = True
    if event or like:  # only a simulated event needs the files to be in a working tree
        is_in_tree = all(map(tree_of, files))
    choice = choose_event(event, like, config, is_in_tree=is_in_tree, is_draft=is_draft, labels=labels)
    look_up = pipeline_files.local_actions(actions)
    if actions is None:
        look_up = with_cluster_actions(config, look_up)
    reports = []
    for file in files:
        checked = _lint_file(file, look_up, choice, is_alone=len(files) == 1)
        report = _report(file, checked)
        if actions is None:
            report["findings"] += approver_warnings(config, checked.approvers)
        reports.append(report)
    _print_reports(reports, fmt)
    return _INVALID_EXIT_CODE if any(findings.has_error(report["findings"]) for report in reports) else 0


def _print_reports(reports: list[dict[str, Any]], fmt: str) -> None:
    if fmt == "table":
        for report in reports:
            _print_lint(report)
    elif fmt == "name":
        for report in reports:
            for finding in report["findings"]:
                stdio.print_message(findings.line(finding, report["file"]))
            terminal.echo(terminal.one_line(str(report["name"] or "")))
    else:
        stdio.print_value(_as_plain_json(reports), fmt=fmt)


def _files_of_tree() -> tuple[str, ...]:
    top = require_tree_root()
    return tuple(shown_path(top, file) for file in read_tree(top).pipelines)


def _commit_with(file: str) -> Commit | None:
    """Describe the working tree that contains `file` as a commit. Return None if `file` is not in its .pistage/."""
    tree = tree_of(file)
    if tree is None:
        return None
    top, path = tree
    if path is None:
        return None
    return for_file(read_tree(top, path), path)


def _lint_file(file: str, actions: Actions, choice: EventChoice, *, is_alone: bool) -> Lint:
    """Lint one file.

    Unless it is the only file (`is_alone`), a read error becomes a diagnostic, so that the remaining files are still
    checked.
    """
    try:
        text = read_text(file)
        commit = _commit_with(file)
        checked = lint_pipeline(text, actions=actions, commit=commit, check_import=check_import)
    except PistageError as error:
        if is_alone:
            raise
        finding = Finding(severity="error", code="unreadable", message=error.message, hint=error.hint, line=0, column=0)
        return Lint(findings=(finding,), is_read=False)
    if commit is None:
        return checked
    # A file in .pistage/ is also planned for each event that triggers it.
    commit = choice.applied_to(commit)
    if commit.git.simulated and (reason := reason_to_leave_out(commit)):
        stdio.print_message(terminal.one_line(f"{file}: not planned for {commit.git.simulated}: {reason}"))
        return checked
    warnings = event_warnings(checked, commit, actions, now_ms=time.time_ns() // 1_000_000)
    return replace(checked, findings=(*checked.findings, *warnings))


def _report(file: str, checked: Lint) -> dict[str, Any]:
    return {
        "file": file,
        "name": checked.name,
        "dialect": checked.dialect,
        "findings": findings.plain(checked.findings),
        "is_cut": checked.is_cut,
        "parameters_needed": list(checked.parameters_needed),
        "images_missing": list(checked.images_missing),
        "normalised": checked.normalised,
    }


def _print_lint(report: Mapping[str, Any]) -> None:
    for finding in report["findings"]:
        terminal.echo(findings.line(finding, report["file"]))
    if report["normalised"] is not None:
        stdio.print_message(f"{report['file']}: understood as:")
        terminal.echo(terminal.clean(report["normalised"]), nl=not report["normalised"].endswith("\n"))
    if report["is_cut"]:
        stdio.print_message(f"{report['file']}: too many errors: fix these and run lint again")
    if findings.has_error(report["findings"]):
        return
    parameters = report["parameters_needed"]
    step_paths = [str(path) for path in report["images_missing"]]  # of the steps that name no image
    summary = f"{report['file']}: {report['name'] or '(no name)'}: ok"
    summary += f"; needs parameters {', '.join(parameters)}" if parameters else ""
    if step_paths:
        # The path is "" if the step is the whole document.
        which = f" for {', '.join(step_paths)}" if any(step_paths) else ""
        summary += f"; no image is named{which}: {_WITHOUT_IMAGE}"
    stdio.print_message(summary)


@click.command(
    "schema",
    help="""Print the JSON Schema (draft 2020-12) of pipeline files, for validation and completion in editors.

    For yaml-language-server, run `pistage schema >pistage.schema.json` and start the pipeline file with the line
    `# yaml-language-server: $schema=pistage.schema.json`. Masters serve the schema at /api/v1/schema/definition.
    """,
)
@stdio.format_option("json", "yaml")
def schema_verb(fmt: str) -> None:
    stdio.print_value(definition_schema(), fmt=fmt)


@click.command(
    "plan",
    help="""Preview a run: its tasks, steps, containers, images and commands, and the origin of each parameter.

    Actions are looked up as for `pistage run`. With --actions, only that directory and the predefined actions are used.
    Without FILE, the command previews what `pistage run` would run in this working tree; JSON and YAML output is then a
    list, with the `file` of each plan.
    """,
)
@click.argument("target", metavar="[FILE|ACTION]", required=False, shell_complete=completion.complete_definition)
@options.submission_options
@click.option("--actions", type=_DIRECTORY, metavar="DIR", help="Look up actions in this directory, not in a cluster.")
@event_options
@stdio.format_option("table", "json", "yaml", "name")
@options.client_options
def plan_verb(
    *,
    target: str | None,
    pairs: tuple[str, ...],
    with_files: tuple[Path, ...],
    start_node: str | None,
    actions: Path | None,
    fmt: str,
    config: Config[ClientConfig],
    event: str | None = None,
    like: str | None = None,
    is_draft: bool = False,
    labels: tuple[str, ...] = (),
) -> int:
    parameters = pipeline_files.parameters(pairs, with_files)
    tree = tree_of(target)
    choice = choose_event(event, like, config, is_in_tree=tree is not None, is_draft=is_draft, labels=labels)
    if tree is None:
        assert target is not None, "without a target, tree_of returns a tree or raises"
        body = pipeline_files.submission(target, parameters=parameters, start_node=start_node)
        results = {target: _plan(target, body, config, actions, fmt)}
    else:
        top, path = tree  # `path` is None if no FILE was given
        files = chosen_files(top, path, config, has_options=bool(parameters or start_node), choice=choice)
        inputs = pipeline_files.inputs_of(parameters, start_node)
        results = {
            file: _plan(file, body_of(commit) | inputs, files.config, actions, fmt, commit=commit)
            for file, commit in files.commits.items()
        }
    if fmt in _DATA_FORMATS:  # `_plan` has already printed the other formats
        listed = [{"file": file, **one} for file, one in results.items()]
        stdio.print_value(listed if target is None else next(iter(results.values())), fmt=fmt)
    return _INVALID_EXIT_CODE if any(one["plan"] is None for one in results.values()) else 0


def _plan(
    file: str,
    body: dict[str, Any],
    config: Config[ClientConfig],
    actions: Path | None,
    fmt: str,
    *,
    commit: Commit | None = None,
) -> dict[str, Any]:
    """Compute one pipeline's plan for `pistage plan`. Return the plan with any errors and warnings.

    If the output format `fmt` is JSON or YAML, print nothing, and return None as the plan of an invalid pipeline. For
    other formats, print the result, and raise PistageError for an invalid pipeline.
    """
    has_cluster = actions is None and (bool(config.settings.server) or LocalDataDir(config.settings.data_dir).is_used())
    try:
        with pipeline_files.naming_file_in_errors(file):
            plan, found = _plan_in_cluster(config, body) if has_cluster else _plan_locally(body, actions, commit)
    except PistageError as error:
        if fmt not in _DATA_FORMATS or not findings.of(error):
            raise
        return {"plan": None, "findings": findings.of(error)}
    if fmt == "table":
        for finding in found:
            stdio.print_message(findings.line(finding, file), fg="yellow")
        for line in plan_lines(plan):
            terminal.echo(line)
    elif fmt == "name":
        terminal.echo(terminal.one_line(plan["name"]))
    return {"plan": plan, "findings": found}


def _plan_in_cluster(config: Config[ClientConfig], body: dict[str, Any]) -> tuple[dict[str, Any], list[Any]]:
    answer = call_cluster(config, lambda client: client.plan(body))
    return answer["plan"], answer.get("findings") or []


def _plan_locally(
    body: dict[str, Any], actions: Path | None, commit: Commit | None
) -> tuple[dict[str, Any], list[Any]]:
    look_up = pipeline_files.local_actions(actions)
    text = body.get("definition")
    if text is None:  # the target is an action, not a file
        if (action := look_up(body["action"])) is None:
            near = suggest_action(look_up, body["action"])
            hint = f"did you mean {near!r}?" if near else "see --actions"
            raise PistageError(Code.NOT_FOUND, f"no file and no action {body['action']!r}", hint=hint)
        text = action.text
    planned = build_plan(
        text,
        actions=look_up,
        parameters=read_parameters(body.get("with") or {}),
        start_node=body.get("start_node"),
        default_image=DEFAULT_IMAGE,
        check_import=check_import,
        commit=commit,
        now_ms=time.time_ns() // 1_000_000,
    )
    if commit is not None:
        # Without a cluster, no secret is available.
        planned = skip_steps_without_secrets(skip_deployments(planned), known=())
    plan: dict[str, Any] = json.loads(codec.to_json(Plan, plan_for_display(planned.plan)))
    return plan, findings.plain(planned.findings)


def _as_plain_json(value: Any) -> Any:
    """Convert a value to plain JSON types, such as tuples to lists, so that YAML and JSON output agree."""
    match value:
        case dict():
            return {str(key): _as_plain_json(item) for key, item in value.items()}
        case list() | tuple():
            return [_as_plain_json(item) for item in value]
        case None | bool() | int() | float():
            return value
        case _:
            return str(value)
