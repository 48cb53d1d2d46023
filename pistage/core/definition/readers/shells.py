"""Readers for `shell` and `compat`, which apply to the `run` steps of their own file and never to called actions."""

from __future__ import annotations

from pistage.core.definition.document.fields import choice_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.plan import Compat
from pistage.core.plans.shells import SHELL_OPTIONS, is_shell
from pistage.core.values.nodes import MapNode, Node, ScalarNode
from pistage.value import Frozen


class ShellSetting(Frozen):
    """The `shell` and `compat` keys at one level of a pipeline file. Absent keys are empty."""

    shell: tuple[str, ...] = ()
    compat: Compat | None = None

    def over(self, far: ShellSetting) -> ShellSetting:
        """Return a copy in which an unset `shell` or `compat` is inherited from `far`.

        `far` holds the settings of the enclosing task or file.
        """
        return ShellSetting(shell=self.shell or far.shell, compat=self.compat or far.compat)


def read_shell_setting(node: MapNode, report: DocumentReport) -> ShellSetting:
    """Read `shell` and `compat` from a file, a task or a step."""
    # Earlier releases ignored `compat`, so a stored file may use it as a note.
    with report.errors_as_slips() as lenient:
        compat = choice_field(lenient, node.get("compat"), "compat", Compat)
    return ShellSetting(shell=_shell_field(report, node.get("shell")), compat=compat)


def _shell_field(report: DocumentReport, node: Node | None) -> tuple[str, ...]:
    """Read `shell` as a command line, adding the shell's default options if it has none. Return () if it is unusable.

    GitHub Actions writes the script's path as a final `{0}`, as in `bash -e {0}`. That is accepted and dropped.
    """
    if node is None:
        return ()
    words = node.text.removesuffix(" {0}").split() if isinstance(node, ScalarNode) else []
    runs_other_code = any(word.startswith("{") or word == "-c" for word in words)
    if not words or not is_shell(words[0]) or runs_other_code:
        message = f"'shell' must be one of {', '.join(SHELL_OPTIONS)}, with or without options"
        report.slip(node, "bad-shell", message, "for another language write the code as 'script', with 'language'")
        return ()
    has_options = len(words) > 1
    if has_options:
        return tuple(words)
    program = words[0].rpartition("/")[2]
    return (*words, *SHELL_OPTIONS[program])
