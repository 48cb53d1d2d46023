"""Checks and rules with which release 0.6.0 converted the files of other CI tools."""

from __future__ import annotations

from pistage.core.definition.other_tools.rules import Rule
from pistage.core.values.nodes import Node
from pistage.importers.conversion import NotConvertedError, has_command, has_word
from pistage.importers.gitlab.rules import JobRule, JobVariables, rules_of


def renamed_to(name: str, hint: str) -> Rule:
    """Build the porting rule for a key of another CI tool that works the same in Pistage but is called `name`."""
    return lambda key: key.is_called(name, hint, key.value)


def check_script(text: str) -> None:
    """Raise `NotConvertedError` if a script needs Docker or systemd, which are not available in a container."""
    if has_word(text, r"docker(?:-compose)?|podman"):
        raise NotConvertedError("steps have no Docker engine: write docker: true, or a 'build' step")
    if has_command(text, "systemctl|snap"):
        raise NotConvertedError("containers have no systemd: use 'services'")


def rule_of(node: Node, variables: JobVariables, *, usual: str) -> JobRule:
    """Convert a GitLab `rules` list whose rules all have the same outcome. See `rules_of`."""
    first, *others = rules_of(node, variables, usual=usual)
    if others:
        raise NotConvertedError("its rules differ in 'when', 'allow_failure' or 'variables': write a task for each")
    return first
