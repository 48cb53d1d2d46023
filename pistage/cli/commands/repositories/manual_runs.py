"""Manual runs of a repository's pipeline: the `repo run` command, and `pistage run REPOSITORY/PIPELINE`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from pistage.cli import completion, pipeline_files
from pistage.cli.arguments import options
from pistage.cli.connection import connect
from pistage.cli.follow_options import FollowOptions, add_follow_options, fresh_option, hold_option, require_detachable
from pistage.cli.process import signals
from pistage.cli.screen import findings, stdio, terminal
from pistage.client import all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import Code, PistageError
lazy from pistage.cli.foreground import follow_or_detach

if TYPE_CHECKING:
    from pistage.client import Client, Run


@click.command(
    "run",
    help="""Start a pipeline of a repository by hand, and follow the run until it finishes.

    PIPELINE is the pipeline's name, or its file's name without the extension. The file needs `on: {manual: true}` at
    the chosen commit, which is the head of the default branch by default. Exit codes are those of `pistage run`.
    """,
)
@click.argument("target", metavar="REPOSITORY/PIPELINE", shell_complete=completion.complete_repository)
@options.ref_options
@click.option("--with", "pairs", multiple=True, metavar="NAME=VALUE", help="Set an input; repeatable.")
@options.with_file_option("Inputs from a YAML or JSON file; repeatable.")
@fresh_option
@hold_option
@add_follow_options
@stdio.result_option
@options.client_options
def run_pipeline(
    *,
    target: str,
    pairs: tuple[str, ...],
    with_files: tuple[Path, ...],
    hold_s: int | None,
    follow: FollowOptions,
    config: Config[ClientConfig],
    fmt: str = "table",
    is_fresh: bool = False,
    **ref: str | None,
) -> int:
    body = pipeline_files.inputs_of(pipeline_files.parameters(pairs, with_files), start_node=None)
    # `ref` holds the options --branch, --tag and --commit.
    body |= {key: value for key, value in ref.items() if value is not None}
    if hold_s is not None:
        body["hold_s"] = hold_s
    if is_fresh:
        body["fresh"] = True
    return signals.run(run_and_follow(config, target, body, follow.in_format(fmt)))


async def run_and_follow(config: Config[ClientConfig], target: str, body: dict[str, Any], follow: FollowOptions) -> int:
    """Start a repository's pipeline, follow the run or detach from it, and return the exit code."""
    async with connect(config, needs_agent=True, runtime=follow.runtime) as connection:
        require_detachable(connection, follow)
        if (run := await start_repository_pipeline(connection.client, target, body)) is None:
            hint = "write REPOSITORY/PIPELINE, such as shop/prices/Release; see pistage repo ls"
            raise PistageError(Code.NOT_FOUND, f"{target[:200]!r} is not a pipeline of any repository", hint=hint)
        for finding in run.get("warnings") or []:
            stdio.print_message(findings.line(finding, target), fg="yellow")
        return await follow_or_detach(connection, run, follow)


async def start_repository_pipeline(client: Client, target: str, body: dict[str, Any]) -> Run | None:
    """Start the pipeline named REPOSITORY/PIPELINE. Return None if `target` does not start with a repository's name."""
    names = (one["name"] for one in await all_items(client.fetch_repositories))
    # A repository's name can contain slashes, so take the longest match: "shop/prices" rather than "shop".
    repository = max((name for name in names if target.startswith(f"{name}/")), key=len, default="")
    if not repository:
        return None
    if body.keys() & {"start_node", "only", "mounts", "untrusted"}:  # "start_node" comes from the option --from
        raise PistageError(
            Code.USAGE, "--only, --from, --mount and --untrusted cannot be used with a repository's pipeline"
        )
    with pipeline_files.naming_file_in_errors(target, is_file=False):
        run = await client.run_pipeline(repository, body | {"pipeline": target.removeprefix(f"{repository}/")})
    if run.get("is_untrusted"):
        why = "its branch or author is marked as untrusted, or the commit was never the branch's head"
        stdio.print_message(terminal.one_line(f"{target} runs untrusted, without secrets: {why}"), fg="yellow")
    return run
