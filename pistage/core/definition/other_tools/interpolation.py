"""Lint checks for interpolation syntax that differs between tools.

They find syntax that another CI tool would expand but Pistage does not, such as `${{ github.sha }}` or
`$CI_COMMIT_SHA`, and the reverse.

`strings_in` pairs each string of a file with its `StringPlace`, which says what reads the string. Each `_check_…`
function takes a string and its place, and yields a `_Mistake` for each problem that it finds.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from pistage.core.definition.document.findings import PORTING_FINDINGS_MAX, DocumentReport
from pistage.core.definition.document.foreign_expressions import EXPRESSION, translated
from pistage.core.definition.document.shell_contexts import ShellReader
from pistage.core.definition.other_tools.documents import OtherTool
from pistage.core.definition.other_tools.string_places import (
    USE_OF_KEY,
    StringPlace,
    StringUse,
    place_of_root,
    strings_in,
)
from pistage.core.definition.other_tools.variables import hint_for_variable, variable_for
from pistage.core.definition.templates.template import is_template
from pistage.core.plans.compat import is_set_by
from pistage.core.plans.env_vars import matrix_variable_of, variable_of
from pistage.core.plans.plan import Compat
from pistage.core.values.nodes import MapNode, Node, ScalarNode, shortened, walk_nodes
from pistage.value import replace

#: Captures an uppercase variable that is read: `$X`, `${X`, `environ["X`, `environ.get("X`, `getenv("X` or
#: `process.env.X`.
_VARIABLE: Final = re.compile(
    r"(?:\$\{?|\benviron(?:\.get)?[\[(][\"']|\bgetenv\([\"']|\bprocess\.env\.)([A-Z][A-Z0-9_]*)\b"
)
#: Captures a variable whose absence a script handles: `${X:-default}` in group 1, and `-z "$X"` in group 2.
_OPTIONAL_VARIABLE: Final = re.compile(r'\$\{(\w+):?[-+=?]|-[nz] "?\$\{?(\w+)')
#: Captures the variable in `$PISTAGE_ENV/X`.
_EXPORTED: Final = re.compile(r'PISTAGE_ENV[}"]*/(\w+)')
#: Captures an uppercase variable that a script sets: `for X` or `read X` in group 1, and `X=` in group 2.
_ASSIGNED: Final = re.compile(r"\b(?:for|read) +([A-Z][A-Z0-9_]*)\b|\b([A-Z][A-Z0-9_]*)=")
#: Captures the name of `${name}` or `${name:-default}` in group 1, and of `$NAME` in group 2. Skips the escape `$$`.
_REFERENCE: Final = re.compile(r"(?<!\$)\$(?:\{([A-Za-z_]\w*)[^{}]{0,100}\}|([A-Z][A-Z0-9_]*)\b)")
#: Matches `{% raw %}…{% endraw %}`, or up to the end of the string if the block is not closed.
_RAW: Final = re.compile(r"\{%-?\s*raw\s*-?%\}.*?(?:\{%-?\s*endraw\s*-?%\}|\Z)", re.DOTALL)
#: Syntax that one specific tool expands in any string: a pattern, its description, and a hint.
_TOOL_SYNTAX: Final = (
    (r"\$\[\[ *inputs\.[^\]]{1,100}\]\]", "a GitLab input", "write {{ .name }}, and declare it in 'inputs'"),
    (r"<< ?(?:pipeline|parameters)\.[\w.-]{1,100} ?>>", "a CircleCI parameter", "make it a parameter: {{ .name }}"),
    (
        r"\$\((?:Build|System|Agent|params|context)\.[\w.-]{1,100}\)",
        "an Azure or Tekton variable",
        "make it a parameter: {{ .name }}",
    ),
    (
        r"::(?:set-output|set-env|add-path)\b",
        "a GitHub Actions workflow command",
        "a value for another task is one of its 'outputs', and one for a later step a file in $PISTAGE_ENV",
    ),
)
#: Matches a context or function of GitHub Actions (`github.sha`, `hashFiles(`), or a Git or matrix value (`.git.tag`).
#: The `$` before such an expression cannot be meant as a currency sign, as it can in `${{ .price }}`.
_GITHUB_NAME: Final = re.compile(
    r"(?<![\w.\]])(?:(?:github|gitea|forgejo|env|vars|secrets|inputs|matrix|needs|steps|jobs?|runner|strategy)[.\[]"
    r"|\.(?:git|matrix)[.\[]"
    r"|(?i:hashFiles|toJSON|fromJSON)\()"
)
_FOREIGN_NAME: Final = "foreign-name"
#: Keys whose strings go to an action or a plugin, which may expand the variables in them.
_PASSED_ON: Final = frozenset({"with", "settings"})
#: Matches Woodpecker's escaped forms `$${name}`, `$$NAME` and `$$(`.
_WOODPECKER_ESCAPE: Final = re.compile(r"\$\$(?:\{\w+\}|[A-Z][A-Z0-9_]+\b|\()")
#: Matches syntax that /bin/sh lacks: `[[`, `source`, `pipefail`, `<<<`, `&>`, arrays, and expansions such as `${x:1}`,
#: `${x/a/b}` and `${x,,}`.
_BASH_SYNTAX: Final = re.compile(
    r"\[\[ |(?:^|[;&] *)source |\bpipefail\b|<<<|&>|\w=\(|\$\{\w+(?::\d|/|,,|\^\^|\[)", re.MULTILINE
)


class _Mistake(NamedTuple):
    message: str
    hint: str
    is_certain: bool = True  # false if the text may be intended, which makes it a warning


def check_texts(root: MapNode, report: DocumentReport, tool: OtherTool | None = None) -> None:
    """Report strings in a file that rely on another CI tool's variable expansion, such as `${NAME}`.

    `tool` is the CI tool that the file was written for, or None for a Pistage pipeline file. Definite problems are
    errors, and guesses are warnings.
    """
    place = place_of_root(root, tool)
    if tool is not None:
        place = replace(place, variables=_all_variables_in(root), matrix=_matrix_names_in(root))
    else:
        place = replace(place, variables=_exported_in(root))
        check_expressions(root, report)
    for node, mistake in islice(_mistakes_in(root, place), PORTING_FINDINGS_MAX):
        if not mistake.is_certain:
            report.warn(node, _FOREIGN_NAME, mistake.message, mistake.hint)
        elif tool is None:
            report.slip(node, _FOREIGN_NAME, mistake.message, mistake.hint, effect="")
        else:
            report.error(node, _FOREIGN_NAME, mistake.message, mistake.hint)


def check_expressions(root: MapNode, report: DocumentReport) -> None:
    """Report each `${{ … }}` in a Pistage file that is certainly a mistake.

    Pistage renders the `{{ … }}` and leaves the `$` in the string. That is certainly a mistake in two cases:

    - The expression is written for GitHub Actions, as in `${{ github.sha }}`.
    - A shell will read the `$` and the rendered value as the name of a variable, as in `run: echo ${{ .region }}`.

    Otherwise the `$` may be intended, as in `'${{ .price }}'`.
    """
    for node, place in strings_in(root, place_of_root(root, None)):
        text = _RAW.sub("", node.text)
        for written, source in _certainly_wrong_expressions(text, place).items():
            if mistake := _mistake_in_expression(written, source, text, place):
                report.slip(node, "github-expression", mistake.message, mistake.hint, effect="")


def _mistakes_in(root: MapNode, root_place: StringPlace) -> Iterator[tuple[ScalarNode, _Mistake]]:
    """Run all checks on all strings of a file, and yield each mistake with its string's node."""
    checks = (
        _check_github_expressions,
        _check_predefined_variables,
        _check_references,
        _check_tool_syntax,
        _check_bash,
    )
    for node, place in strings_in(root, root_place):
        if place.use is StringUse.INPUT:
            continue
        text = node.text if root_place.tool is not None else _RAW.sub("", node.text)
        for check in checks:
            for mistake in check(text, place):
                yield node, mistake


# --- `${{ … }}` ---


def _check_github_expressions(text: str, place: StringPlace) -> Iterator[_Mistake]:
    """Report each `${{ … }}` that `check_expressions` has not reported already."""
    reported = _certainly_wrong_expressions(text, place) if place.tool is None else {}
    sources = {found[0]: found[1].strip() for found in EXPRESSION.finditer(text)}
    for written, source in sources.items():
        if written not in reported and (mistake := _mistake_in_expression(written, source, text, place)):
            yield mistake._replace(is_certain=place.tool is not None)


def _certainly_wrong_expressions(text: str, place: StringPlace) -> dict[str, str]:
    """Find each `${{ … }}` that `check_expressions` must report. Return, e.g., {"${{ github.sha }}": "github.sha"}."""
    shell = ShellReader(text)
    wrong = {}
    for found in islice(EXPRESSION.finditer(text), PORTING_FINDINGS_MAX):
        is_expanded = place.section == "run" and shell.expands_at(found.start())
        written = found[0]
        source = found[1]
        without_strings = re.sub(r"'[^']*'", "", source)
        if is_expanded or _GITHUB_NAME.search(without_strings):
            wrong[written] = source.strip()
    return wrong


def _mistake_in_expression(written: str, source: str, text: str, place: StringPlace) -> _Mistake | None:
    """Describe one `${{ … }}` in `text`. Return None if it may belong to the language of a script.

    `written` is the whole `${{ … }}`, and `source` is the expression between its braces.
    """
    hint = _hint_for_expression(source, place, is_whole_string=written == text)
    if hint is None:
        return None
    return _Mistake(
        f"'{shortened(written)}' is how GitHub Actions writes a value: here the '$' stays in the string", hint
    )


def _hint_for_expression(source: str, place: StringPlace, *, is_whole_string: bool) -> str | None:
    """Return what to write instead of `${{ source }}`, or None if it is not to be reported."""
    translation = translated(source)  # its `text` is the equivalent Pistage expression, if there is one
    if place.use is StringUse.NAME:
        return "write a plain name: names cannot be templates, and a matrix job's name includes its values"
    # A secret has its own hint only if it is the whole string, as in `TOKEN: ${{ secrets.NPM_TOKEN }}`.
    secret = re.fullmatch(r"secrets\.([\w-]+)", source) if is_whole_string else None
    if secret and place.section in {"env", "settings"}:
        return _hint_for_secret(place, secret[1])
    if place.section == "script" and place.tool is None and _GITHUB_NAME.search(source):
        # A GitHub expression in the `script` of a Pistage file. The script may be meant to contain this very text.
        if translation.text is not None:
            way = _how_to_write(translation.text, place)
        else:
            way = "; ".join(translation.notes) or "read a variable"
        return f"{way}; if the text is intended, join it from two strings"
    if translation.text is not None:
        return "; ".join((_how_to_write(translation.text, place), *translation.notes))
    if translation.notes or place.tool is not None:  # no equivalent, but the expression is from another tool
        return "; ".join(translation.notes) or "rewrite it as a template, {{ … }}, or compute it in the script"
    return _hint_for_stray_dollar(source, place)


def _hint_for_stray_dollar(source: str, place: StringPlace) -> str | None:
    """Return the hint for a `${{ … }}` that shows no sign of another tool, such as `${{ .region }}`."""
    if place.section != "script":
        return "remove the '$'; if it is intended, write {{ '$' }} for it"
    # In `script`, braces may be syntax of the script's own language. Report only what looks like a parameter.
    if re.fullmatch(r"\.?\w+", source):
        return f"'script' has no templates: read the variable {variable_of(source.lstrip('.'))}"
    return None


def _hint_for_secret(place: StringPlace, name: str) -> str:
    secret_name = name.lower().replace("_", "-")
    if place.section == "settings":
        how = f"{{from_secret: {secret_name}}}"
    else:
        how = f"secrets: {{{place.key}: {secret_name}}}"
    return f"write {how} instead, and store it with pistage secret set {secret_name}"


def _how_to_write(expression: str, place: StringPlace) -> str:
    """Return a hint on how to use the value of a Pistage expression at `place`. A script reads it from a variable."""
    if re.fullmatch(r"'[^']*'", expression):  # a string literal
        return f"write {expression[1:-1]}"
    if place.use is not StringUse.SCRIPT:
        return f"write {{{{ {expression} }}}}"
    variable = variable_for(expression)
    if variable:
        return f'read "${variable}", outside of single quotes'
    reference = re.fullmatch(r"\.(matrix\.)?(\w+)", expression)  # `.region` or `.matrix.python`
    if reference:
        matrix_prefix, name = reference.groups()
        variable = matrix_variable_of(name) if matrix_prefix else variable_of(name)
        return f'read "${variable}", outside of single quotes'
    return f'write env: {{VALUE: "{{{{ {expression} }}}}"}}, and read "$VALUE"'


# --- `$NAME` ---


def _check_predefined_variables(text: str, place: StringPlace) -> Iterator[_Mistake]:
    """Report each use of a variable that only other tools set."""
    is_literal = place.use is StringUse.LITERAL
    assigned = _assigned_in(text)
    for name in dict.fromkeys(_VARIABLE.findall(text)):
        is_defined = name in place.variables or name in assigned or _is_emulated(name, place)
        if is_defined and not is_literal:  # in literal text, even a defined variable is not expanded
            continue
        if hint := hint_for_variable(name, is_literal=is_literal):
            effect = "stays in the string" if is_literal else "is not set"
            is_certain = place.tool is not None or _depends_on(name, text, place)
            if is_certain and place.tool is None and not is_literal:
                hint += f"; if the image or the agent sets it, write ${{{name}:?}}"
            yield _Mistake(f"${name} is a variable of other tools, and {effect} here", hint, is_certain)


def _depends_on(name: str, text: str, place: StringPlace) -> bool:
    """Return whether a string of a Pistage file needs a value for a variable, instead of allowing for its absence."""
    if place.use is StringUse.LITERAL:
        return place.has_templates and place.section not in _PASSED_ON
    if place.section != "run" or any(name in found.groups() for found in _OPTIONAL_VARIABLE.finditer(text)):
        return False
    shell = ShellReader(text)
    return any(found[1] == name and shell.expands_at(found.start()) for found in _VARIABLE.finditer(text))


def _is_emulated(name: str, place: StringPlace) -> bool:
    """Return whether Pistage sets another tool's variable at `place`: for a plugin, or because of the key `compat`."""
    if place.tool is None and place.is_plugin and name.startswith(("CI", "DRONE")):
        return True
    return place.compat in set(Compat) and is_set_by(Compat(place.compat), name)


def _check_references(text: str, place: StringPlace) -> Iterator[_Mistake]:
    """Report each `$NAME` in `text` that no shell will ever expand.

    Such a reference stays in the string literally. The predefined variables of other CI tools are skipped, because
    `_check_predefined_variables` reports them. In a Woodpecker CI file only `${NAME}` is reported, since Woodpecker
    does not expand `$NAME` either.
    """
    if place.use is not StringUse.LITERAL or _is_reference_allowed(place):
        return
    distinct_references = {found[0]: found for found in _REFERENCE.finditer(text)}
    for written, found in distinct_references.items():
        in_braces, bare = found.groups()
        name = in_braces or bare
        is_predefined = hint_for_variable(name) is not None
        is_literal_in_woodpecker = place.tool is OtherTool.WOODPECKER and not in_braces
        if is_predefined or is_literal_in_woodpecker:
            continue
        if name in place.matrix:
            hint = f"write {{{{ .matrix.{name} }}}}"
        else:
            hint = f"write the value literally, or make it a parameter: {{{{ .{name} }}}}; or build it in the script"
        if place.tool is None:
            hint += ". If that is intended, write {{ '$' }} for its '$'"
        message = f"'{shortened(written, 40)}' stays in the string: no shell reads '{place.section}'"
        yield _Mistake(message, hint, is_certain=place.tool is not None or place.section not in _PASSED_ON)


def _is_reference_allowed(place: StringPlace) -> bool:
    """Return whether `_check_references` must accept `$NAME` in a literal string at `place`."""
    if place.tool is not None:
        return False
    if not place.has_templates:
        return True
    if place.section == "image":  # images have their own check
        return True
    # A plugin passes a setting such as `script` or `commands` to a shell.
    return place.section == "settings" and USE_OF_KEY.get(place.key) is StringUse.SCRIPT


def _all_variables_in(root: MapNode) -> frozenset[str]:
    """Return every name that may be set as a variable anywhere in another tool's file.

    Scopes are ignored, because each tool has its own scoping rules.
    """
    names = _keys_below(root)
    for node in walk_nodes(root):
        if isinstance(node, ScalarNode):
            names.update(_assigned_in(node.text))
    return frozenset(names)


def _exported_in(root: MapNode) -> frozenset[str]:
    """Return the variables that a step of a Pistage file passes to later steps."""
    texts = (node.text for node in walk_nodes(root) if isinstance(node, ScalarNode) and "PISTAGE_ENV" in node.text)
    return frozenset(name for text in texts for name in _EXPORTED.findall(text))


def _matrix_names_in(root: MapNode) -> frozenset[str]:
    names: set[str] = set()
    for node in walk_nodes(root):
        if isinstance(node, MapNode) and node.get("matrix"):
            names |= _keys_below(node.entries["matrix"])
    return frozenset(names)


def _keys_below(root: Node) -> set[str]:
    mappings = (node for node in walk_nodes(root) if isinstance(node, MapNode))
    return {key for mapping in mappings for key in mapping.entries}


def _assigned_in(text: str) -> set[str]:
    return {after_keyword or before_equals for after_keyword, before_equals in _ASSIGNED.findall(text)}


# --- other syntax ---


def _check_tool_syntax(text: str, place: StringPlace) -> Iterator[_Mistake]:
    """Report each syntax in `text` that means something else in one particular tool."""
    # A name or a `script` cannot mark text as intended with {% raw %}.
    is_certain = place.tool is not None or place.section not in {"name", "script"}
    for pattern, what, hint in _TOOL_SYNTAX:
        if found := re.search(pattern, text):
            yield _Mistake(f"'{shortened(found[0])}' is {what}, and is not supported here", hint, is_certain)
    if place.tool is OtherTool.WOODPECKER and (found := _WOODPECKER_ESCAPE.search(text)):
        yield _Mistake(f"'{found[0]}' keeps both '$' here", "write '$' instead of '$$'")
    if place.tool is OtherTool.DAGU and place.use is StringUse.LITERAL and "`" in text:
        yield _Mistake(f"no command is run for a value of '{place.section}'", "run it in the script: NAME=$(…)")
    if place.tool is not None and place.use is not StringUse.NAME and is_template(EXPRESSION.sub("", text)):
        yield _Mistake("'{{' and '{%' start a template here", "write {% raw %}…{% endraw %} around the braces")


def _check_bash(text: str, place: StringPlace) -> Iterator[_Mistake]:
    """Report a script from another CI tool that appears to use bash syntax, because `run` uses /bin/sh."""
    if place.tool is None or place.use is not StringUse.SCRIPT:
        return
    if found := _BASH_SYNTAX.search(EXPRESSION.sub("", text)):
        syntax = found[0].strip(";& ") or found[0]  # "source" for the match "; source "
        yield _Mistake(
            f"'{syntax}' needs bash, and 'run' is a script for /bin/sh", "write shell: bash", is_certain=False
        )
