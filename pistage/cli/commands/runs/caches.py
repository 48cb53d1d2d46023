"""The `cache ls|rm` commands, which list and delete pipeline caches and reusable task results."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import click

from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.connection import call_cluster
from pistage.cli.screen import stdio
from pistage.client import all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, TAGS
from pistage.core.repositories.ref_rules import ref_text

cache_verb = CommandGroup("cache", help="List and delete caches (`cache`) and reusable task results (`reuse`).")


def _ref_options(command: Callable[..., None]) -> Callable[..., None]:
    for option in (
        click.option("--pull-request", type=click.IntRange(min=1), metavar="NUMBER", help="Only this pull request."),
        click.option("--tag", metavar="TAG", help="Only this tag."),
        click.option("--branch", metavar="BRANCH", help="Only this branch."),
    ):
        command = option(command)
    return command


@cache_verb.command(
    "ls",
    help="""List the caches and task results of one pipeline or of all. A key has one cache for each version of its
    `files`. The KEY of a result is its task, which has one result for each set of inputs.""",
)
@click.argument("pipeline", required=False)
@click.option("--repo", "repository", metavar="REPOSITORY", help="Only this repository.")
@_ref_options
@stdio.format_option()
@options.client_options
def list_caches(
    *, pipeline: str | None, fmt: str, config: Config[ClientConfig], repository: str | None = None, **named: Any
) -> None:
    wanted: dict[str, Any] = {"pipeline": pipeline, "repository": repository, "ref": _ref_in(**named)}
    caches = call_cluster(config, lambda client: all_items(partial(client.fetch_caches, **wanted)))
    columns: dict[str, stdio.Cell] = {
        "PIPELINE": lambda one: str(one["pipeline"]),
        "KEY": lambda one: str(one["key"]),
        "SCOPE": _scope_text,
        "FILES": lambda one: f"{one['files']:,}",
        "SIZE": lambda one: stdio.size(one["size"]),
        "STORED": stdio.age_of("stored_at"),
        "USED": stdio.age_of("used_at"),
        "KIND": lambda one: "result" if one.get("is_result") else "cache",
    }
    stdio.print_items(caches, columns, fmt=fmt, name="key")


@cache_verb.command(
    "rm",
    help="Delete the caches and task results of a pipeline, or only those of a KEY or task. The next run has none.",
)
@click.argument("pipeline")
@click.argument("key", required=False)
@_ref_options
@stdio.result_option
@options.client_options
def remove_caches(
    *, pipeline: str, key: str | None, config: Config[ClientConfig], fmt: str = "table", **named: Any
) -> None:
    ref = _ref_in(**named)
    count = call_cluster(config, lambda client: client.remove_caches(pipeline, key=key, ref=ref))
    stdio.print_message(f"{pipeline}: {count:,} cache{'' if count == 1 else 's'} removed")
    stdio.print_result({"count": count}, fmt=fmt)


def _ref_in(*, branch: str | None = None, tag: str | None = None, pull_request: int | None = None) -> str | None:
    """Return the Git ref that the options of `_ref_options` name, such as `refs/heads/main`, or None."""
    named = ((BRANCHES, branch), (TAGS, tag), (PULL_REQUESTS, pull_request))
    refs = [f"{kind}{name}" for kind, name in named if name is not None]
    if len(refs) > 1:
        raise click.UsageError("give only one of --branch, --tag and --pull-request")
    return refs[0] if refs else None


def _scope_text(cache: dict[str, Any]) -> str:
    """Describe whose cache this is, for the SCOPE column.

    - `stranger` names the external contributor whose untrusted runs use the cache.
    - `is_apart` marks a cache that is isolated from the others. Its task was affected by an approval, or by an action
      (a reusable pipeline) that no admin has accepted.
    - `is_of_action` marks a cache that is private to the action that stored it.
    """
    if cache["is_untrusted"]:
        return f"untrusted: {cache['stranger'] or 'any'}"
    if cache.get("is_apart"):
        return f"some tasks on {ref_text(cache['ref'])}" if cache.get("ref") else "some tasks"
    if cache.get("ref"):
        ref = ref_text(cache["ref"])
        return f"the action on {ref}" if cache["is_of_action"] else ref
    return "the action" if cache["is_of_action"] else "every run"
