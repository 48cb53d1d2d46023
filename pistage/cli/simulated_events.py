"""The options `--event` and `--like`, which run a local working tree as if a Git event had started the run.

With `--event push:main`, the pipeline's conditions see a push to main. With `--like RUN`, they see that run's event.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from pistage.cli.screen import terminal
from pistage.cli.screen.task_tree import TaskTree
from pistage.errors import Code, PistageError
lazy from pistage.cli import references
lazy from pistage.cli.connection import call_cluster
lazy from pistage.cli.local.working_tree import merge_base
lazy from pistage.cli.run_follower import failed_step_in
lazy from pistage.core import codec
lazy from pistage.core.plans import git as git_plans
lazy from pistage.core.plans.plan import Task
lazy from pistage.value import replace

if TYPE_CHECKING:  # not lazy imports, because `dataclass` would resolve those that annotate a field
    from pistage.api_types.runs import Step
    from pistage.client import Client, Run
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config
    from pistage.core.plans.git import SimulatedEvent
    from pistage.core.repositories.commits import Commit


def event_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--event`, `--draft`, `--pr-label` and `--like` to a command."""
    event_help = "Simulate an event for the files in .pistage/, such as push:main, tag:v1.0 or pull_request."
    event = click.option("--event", metavar="EVENT[:NAME]", help=event_help)
    draft = click.option("--draft", "is_draft", is_flag=True, help="Make the simulated pull request a draft.")
    label_help = "Add a label to the simulated pull request; repeatable."
    label = click.option("--pr-label", "labels", multiple=True, metavar="NAME", help=label_help)
    like = click.option("--like", metavar="RUN", help="Use the event, branch, tag and pull request of an earlier run.")
    return event(draft(label(like(function))))


@dataclass(frozen=True, slots=True)
class EventChoice:
    """The event that the user has chosen, if any.

    `--event` sets `event`, `is_draft` and `labels`. `--like` instead sets `run` to the earlier run, `context` to that
    run's event, and `file` to its pipeline file.
    """

    event: str | None = None
    run: Run | None = None
    context: SimulatedEvent | None = None
    file: str | None = None
    is_draft: bool = False
    labels: tuple[str, ...] = ()

    def applied_to(self, commit: Commit, *, is_remote: bool = False) -> Commit:
        """Return the working tree `commit` with the chosen event. Raises PistageError `usage`.

        With `is_remote`, the merge base of a pull request is left to the masters.
        """
        simulated = self.context if self.event is None else self._parse_event(self.event, commit, is_remote=is_remote)
        return replace(commit, git=replace(commit.git, simulated=simulated))

    def skipped_failures(self, run: Run, only: Sequence[str]) -> Iterator[str]:
        """Describe each step that failed in the earlier run, `self.run`, and that the new `run` has skipped.

        If `only` is not empty, only the tasks that it names count.
        """
        is_same_file = (run["git"] or {}).get("file") == self.file
        earlier_tasks = self.run["tasks"] if self.run and is_same_file else ()
        tree = TaskTree(earlier_tasks)
        chosen = {task["name"] for name in only for task in tree.leaves(name)}
        for task in tree.leaves():
            step = failed_step_in(task)
            is_chosen = not only or task["name"] in chosen
            if step is None or not is_chosen:
                continue
            if not _has_started(step, _steps_of(run, task["name"])):
                yield f"step {step['id']} of task {task['name']!r}"

    def _parse_event(self, event: str, commit: Commit, *, is_remote: bool) -> SimulatedEvent:
        """Build the event for a value of `--event`, such as "push:main"."""
        kind, _, name = event.partition(":")
        if kind not in set(git_plans.GitEvent):
            hint = f"the events are {', '.join(git_plans.GitEvent)}"
            raise PistageError(Code.USAGE, f"--event: there is no event {kind[:100]!r}", hint=hint)
        simulated = git_plans.SimulatedEvent.of(git_plans.GitEvent(kind), name, commit.git)
        if not (simulated.branch or simulated.tag or simulated.pull_request):
            raise PistageError(Code.USAGE, f"--event {kind} needs a name", hint=f"write --event {kind}:NAME")
        pull_request = simulated.pull_request
        if pull_request is None:
            return simulated
        has_own_base = kind == git_plans.GitEvent.PULL_REQUEST and not is_remote
        base = merge_base(commit.git, pull_request.base) if has_own_base else ""
        pull_request = replace(pull_request, is_draft=self.is_draft, labels=self.labels, base_commit=base)
        return replace(simulated, pull_request=pull_request)


def confirm_effects(plan: Mapping[str, Any]) -> None:
    """Ask for confirmation if a run with a simulated event would use a secret.

    A task may be restricted to pushes to main so that it never runs on a developer's machine. `--event push:main` would
    bypass that condition.
    """
    tasks: list[Task] = codec.from_plain(list[Task], plan["tasks"])
    running = [task for task in tasks if task.skip_reason is None]
    names = [task.name for task in running if any(task.secret_uses())]
    if names and plan["git"]["simulated"]["event"] != "local":
        message = terminal.one_line(f"with this event, tasks would use this machine's secrets: {', '.join(names)}")
        if not (terminal.is_interactive() and terminal.confirms(f"{message}. Continue?")):
            hint = "choose other tasks with --only, or confirm with --yes, which also lets the run deploy"
            raise PistageError(Code.USAGE, message, hint=hint)


def choose_event(
    event: str | None,
    like: str | None,
    config: Config[ClientConfig],
    *,
    is_in_tree: bool,
    is_draft: bool = False,
    labels: Sequence[str] = (),
) -> EventChoice:
    """Check the options, and fetch the run that `like` names. Raises PistageError."""
    is_pull_request = event is not None and event.startswith("pull_request")
    if (is_draft or labels) and not is_pull_request:
        raise PistageError(Code.USAGE, "--draft and --pr-label need a pull request", hint="write --event pull_request")
    if event is not None and like is not None:
        raise PistageError(Code.USAGE, "--event and --like both choose the event", hint="omit one of them")
    if (event is not None or like is not None) and not is_in_tree:
        message = "--event and --like apply only to files in .pistage/ of a Git working tree"
        raise PistageError(Code.USAGE, message, hint="name such a file, and omit --branch, --tag and --commit")
    if like is None:
        return EventChoice(event, is_draft=is_draft, labels=tuple(sorted(set(labels))))
    return call_cluster(config, lambda client: _fetch_choice(client, like))


async def _fetch_choice(client: Client, like: str) -> EventChoice:
    run = await references.with_run(client.fetch_run, like, is_reading=True)
    plan = await client.fetch_plan(run["id"])
    git = plan.get("git")
    if git is None:
        raise PistageError(Code.USAGE, f"--like: {references.title_of(run)} has no commit", hint="use --event")
    # The earlier run may itself have simulated its event. Otherwise its Git context has the same fields.
    context = codec.from_plain(git_plans.SimulatedEvent, git.get("simulated") or git)
    return EventChoice(run=run, context=context, file=git["file"])


def _steps_of(run: Run, name: str) -> list[Step]:
    """Return the steps of all attempts of the task `name`."""
    steps: list[Step] = []
    for task in run["tasks"]:
        if task["name"] == name:
            for attempt in task["attempts"]:
                steps += attempt["steps"]
    return steps


def _has_started(step: Step, steps: Sequence[Step]) -> bool:
    """Return whether the counterpart of `step` among the `steps` of another run has started.

    An edit of the file may have changed its position (`id`) or its name. The counterpart has the same name and
    position, or else the same name, or else the same position.
    """
    named = [one for one in steps if one["name"] == step["name"]]
    if named:
        counterparts = [one for one in named if one["id"] == step["id"]] or named
    else:
        counterparts = [one for one in steps if one["id"] == step["id"]]
    return any(one["started_at"] for one in counterparts)
