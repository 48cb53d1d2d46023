"""The `repo` command group, assembled from the subcommands in `setup`, `patterns`, `states` and `manual_runs`."""

from __future__ import annotations

from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.commands.repositories.manual_runs import run_pipeline
from pistage.cli.commands.repositories.patterns import unfollow_pattern
from pistage.cli.commands.repositories.setup import add_repository, remove_repository, renew_branch
from pistage.cli.commands.repositories.states import list_repositories, show_repository

repo_verb = CommandGroup("repo", help="Run the pipelines of Git repositories on pushes, tags and pull requests.")
repo_verb.add_command(add_repository)
repo_verb.add_command(list_repositories)
repo_verb.add_command(show_repository)
repo_verb.add_command(run_pipeline)
repo_verb.add_command(renew_branch)
repo_verb.add_command(remove_repository)
repo_verb.add_command(unfollow_pattern)
