"""Reads `shell` and `compat`. They hold for the `run` steps of their own file, never for those of an action."""

from __future__ import annotations

from typing import Final

from pistage.core.definition.document.fields import choice_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.plan import Compat
from pistage.core.values.nodes import MapNode, Node, ScalarNode
from pistage.value import Frozen

#: The options of a shell that is named alone. Values in `run` are quoted and checked for these languages only.
_OPTIONS: Final = {"bash": ("-eo", "pipefail"), "zsh": ("-eo", "pipefail")} | dict.fromkeys(
    ("sh", "ash", "dash", "ksh"), ("-e",)
)


class ShellAsked(Frozen):
    """What one place says; empty where a key is absent."""

    shell: tuple[str, ...] = ()
    compat: Compat | None = None

    def over(self, far: ShellAsked) -> ShellAsked:
        """These keys, with gaps filled from `far`."""
        return ShellAsked(shell=self.shell or far.shell, compat=self.compat or far.compat)


def shell_asked_in(node: MapNode, report: DocumentReport) -> ShellAsked:
    """The keys of a definition, a task or a step."""
    with report.of_former_note() as lenient:
        compat = choice_field(lenient, node.get("compat"), "compat", Compat)
    return ShellAsked(shell=_shell_field(report, node.get("shell")), compat=compat)


def is_shell(program: str) -> bool:
    """Whether `shell` can name the program."""
    return program.rpartition("/")[2] in _OPTIONS


def _shell_field(report: DocumentReport, node: Node | None) -> tuple[str, ...]:
    if node is None:
        return ()
    words = node.text.removesuffix(" {0}").split() if isinstance(node, ScalarNode) else []
    if not words or not is_shell(words[0]) or any(word.startswith("{") or word == "-c" for word in words):
        message = f"'shell' must be one of {', '.join(_OPTIONS)}, with or without options"
        report.slip(node, "bad-shell", message, "for another language write the code as 'script', with 'language'")
        return ()
    return (*words, *(_OPTIONS[words[0].rpartition("/")[2]] if len(words) == 1 else ()))
