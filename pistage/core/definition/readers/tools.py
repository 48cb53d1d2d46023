"""The reader of `tools`, which lists the conda-forge packages that a step needs, as in `tools: {node: 22, jq: '*'}`.

The patterns for names and versions are strict, so that a pipeline cannot select another channel, a URL or a file.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from pistage.core.definition.document import schemas
from pistage.core.definition.document.fields import scalar_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.languages import DEFAULTS, SHELL, TOOLS_IMAGE, Installer
from pistage.core.plans.plan import Context, Step
from pistage.core.plans.tools import ToolSet, package_of
from pistage.core.values.nodes import MapNode, Node, ScalarNode, shortened
from pistage.value import replace

#: A package name. It may not end like a package file, in `.conda` or `.bz2`.
_NAME: Final = r"(?!.*\.(?:conda|bz2)$)[a-z0-9_][a-z0-9_.-]{0,63}"
#: Up to six parts that each start with a digit: `22`, `3.12.4` or `1.1.1w`.
_NUMBER: Final = r"[0-9][0-9a-z_]{0,15}(?:\.[0-9][0-9a-z_]{0,15}){0,5}"
_BOUND: Final = rf"(?:[<>]=?|[=!]=){_NUMBER}"
#: `*`, a number such as `3.12` or `3.12.*`, or up to four bounds such as `>=20,<23`.
_VERSION: Final = re.compile(rf"\*|{_NUMBER}(?:\.\*)?|{_BOUND}(?:, ?{_BOUND}){{0,3}}")
_TOOLS_MAX: Final = 100
_INTERPRETERS: Final = {Installer.PIP: "python", Installer.NPM: "nodejs"}
TOOLS_SCHEMA: Final = schemas.map_of({"type": ["string", "number"]}, names=_NAME)


def tools_field(report: DocumentReport, node: Node, label: str) -> ToolSet | None:
    """Read `tools`. A version keeps its spelling, so 3.10 is not 3.1."""
    if not isinstance(node, MapNode) or not all(isinstance(one, ScalarNode) for one in node.entries.values()):
        if not (isinstance(node, ScalarNode) and node.is_unknown):
            message = f"'{label}' is not a mapping of names to versions"
            report.slip(node, "wrong-kind", message, "write tools: {node: 22, jq: '*'}")
        return None
    # A stored file must keep working, so the whole key is ignored there if it has errors.
    with report.errors_as_slips() as lenient:
        tools = _read(lenient, node, label)
        return None if lenient.lint_report.errors else tools


def check_requirements(step: Step, report: DocumentReport, at: Node) -> None:
    """Reject a script that has `requirements` and also gets its interpreter, such as Python, from `tools`.

    The requirements would be installed for the image's interpreter, but the script would run with the other one.
    """
    installer = step.program.installer if step.program and step.program.requirements else None
    for name, _ in step.tools:
        if installer and package_of(name) == _INTERPRETERS[installer]:
            message = f"'requirements' are installed for the image's {name}, which 'tools' replaces"
            report.error(at, "bad-value", message, f"run `{installer} install` in an earlier step instead")


def with_default_for_tools(contexts: Iterable[Context], steps: Iterable[Step]) -> tuple[Context, ...]:
    """Switch each container ("context") that needs tools from the default Alpine image to Debian, which has glibc.

    An image that the pipeline chose itself is kept.
    """
    with_tools = {step.context for step in steps if step.tools and step.skip_reason is None}

    def adapted(context: Context) -> Context:
        # `language` is set only if the pipeline file names no image.
        has_default = context.language is not None and context.image == DEFAULTS[SHELL].image
        return replace(context, image=TOOLS_IMAGE) if has_default and context.id in with_tools else context

    return tuple(map(adapted, contexts))


def _read(report: DocumentReport, asked: MapNode, label: str) -> ToolSet:
    if len(asked.entries) > _TOOLS_MAX:
        report.error(asked, "bad-value", f"'{label}' has more than {_TOOLS_MAX} entries", "put some into the image")
    tools = []
    for name, value in asked.entries.items():
        version = scalar_field(report, value, name)
        if not re.fullmatch(_NAME, name):
            hint = "write the name of a conda-forge package in lowercase, such as jq"
            report.error(asked.keys[name], "bad-value", f"'{shortened(name)}' is not the name of a tool", hint)
        elif version is not None and not _VERSION.fullmatch(version):
            hint = "write a version such as 22 or 3.12.4, a range such as '>=20,<23', or '*' for the newest"
            report.error(value, "bad-value", f"'{shortened(version)}' is not a version of {name}", hint)
        elif version is not None:
            tools.append((name, version.replace(" ", "")))
    return tuple(sorted(tools))
